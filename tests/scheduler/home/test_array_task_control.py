"""Model-based tests for cancelling, holding, releasing and requeueing individual tasks of an array."""

import random
from itertools import pairwise

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from node.base.notation.task_ranges import parse_ranges
from scheduler.core.records import JOBS, TASKS
from scheduler.model.actions import Put
from scheduler.model.errors import InvalidSpec, OperationNotAllowed, UnknownJob
from scheduler.model.events import CancelJob, GossipReceived, HoldJob, ReleaseJob, RequeueJob
from scheduler.model.gossip import LeaderStatus, encode_gossip
from scheduler.model.job import ArrayRange, JobRecord, State
from scheduler.model.messages import Ended, PlaceTasks, Started
from scheduler.model.ranges import (
    Ranges,
    RangeSequence,
    intersect_ranges,
    positions_in,
    ranges_contain,
    size,
    subtract_ranges,
    union_ranges,
)
from scheduler.model.spec.gang import Gang
from scheduler.model.task import AllocationId, Result
from tests.scheduler.home.harness import SPEC, Dispatcher

pytestmark = pytest.mark.slow

RANGES = st.lists(st.tuples(st.integers(0, 40), st.integers(0, 8)), max_size=8).map(
    lambda pairs: union_ranges((first, first + more) for first, more in pairs)
)
COUNT = 12


def numbers(ranges: Ranges) -> set[int]:
    return {number for first, last in ranges for number in range(first, last + 1)}


@given(RANGES, RANGES)
def test_range_operations_match_set_operations(one, other):
    assert numbers(union_ranges(one, other)) == numbers(one) | numbers(other)
    assert numbers(subtract_ranges(one, other)) == numbers(one) - numbers(other)
    assert numbers(intersect_ranges(one, other)) == numbers(one) & numbers(other)
    assert size(one) == len(numbers(one))
    assert [number for number in range(60) if ranges_contain(one, number)] == sorted(numbers(one))
    for ranges in (union_ranges(one, other), subtract_ranges(one, other), intersect_ranges(one, other)):
        assert all(last + 1 < first for (_, last), (first, _) in pairwise(ranges))


@given(RANGES.filter(bool), RANGES)
def test_index_ranges_behave_like_a_sorted_list(ranges, chosen):
    sequence = RangeSequence(ranges)
    plain = sorted(numbers(ranges))
    assert (list(sequence), len(sequence), sequence[-1], sequence[1:4]) == (plain, len(plain), plain[-1], plain[1:4])
    assert [sequence[place] for place in range(len(sequence))] == plain
    assert [sequence.index(number) for number in plain] == list(range(len(plain)))
    assert {plain[place] for place in numbers(positions_in(sequence, chosen))} == numbers(ranges) & numbers(chosen)
    with pytest.raises(ValueError, match="is not in"):
        sequence.index(99)


class ArrayControlMachine(RuleBasedStateMachine):
    """Control individual tasks of an array, and compare the job with a model that has one set per task status."""

    def __init__(self) -> None:
        super().__init__()
        self.home = Dispatcher()
        self.home.handle(GossipReceived("n1", "leader", encode_gossip(LeaderStatus(1001, 1))))
        self.indices = random.Random(COUNT).sample(range(40), COUNT)
        listed = union_ranges((index, index) for index in self.indices)
        self.job = self.home.submit(array=ArrayRange(listed[0][0], listed[-1][1], 1, 0, listed), attempts_max=1000)
        self.held: set[int] = set()
        self.cancelled: set[int] = set()
        self.done: set[int] = set()
        self.go = 0

    def task(self, index: int):
        return self.home.machine.job(self.job, tasks=((index, index),)).tasks[0]

    def live(self) -> list[int]:
        return [index for index in sorted(self.indices) if self.task(index).node and not self.task(index).state.final]

    def send_command(self, kind: type, chosen: Ranges) -> bool:
        known = bool(numbers(chosen) & set(self.indices))
        event = kind(self.job, 0.0, chosen) if kind is CancelJob else kind(self.job, tasks=chosen)
        try:
            self.home.handle(event)
        except UnknownJob:
            assert not known
            return False
        except OperationNotAllowed:
            assert kind is not CancelJob
            return False
        assert known
        return True

    @rule(chosen=RANGES.filter(bool))
    def cancel(self, chosen):
        if self.send_command(CancelJob, chosen):
            self.cancelled |= numbers(chosen) & set(self.indices) - self.done

    @rule(chosen=RANGES.filter(bool))
    def hold(self, chosen):
        if self.send_command(HoldJob, chosen):
            self.held |= numbers(chosen)

    @rule(chosen=RANGES.filter(bool))
    def release(self, chosen):
        if self.send_command(ReleaseJob, chosen):
            self.held -= numbers(chosen)

    @rule()
    def hold_all_then_release_one(self):
        one = min(self.indices)
        if self.home.machine.job_state(self.job).final:
            return
        self.home.handle(HoldJob(self.job))
        self.home.handle(ReleaseJob(self.job, tasks=((one, one),)))
        self.held = set(self.indices) - {one}

    @rule(chosen=RANGES.filter(bool))
    def requeue(self, chosen):
        selected = [index for index in self.live() if index in numbers(chosen)]
        if self.send_command(RequeueJob, chosen):
            for index in selected:
                task = self.task(index)
                id_ = AllocationId(self.job, index, task.attempt)
                self.home.receive(task.node, Ended(id_, Result(exit_code=143, stopped=True)))

    @rule(count=st.integers(1, 3))
    def place(self, count):
        """Send a placement from the leader, and check that only eligible tasks start."""
        before = set(self.live())
        self.go = self.go + 1
        self.home.receive("n1", PlaceTasks(1001, self.go, self.job, "n2", count))
        for index in set(self.live()) - before:
            assert index not in self.held | self.cancelled | self.done
            task = self.task(index)
            self.home.receive(task.node, Started(AllocationId(self.job, index, task.attempt)))

    @precondition(lambda self: self.live())
    @rule(data=st.data())
    def end(self, data):
        index = data.draw(st.sampled_from(self.live()))
        task = self.task(index)
        self.home.receive(task.node, Ended(AllocationId(self.job, index, task.attempt), Result(exit_code=0)))
        self.done.add(index)

    @rule()
    def crash(self):
        self.home.boot()
        self.home.handle(GossipReceived("n1", "leader", encode_gossip(LeaderStatus(1001, 1))))

    @invariant()
    def what_is_told_is_what_was_asked_for(self):
        view = self.home.machine.job(self.job)
        states = {task.index: task.state for task in view.tasks}
        assert list(states) == sorted(self.indices)
        assert {index for index, state in states.items() if state is State.CANCELLED} == self.cancelled
        assert {index for index, state in states.items() if state is State.SUCCEEDED} == self.done
        for state in State:
            assert view.counts[state] == sum(task_state is state for task_state in states.values())
        assert view.state.final == (len(self.cancelled | self.done) == COUNT)

    @invariant()
    def lists_name_what_was_never_tried(self):
        (summary,) = self.home.machine.jobs()
        listed = {name: numbers(parse_ranges(text)) for name, text in summary.untried.items()}
        untried = {index for index in self.indices if self.task(index).attempt == 0}
        assert listed.get("cancelled", set()) == untried & self.cancelled
        assert listed.get("held", set()) == (untried & self.held) - self.cancelled
        assert listed.get("waiting", set()) == untried - self.held - self.cancelled

    @invariant()
    def as_many_can_be_placed_as_are_free(self):
        job = self.home.machine._parts.home.jobs[self.job]
        free = set(self.indices) - self.held - self.cancelled - self.done - set(self.live())
        assert job.placeable == len(free)
        assert job.waiting == len(set(self.indices) - self.cancelled - self.done - set(self.live()))


