"""Short tasks of arrays in ranges: users see what they would without, for few messages and in their turn."""

from __future__ import annotations

import random
import tracemalloc
from collections import Counter
from dataclasses import replace

import msgspec
import pytest

from scheduler.home.task_ranges import HomeRanges
from scheduler.home.task_records import PackedRecords
from scheduler.model.events import CancelJob, Drain, HoldJob, ReleaseJob, SetSetting
from scheduler.model.job import ArrayRange, JobSpec, OnLost, State
from scheduler.model.resources import Resources
from scheduler.model.settings import Licence
from scheduler.model.spec.queueing import Queueing
from scheduler.model.task import PreviousAttempt, Result, TaskRecord
from scheduler.model.task_range import LASTING_S, OF_ALL, OF_KEPT, RANGE_S, RANGES
from sim.faults.plan import SHORT, FaultKinds, draw_plan
from sim.faults.world import World, format_world, run_world
from tests.scheduler.test_whole_cluster import SPEC, Cluster, plan

TROUBLE = FaultKinds(
    ranges=True, loss=True, duplicates=True, delays=True, partitions=True, agent_crashes=True, host_crashes=True,
    cancels=True, holds=True, drains=True, throttles=True, failing_exits=True,
)  # fmt: skip


class Ranging(Cluster):
    """Nodes of four slots each, which offer these kinds of ranges; "" for one of an earlier release."""

    def __init__(self, *offers: str, run_mean_s: float = 0.03) -> None:
        labels = tuple(((RANGES, each),) if each else () for each in offers)
        self.world = World(replace(plan(len(offers), run_mean_s), labels=labels))
        self.world.begin()
        self.run(5.0)
        self.checks = self.world.checks

    def ask(self, event, home: str = "n1") -> None:
        self.world.hosts[home].ask(event, lambda _: None)
        self.run(0.01)

    def tasks(self, job: int):
        return self.agent("n1").parts.home.job(job).tasks

    def counts(self, job: int) -> dict[State, int]:
        return {state: count for state, count in self.agent("n1").job(job).counts.items() if count}

    def running(self) -> int:
        hosts = self.world.hosts.values()
        in_ranges = sum(len(each.running) for host in hosts for each in host.workers.ranges.values())
        return in_ranges + sum(each.result is None for host in hosts for each in host.containers.values())


def array(count: int, throttle: int = 0, **facts: object) -> JobSpec:
    return msgspec.structs.replace(SPEC, **{"argv": SHORT, "array": ArrayRange(0, count - 1, 1, throttle), **facts})


def test_each_task_has_one_attempt_and_result_for_a_small_part_of_the_messages():
    messages = {}
    for offer in (OF_ALL, ""):
        cluster = Ranging(offer, offer, offer)
        job = cluster.submit("n1", array(600))
        cluster.run(20)
        assert cluster.counts(job) == {State.SUCCEEDED: 600}
        ends = {(task.attempt, task.tries, task.result.exit_code) for task in cluster.tasks(job).values()}
        assert ends == {(1, 1, 0)}
        assert (len(cluster.checks.started), cluster.checks.in_ranges) == (600, 600 * bool(offer))
        messages[offer] = cluster.world.figures()["messages"]
    assert messages[OF_ALL] * 5 < messages[""]


@pytest.mark.parametrize(
    ("offer", "facts"),
    [
        ("", {}),
        (OF_KEPT, {}),
        (OF_ALL, {"on_lost": OnLost.FAIL}),
        (OF_ALL, {"attached": True}),
        (OF_ALL, {"limit": Resources(0, 1 << 30)}),
        (OF_ALL, {"array": ArrayRange(0, 20)}),
    ],
)
def test_tasks_come_alone_to_nodes_that_know_no_ranges_and_where_each_needs_care(offer, facts):
    cluster = Ranging(OF_KEPT, offer)
    job = cluster.submit("n1", array(60, **facts))
    cluster.run(20)
    assert (cluster.agent("n1").job_state(job), cluster.checks.in_ranges) == (State.SUCCEEDED, 0)


