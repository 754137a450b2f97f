"""Tests for queue performance: the number of messages until freed capacity is reused, and the cost of an event when the
queue is long.
"""

import cProfile
import random

import pytest

from scheduler import Scheduler, SchedulerConfig
from scheduler.core.counts import Count
from scheduler.model.actions import Outcome, Put, Send, StartContainer
from scheduler.model.codec import decode, encode
from scheduler.model.events import (
    ContainerEnded,
    ContainerStarted,
    Event,
    MemberUp,
    MessagesReceived,
    ResourcesMeasured,
    SubmitJob,
    Timer,
)
from scheduler.model.job import ArrayRange, JobSpec
from scheduler.model.messages import PendingJob, PlaceTasks, ReportUpdate, SyncDone, SyncRequest, UsageCharges
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.spec.gang import Gang
from scheduler.model.task import AllocationId, Result
from scheduler.queue.equivalence import EquivalenceClass
from scheduler.queue.fair_share import RERANK_BATCH_SIZE
from scheduler.queue.leader import RERANK_PAUSE_S
from scheduler.queue.priority_queue import SORTED_LIST_MIN, PriorityQueue
from scheduler.queue.rank import Rank, rank
from scheduler.queue.scopes import Scope

MIB = 1 << 20
NODE = Resources(1000, 1 << 30)
TASK = Resources(1000, MIB)


class Relay:
    """A cluster in which n1 leads, n2 is a home, and each of the `workers` runs one task at a time.

    Messages are delivered in rounds, so that tests can count the hops.
    """

    def __init__(self, workers: tuple[str, ...] = ("n3",)) -> None:
        self.now = 0.0
        self.started: list[AllocationId] = []
        self.at: dict[AllocationId, str] = {}
        self.changes: list[object] = []
        self.in_flight: list[tuple[str, str, bytes]] = []
        config = SchedulerConfig()
        self.machines = {f"n{n}": Scheduler(config, f"n{n}", n, 1, 0) for n in range(1, 5)}
        for name, machine in self.machines.items():
            self.take(name, machine.restore(0.0, 0.0, {}))
            for other in self.machines:
                if other != name:
                    self.release(name, MemberUp(other, int(other[1:]), 1))
        for name in workers:
            self.release(name, ResourcesMeasured(NODE, NODE, Resources()))
        for _ in range(30):
            self.now += 0.1
            for name in self.machines:
                self.release(name, Timer())
            self.settle()

    def release(self, name: str, event: Event) -> object:
        return self.take(name, self.machines[name].handle(self.now, event)).answer

    def take(self, name: str, outcome: Outcome) -> Outcome:
        self.changes += outcome.changes
        for action in outcome.actions:
            if isinstance(action, Send):
                self.in_flight.append((name, action.to, action.message))
            elif isinstance(action, StartContainer):
                self.started.append(action.allocation.id)
                self.at[action.allocation.id] = name
        return outcome

    def round(self) -> None:
        """Deliver all messages in flight. Responses are delivered in the next round."""
        in_flight, self.in_flight = self.in_flight, []
        for sender, to, message in in_flight:
            self.release(to, MessagesReceived(sender, message))

    def settle(self) -> None:
        while self.in_flight:
            self.round()


def test_freed_capacity_is_reused_within_three_messages():
    relay = Relay()
    relay.release("n2", SubmitJob("user", JobSpec("job", ("true",), TASK, array=ArrayRange(0, 9)), 0.0))
    relay.settle()
    (first,) = relay.started
    relay.release("n3", ContainerStarted(first, 0.0))
    relay.settle()
    relay.release("n3", ContainerEnded(first, Result(exit_code=0)))
    rounds = 0
    while len(relay.started) == 1:
        relay.round()
        rounds += 1
        assert rounds <= 3
    assert rounds == 3


def gang_with_two_pending_jobs(*workers: str) -> tuple[Relay, list[AllocationId]]:
    """Start a gang on both workers, then queue a second gang and a short task that fits on either worker."""
    relay = Relay(workers)
    for name, nodes, limit_s in (("leaves", 2, 3600.0), ("wide", 2, 3600.0), ("short", 0, 60.0)):
        spec = JobSpec(name, ("true",), TASK, time_limit_s=limit_s, gang=Gang(nodes=nodes) if nodes else None)
        relay.release("n2", SubmitJob("user", spec, 0.0))
        relay.settle()
    members = sorted(relay.started)
    assert len(members) == 2
    for id_ in members:
        relay.release(relay.at[id_], ContainerStarted(id_, 0.0))
    relay.settle()
    relay.started.clear()
    return relay, members