ArrayControlMachine.TestCase.settings = settings(max_examples=40, stateful_step_count=25, deadline=None)
TestParts = ArrayControlMachine.TestCase


def test_holding_and_cancelling_million_tasks_writes_one_row():
    home = Dispatcher()
    home.handle(GossipReceived("n1", "leader", encode_gossip(LeaderStatus(1001, 5))))
    job = home.submit(array=ArrayRange(0, 999_999))
    for event in (HoldJob(job, tasks=((10, 900_000),)), CancelJob(job, 0.0, ((5, 500_000), (700_000, 999_999)))):
        rows = [change for change in home.handle(event).changes if isinstance(change, Put)]
        assert [(row.table, len(row.value) < 500) for row in rows] == [(JOBS, True)]
    assert not home.disk[TASKS]
    (summary,) = home.machine.jobs()
    assert summary.counts[State.CANCELLED] == 499_996 + 300_000
    assert summary.untried == {"waiting": "0-4", "held": "500001-699999", "cancelled": "5-500000,700000-999999"}


def test_array_record_is_compatible_with_first_release():
    record = JobRecord(1, "ana", msgspec.structs.replace(SPEC, array=LISTED), 0.0)
    rows = msgspec.msgpack.decode(msgspec.msgpack.encode(record))
    assert rows["spec"]["array"][:4] == [1, 7, 1, 2]
    rows["spec"]["array"] = rows["spec"]["array"][:4]
    for name in ("cancelled_tasks", "owner_holds", "operator_holds"):
        del rows[name]
    old = msgspec.msgpack.decode(msgspec.msgpack.encode(rows), type=JobRecord)
    assert (list(old.spec.indices()), list(record.spec.indices())) == ([1, 2, 3, 4, 5, 6, 7], [1, 2, 3, 7])


def test_only_operator_can_release_operator_hold_on_task():
    home = Dispatcher()
    home.handle(GossipReceived("n1", "leader", encode_gossip(LeaderStatus(1001, 5))))
    job = home.submit(array=ArrayRange(0, 9))
    home.handle(HoldJob(job, True, ((3, 4),)))
    home.handle(HoldJob(job, False, ((4, 6),)))
    for part in ((), ((4, 4),)):
        with pytest.raises(OperationNotAllowed, match="operator"):
            home.handle(ReleaseJob(job, False, part))
    home.handle(ReleaseJob(job, False, ((5, 9),)))
    home.handle(ReleaseJob(job, True, ((3, 3),)))
    assert home.machine.jobs()[0].untried == {"waiting": "0-3,5-9", "held": "4"}
    assert home.machine.jobs()[0].operator_holds == "4"
    home.handle(ReleaseJob(job, True))
    assert home.machine.jobs()[0].untried == {"waiting": "0-9"}


def test_gang_tasks_cannot_be_cancelled_individually():
    home = Dispatcher()
    job = home.submit(gang=Gang(2))
    with pytest.raises(OperationNotAllowed, match="gang"):
        home.handle(CancelJob(job, 0.0, ((0, 0),)))
    home.handle(CancelJob(job, 0.0, ((0, 1),)))
    assert home.machine.job_state(job) is State.CANCELLED


@pytest.mark.parametrize("listed", [((7, 7), (1, 3)), ((1, 3), (4, 7)), ((1, 3), (9, 9)), ((2, 3), (7, 7))])
def test_malformed_index_list_is_rejected(listed):
    with pytest.raises(InvalidSpec, match="array"):
        Dispatcher().submit(array=ArrayRange(1, 7, 1, 0, listed))


LISTED = ArrayRange(1, 7, 1, 2, ((1, 3), (7, 7)))