def test_long_tasks_leave_their_ranges_and_the_rest_waits_in_the_queue():
    cluster = Ranging(OF_ALL, OF_ALL, run_mean_s=1e6)
    job = cluster.submit("n1", array(100, argv=("long",)))
    assert "each for its turn on n1, n2" in cluster.agent("n1").explain(job).summary
    cluster.run(LASTING_S + 0.2)
    assert cluster.counts(job) == {State.RUNNING: 8, State.PENDING: 92}
    assert "cpu" in cluster.agent("n1").explain(job).summary
    cluster.ask(CancelJob(job, 0.0, tasks=((0, 0),)))
    cluster.run(7)
    assert (cluster.running(), cluster.checks.in_ranges) == (8, 8), "the next one came alone"


def test_a_job_of_a_better_rank_gets_a_slot_when_the_ranges_have_had_their_moment():
    cluster = Ranging(OF_ALL, OF_ALL)
    cluster.submit("n1", array(100_000))
    cluster.run(3)
    urgent = cluster.submit("n2", msgspec.structs.replace(SPEC, priority=5))
    cluster.run(RANGE_S + LASTING_S)
    assert any(id_.job == urgent for id_ in cluster.checks.started)


@pytest.mark.parametrize("facts", [{"throttle": 3}, {"queueing": Queueing(licences={"tool": 1})}])
def test_slots_count_for_throttles_and_quotas(facts):
    cluster = Ranging(OF_ALL, OF_ALL)
    cluster.ask(SetSetting("licence/tool", Licence(count=3), cluster.world.hosts["n1"].unix()))
    job, most = cluster.submit("n1", array(400, **facts)), 0
    for _ in range(1000):
        cluster.run(0.01)
        most = max(most, cluster.running())
    assert (most, cluster.counts(job)) == (3, {State.SUCCEEDED: 400})
    assert cluster.checks.in_ranges > 300


@pytest.mark.parametrize("tasks", [(), ((5, 1999),)])
def test_a_cancel_ends_ranges_at_once_and_what_had_begun_is_on_record(tasks):
    cluster = Ranging(OF_ALL, OF_ALL)
    job = cluster.submit("n1", array(2000))
    cluster.run(0.25)
    cluster.ask(CancelJob(job, 0.0, tasks=tasks))
    begun = len(cluster.checks.started)
    cluster.run(10)
    assert len(cluster.checks.started) == begun
    assert set(cluster.tasks(job)) == {id_.index for id_ in cluster.checks.started}
    assert all(task.result is not None for task in cluster.tasks(job).values())
    assert sum(cluster.counts(job).values()) == 2000
    assert cluster.agent("n1").job_state(job) is State.CANCELLED


@pytest.mark.parametrize("tasks", [(), ((100, 119),)])
def test_what_is_held_comes_back_untouched(tasks):
    cluster = Ranging(OF_ALL)
    job = cluster.submit("n1", array(120))
    cluster.ask(HoldJob(job, tasks=tasks))
    begun = len(cluster.checks.started)
    cluster.run(10)
    assert len(cluster.checks.started) == (100 if tasks else begun)
    cluster.ask(ReleaseJob(job))
    cluster.run(10)
    assert Counter((task.state, task.attempt) for task in cluster.tasks(job).values()) == {(State.SUCCEEDED, 1): 120}


def test_idle_nodes_get_the_untouched_end_of_a_slow_ones_range():
    cluster = Ranging(OF_ALL, OF_ALL)
    for name, run_s in (("n1", 0.005), ("n2", 0.2)):
        host = cluster.world.hosts[name]
        host.draw_run = lambda allocation, draw=host.draw_run, run_s=run_s: (run_s, draw(allocation)[1])
    cluster.submit("n1", array(200))
    cluster.run(RANGE_S / 2)
    assert Counter(cluster.checks.started.values())["n1"] > 140


@pytest.mark.parametrize("name", ["n1", "n2"])
def test_an_agent_that_is_killed_in_the_middle_has_no_task_run_twice(name):
    cluster = Ranging(OF_ALL, OF_ALL)
    job = cluster.submit("n1", array(300))
    cluster.run(0.25)
    cluster.world.hosts[name].crash()
    cluster.run(0.3)
    cluster.world.hosts[name].start()
    cluster.run(30)
    assert (cluster.counts(job), len(cluster.checks.started)) == ({State.SUCCEEDED: 300}, 300)