@pytest.mark.parametrize("workers", [("n3", "n4"), ("n1", "n3"), ("n1", "n2")])
def test_small_job_does_not_overtake_while_gang_is_finishing(workers: tuple[str, str]):
    relay, members = gang_with_two_pending_jobs(*workers)
    members.sort(key=lambda id_: relay.at[id_])  # leader first: it sees its free capacity immediately
    relay.release(relay.at[members[0]], ContainerEnded(members[0], Result(exit_code=0)))
    relay.settle()
    assert relay.started == []
    relay.release(relay.at[members[1]], ContainerEnded(members[1], Result(exit_code=0)))
    relay.settle()
    assert [id_.job for id_ in relay.started] == [2002, 2002]


def test_leader_waits_only_briefly_after_single_gang_member_exits():
    relay, members = gang_with_two_pending_jobs("n3", "n4")
    relay.release(relay.at[members[0]], ContainerEnded(members[0], Result(exit_code=0)))
    relay.settle()
    relay.now += SchedulerConfig().gather_s
    relay.release("n1", Timer())
    relay.settle()
    assert [id_.job for id_ in relay.started] == [3002]


def test_array_of_100_000_is_one_record_until_its_tasks_start():
    relay = Relay()
    before = len(relay.changes)
    relay.release("n2", SubmitJob("user", JobSpec("job", ("true",), TASK, array=ArrayRange(0, 99_999)), 0.0))
    relay.settle()
    rows = [change.table for change in relay.changes[before:] if isinstance(change, Put)]
    assert rows.count("jobs") == 1
    assert rows.count("tasks") <= 2, "one task started: its attempt, and what became of it"
    assert len(relay.machines["n1"].waiting()) == 1


def test_queue_tracks_oldest_job_across_adds_and_removes() -> None:
    rng = random.Random(1)
    queue = PriorityQueue(lambda _: Scope(1))
    since_s = dict[int, float]()
    job_class = EquivalenceClass(Resources(1, 1), (), 0, 1.0)
    for step in range(5_000):
        job = rng.randrange(100)
        if rng.random() < 0.5:
            since_s[job] = since_s.get(job, float(step)) if rng.random() < 0.7 else float(step)
            queue.add(job, rank(rng.randrange(3), since_s[job], job), job_class)
        else:
            since_s.pop(job, None)
            queue.remove(job)
        assert queue.oldest_since_s() == min(since_s.values(), default=None)


def test_long_queue_stays_sorted_when_ranks_change() -> None:
    rng = random.Random(1)
    queue = PriorityQueue(lambda _: Scope(1))
    ranks = dict[int, Rank]()
    job_class = EquivalenceClass(Resources(1, 1), (), 0, 1.0)
    for step in range(4 * SORTED_LIST_MIN):
        job = rng.randrange(2 * SORTED_LIST_MIN)
        ranks[job] = rank(0, rng.random(), job)
        queue.add(job, ranks[job], job_class)
        if step % 5 == 0:
            queue.remove(ranks.popitem()[0])
    assert len(queue) == len(ranks) > SORTED_LIST_MIN
    assert list(queue.jobs()) == sorted(ranks, key=lambda job: ranks[job])
    queue.begin_pass(1)
    assert queue.next_active(lambda _: NODE) == queue.first(1)[0]


def test_queue_retries_only_jobs_that_fit_freed_capacity():
    queue = PriorityQueue(lambda _: Scope(1))
    for job in range(1000):
        queue.add(job, rank(0, float(job), job), EquivalenceClass(Resources(100 * (1 + job % 10), MIB), (), 0, 60.0))
    queue.begin_pass(1000)
    while queue.next_active(lambda _: NODE) is not None:
        pass
    queue.activate_fitting(1, lambda _: [Resources(250, MIB)])
    assert [queue.next_active(lambda _: NODE) for _ in range(3)] == [0, 1, None]