def test_a_range_for_an_agent_that_has_restarted_unheard_uses_up_no_attempt(monkeypatch):
    cluster = Ranging(OF_ALL, OF_ALL)
    cluster.world.hosts["n2"].crash()
    cluster.world.hosts["n2"].start()
    cluster.run(5)
    monkeypatch.setattr(cluster.agent("n1").parts.view, "boot_epoch", lambda _: 1)
    job = cluster.submit("n1", array(100))
    monkeypatch.undo()
    cluster.run(10)
    assert Counter(task.attempt for task in cluster.tasks(job).values())[1] > 90


def test_of_a_lost_nodes_range_the_unfinished_run_elsewhere_at_the_cost_of_no_try():
    cluster = Ranging(OF_ALL, OF_ALL)
    job = cluster.submit("n1", array(200, attempts_max=1))
    cluster.run(0.25)
    finished = {index for index, task in cluster.tasks(job).items() if task.node == "n2"}
    cluster.world.stand_ins.lose(cluster.world.hosts["n2"])
    cluster.run(120)
    assert cluster.counts(job) == {State.SUCCEEDED: 200}
    assert finished
    assert not finished & {id_.index for id_ in cluster.checks.started if id_.attempt > 1}


def test_a_drained_node_begins_no_more_and_sends_away_what_lasts():
    cluster = Ranging(OF_ALL, OF_ALL, run_mean_s=1e6)
    cluster.submit("n1", array(100, argv=("long",), stop_grace_s=0.0))
    cluster.ask(Drain(0.0, cluster.world.hosts["n2"].unix()), "n2")
    cluster.run(3)
    assert (cluster.running(), cluster.agent("n2").parts.executor.capacity.containers) == (4, 0)


def troubled(seed: int):
    return run_world(seed, plan=draw_plan(seed, nodes=3, homes=2, jobs=4, features=TROUBLE))


@pytest.mark.parametrize("batch", range(2))
def test_ranges_keep_the_promises_in_fault_worlds(batch):
    results = [troubled(seed) for seed in range(batch * 8, batch * 8 + 8)]
    assert not [format_world(result) for result in results if not result.passed]
    assert sum(result.figures["in ranges"] for result in results) > 500


def test_the_ranges_of_a_lost_ledger_are_in_nobodys_way():
    """What nobody took filled the window of all that a node had to tell their home."""
    assert run_world(104).passed


@pytest.mark.parametrize(
    ("name", "stand_in"),
    [("_give_up", lambda self, *words: self._give_back(*words[:-1])), ("restore", lambda *_: None)],
)
def test_fault_worlds_find_tasks_that_are_taken_for_untouched_and_have_run(monkeypatch, name, stand_in):
    monkeypatch.setattr(HomeRanges, name, stand_in)
    assert any(not troubled(seed).passed for seed in range(16))


@pytest.mark.parametrize("seed", [None, 1], ids=["in order", "in any order"])
def test_the_records_of_a_large_array_are_all_there_in_few_bytes_each(seed):
    draw = random.Random(0).randrange

    def done(index):
        began_s = 1.8e9 + index / 1000
        result = Result(0, None, False, False, None, draw(99) << 12, draw(10**6), began_s, began_s + draw(9) / 1000)
        return TaskRecord(State.SUCCEEDED, 1, f"n{draw(8)}", True, "", result, 1, 1_800_000_000)

    records = {index: done(index) for index in range(7, 60_000, 3)}
    records[10] = msgspec.structs.replace(done(10), previous=(PreviousAttempt(1, "n2", "lost", done(0).result),))
    records |= {16: TaskRecord(), **dict.fromkeys(range(13, 60_000, 900), TaskRecord(State.FAILED))}
    order = list(records) if seed is None else random.Random(seed).sample(list(records), len(records))
    tracemalloc.start()
    packed = PackedRecords(range(1, 90_000, 3))
    for index in order:
        packed[index] = records[index]
    taken_bytes = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    assert dict(packed) == records
    assert (len(packed), 4 in packed, 5 in packed, packed.get(89_998)) == (len(records), False, False, None)
    assert taken_bytes < 45 * len(records)


def test_a_range_for_an_agent_that_had_just_died_is_worked_off_elsewhere():
    cluster = Ranging(OF_ALL, OF_ALL, OF_ALL)
    cluster.world.hosts["n3"].crash()
    job = cluster.submit("n1", array(600))
    assert "n3" in {each.node for each in cluster.agent("n1").parts.home.job(job).ranges.values()}
    cluster.run(90)
    assert cluster.counts(job) == {State.SUCCEEDED: 600}