def leader_with_queue(jobs: int, sizes: int, owners: int = 1) -> tuple[Scheduler, list[Report]]:
    """Build a leader with 100 full nodes and `jobs` pending jobs, which cycle through `sizes` sizes and `owners`
    owners.
    """
    leader = Scheduler(SchedulerConfig(gather_s=0), "n1", 1, 1, 0)
    leader.restore(0.0, 0.0, {})
    reports = []
    for number in range(2, 102):
        name = f"n{number}"
        leader.handle(0.0, MemberUp(name, number, 1))
        capacity = Resources(64_000, 1 << 38)
        reports.append(Report(name, number, 1, 1, capacity, capacity, capacity))
        leader.handle(0.0, MessagesReceived(name, b"".join(encode([ReportUpdate(reports[-1])], 1 << 20))))
    outcome = leader.handle(1.0, Timer())
    sends = [action for action in outcome.actions if isinstance(action, Send)]
    epoch = next(
        item.epoch for send in sends for item in decode(send.message, 1 << 20) if isinstance(item, SyncRequest)
    )
    for number in range(1, 102):
        leader.handle(1.0, MessagesReceived(f"n{number}", b"".join(encode([SyncDone(epoch)], 1 << 20))))
    batch: list[PendingJob] = []
    for job in range(jobs):
        request = Resources(1000 + job % sizes, (1 + job % 7) << 30)
        batch.append(
            PendingJob(
                2 + 1000 * (job + 1), 1, 1, 1, 0, 0, 0, 1.0, 1.0, request,
                estimate_s=60.0 * (1 + job % 9), owner=f"u{job % owners}",
            )
        )  # fmt: skip
        if len(batch) == 1000:
            leader.handle(1.0, MessagesReceived("n2", b"".join(encode(batch, 1 << 22))))
            batch = []
    while (due := leader.next_timer()) is not None and due <= 1.0:
        leader.handle(1.0, Timer())
    return leader, reports


@pytest.mark.slow
def test_pass_over_100_000_pending_jobs_keeps_agent_responsive():
    leader, reports = leader_with_queue(100_000, 500)
    assert len(leader.waiting()) == 100_000
    old = reports[0]
    half = Resources(32_000, 1 << 37)
    fresh = Report(old.node, old.number, 1, 2, old.capacity, old.allocatable, half)
    message = b"".join(encode([ReportUpdate(fresh)], 1 << 20))
    with cProfile.Profile() as profile:
        outcome = leader.handle(2.0, MessagesReceived(old.node, message))
    assert any(isinstance(action, Send) for action in outcome.actions)
    calls = sum(entry.callcount for entry in profile.getstats())
    assert calls < 300_000  # The bounded search makes about 135,000 calls. Visiting every job would add several each.


def test_reranking_is_done_in_slices_with_one_final_pass():
    leader, _ = leader_with_queue(20 * RERANK_BATCH_SIZE, 1, owners=3)
    shares = leader._parts.leader.waitlist.shares
    passes = leader.counts[Count.SCHEDULING_PASS]
    charges = UsageCharges((("", "u0", 100.0), ("", "u1", 10.0), ("", "u2", 1.0)))
    leader.handle(2.0, MessagesReceived("n2", b"".join(encode([charges], 1 << 20))))
    now = 2.0
    while shares.stale:
        now = leader.next_timer()
        leader.handle(now, Timer())
    assert now >= 2.0 + 18 * RERANK_PAUSE_S
    assert 1 <= leader.counts[Count.SCHEDULING_PASS] - passes <= 3


def test_reports_trigger_no_pass_on_empty_queue_but_are_used_later():
    leader, reports = leader_with_queue(0, 1)
    passes = []
    for old in reports:
        fresh = Report(old.node, old.number, 1, 2, old.capacity, old.allocatable, NODE)
        leader.handle(2.0, MessagesReceived(old.node, b"".join(encode([ReportUpdate(fresh)], 1 << 20))))
        passes.append(leader.counts[Count.SCHEDULING_PASS])
    assert passes[-1] == passes[0]
    wide = PendingJob(1002, 1, 1, 1, 0, 0, 0, 1.0, 1.0, Resources(63_000, MIB))
    outcome = leader.handle(3.0, MessagesReceived("n2", b"".join(encode([wide], 1 << 20))))
    sends = [action for action in outcome.actions if isinstance(action, Send)]
    assert [item.count for send in sends for item in decode(send.message, 1 << 20) if isinstance(item, PlaceTasks)] == [
        1
    ]
