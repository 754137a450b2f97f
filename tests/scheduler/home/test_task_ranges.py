"""Tests for running short array tasks in ranges.

Ranges need far fewer messages, but results and queue order are the same as for individually placed tasks.
"""

import random
import tracemalloc
from collections import Counter
from dataclasses import replace

import msgspec
import pytest

from scheduler.home.task_ranges import HomeRanges
from scheduler.home.task_records import PACKED_TASKS_MIN, PackedRecords
from scheduler.model.events import CancelJob, Drain, HoldJob, ReleaseJob, SetSetting, SubmitJob
from scheduler.model.job import ArrayRange, JobSpec, OnLost, State
from scheduler.model.resources import Resources
from scheduler.model.settings import Licence, Reservation
from scheduler.model.spec.queueing import Queueing
from scheduler.model.task import PreviousAttempt, Result, TaskRecord
from scheduler.model.task_range import (
    EXTENDED_RANGE_S,
    LONG_RUNNING_S,
    RANGE_S,
    RANGES,
    RANGES_FOR_ALL,
)
from scheduler.placement.image_locality import image_prefixes
from sim.faults.drawn_plan import draw_plan
from sim.faults.plan import SHORT, FaultKinds
from sim.faults.world import World, format_world, run_world
from tests.scheduler.cluster import SPEC, Cluster, plan

FAULTS = FaultKinds(
    ranges=True, loss=True, duplicates=True, delays=True, partitions=True, agent_crashes=True, host_crashes=True,
    cancels=True, holds=True, drains=True, throttles=True, failing_exits=True,
)  # fmt: skip


class RangeCluster(Cluster):
    """A cluster with four slots per node.

    Each argument is the kind of range that one node supports, or "" for a node of an earlier release.
    """

    def __init__(self, *offers: str, run_mean_s: float = 0.03) -> None:
        labels = tuple(((RANGES, offer),) if offer else () for offer in offers)
        self.world = World(replace(plan(len(offers), run_mean_s), labels=labels))
        self.world.begin()
        self.run(5.0)
        self.checks = self.world.checks

    def request(self, event, home: str = "n1") -> None:
        self.world.hosts[home].request(event, lambda _: None)
        self.run(0.01)

    def tasks(self, job: int):
        return self.agent("n1")._parts.home.job(job).tasks

    def counts(self, job: int) -> dict[State, int]:
        return {state: count for state, count in self.agent("n1").job(job).counts.items() if count}

    def extended(self) -> set[bool]:
        """Return the kinds of the ranges that have slots."""
        hosts = self.world.hosts.values()
        return {range_.work.extended for host in hosts for range_ in host.workers.ranges.values() if range_.slots}

    def set_run_time(self, run_s: float, *names: str) -> None:
        for host in map(self.world.hosts.__getitem__, names or self.world.hosts):
            host.draw_run = lambda allocation, draw=host.draw_run: (run_s, draw(allocation)[1])

    def running(self) -> int:
        hosts = self.world.hosts.values()
        in_ranges = sum(len(range_.running) for host in hosts for range_ in host.workers.ranges.values())
        return in_ranges + sum(container.result is None for host in hosts for container in host.containers.values())


def array(count: int, throttle: int = 0, **facts: object) -> JobSpec:
    return msgspec.structs.replace(SPEC, **{"argv": SHORT, "array": ArrayRange(0, count - 1, 1, throttle), **facts})


def test_ranges_give_each_task_one_attempt_and_result_with_fewer_messages():
    messages = {}
    for offer in (RANGES_FOR_ALL, ""):
        cluster = RangeCluster(offer, offer, offer)
        job = cluster.submit("n1", array(600))
        cluster.run(20)
        assert cluster.counts(job) == {State.SUCCEEDED: 600}
        ends = {(task.attempt, task.tries, task.result.exit_code) for task in cluster.tasks(job).values()}
        assert ends == {(1, 1, 0)}
        assert (len(cluster.checks.started), cluster.checks.in_ranges) == (600, 600 * bool(offer))
        messages[offer] = cluster.world.figures()["messages"]
    assert messages[RANGES_FOR_ALL] * 5 < messages[""]


@pytest.mark.parametrize(
    ("offer", "facts"),
    [
        ("", {}),
        (RANGES_FOR_ALL, {"on_lost": OnLost.FAIL}),
        (RANGES_FOR_ALL, {"attached": True}),
        (RANGES_FOR_ALL, {"limit": Resources(0, 1 << 30)}),
        (RANGES_FOR_ALL, {"array": ArrayRange(0, 20)}),
    ],
)
def test_ranges_are_not_used_for_unsupported_nodes_or_ineligible_jobs(offer, facts):
    cluster = RangeCluster("", offer)
    job = cluster.submit("n1", array(60, **facts))
    cluster.run(20)
    assert (cluster.agent("n1").job_state(job), cluster.checks.in_ranges) == (State.SUCCEEDED, 0)


@pytest.mark.parametrize("has_image", [True, False])
def test_first_containers_are_sent_individually_to_node_that_must_fetch_their_image(has_image):
    cluster = RangeCluster(RANGES_FOR_ALL)
    digest = "sha256:" + "ab" * 32
    cluster.agent("n1")._parts.view.update_images("n1", frozenset(image_prefixes(digest if has_image else "")))
    job = cluster.submit("n1", array(200, image="busybox", image_digest=digest))
    cluster.run(20)
    assert cluster.counts(job) == {State.SUCCEEDED: 200}
    assert cluster.checks.in_ranges == (200 if has_image else 196)


def test_long_tasks_leave_their_ranges_and_rest_returns_to_queue():
    cluster = RangeCluster(RANGES_FOR_ALL, RANGES_FOR_ALL, run_mean_s=1e6)
    job = cluster.submit("n1", array(100, argv=("long",)))
    assert "assigned to n1, n2, where they run one after another" in cluster.agent("n1").explain(job).summary
    cluster.run(LONG_RUNNING_S + 0.2)
    assert cluster.counts(job) == {State.RUNNING: 8, State.PENDING: 92}
    assert "cpu" in cluster.agent("n1").explain(job).summary
    cluster.request(CancelJob(job, 0.0, tasks=((0, 0),)))
    cluster.run(7)
    assert (cluster.running(), cluster.checks.in_ranges) == (8, 8), "the next one came alone"


@pytest.mark.parametrize(("array_home", "other_home"), [("n1", "n1"), ("n1", "n2"), ("n2", "n1"), ("n2", "n2")])
@pytest.mark.parametrize("count", [280, 100_000])
def test_better_ranked_job_stops_extended_ranges(array_home, other_home, count):
    cluster = RangeCluster(RANGES_FOR_ALL, RANGES_FOR_ALL)
    cluster.set_run_time(0.2)
    cluster.submit(array_home, array(count))
    cluster.run(RANGE_S + LONG_RUNNING_S)
    assert cluster.extended() == {True}
    urgent = cluster.submit(other_home, msgspec.structs.replace(SPEC, priority=5))
    cluster.run(RANGE_S + LONG_RUNNING_S)
    assert any(id_.job == urgent for id_ in cluster.checks.started)


def test_ranges_are_extended_only_while_array_waits_alone():
    cluster = RangeCluster(RANGES_FOR_ALL, RANGES_FOR_ALL)
    cluster.submit("n2", array(100_000))
    cluster.run(3 * EXTENDED_RANGE_S)
    assert cluster.extended() == {True}
    rival = cluster.submit("n1", array(100_000))
    cluster.run(RANGE_S + LONG_RUNNING_S)
    assert cluster.extended() == {False}
    cluster.request(CancelJob(rival, 0.0))
    cluster.run(4 * RANGE_S)
    assert cluster.extended() == {True}


def test_ranges_are_not_extended_before_reservation():
    cluster = RangeCluster(RANGES_FOR_ALL)
    now = cluster.world.hosts["n1"].unix()
    window = Reservation(("n1",), now + 3600, now + 7200, ("root",))
    cluster.request(SetSetting("reservation/repair", window, now))
    cluster.submit("n1", array(100_000, time_limit_s=60.0))
    cluster.run(3 * RANGE_S + 0.5)
    assert cluster.extended() == {False}


@pytest.mark.parametrize("facts", [{"throttle": 3}, {"queueing": Queueing(licences={"tool": 1})}])
def test_task_ranges_count_toward_throttles_and_quotas(facts):
    cluster = RangeCluster(RANGES_FOR_ALL, RANGES_FOR_ALL)
    cluster.request(SetSetting("licence/tool", Licence(count=3), cluster.world.hosts["n1"].unix()))
    job = cluster.submit("n1", array(400, **facts))
    peak = 0
    for _ in range(1000):
        cluster.run(0.01)
        peak = max(peak, cluster.running())
        assert "throttle" in facts or True not in cluster.extended()
    assert (peak, cluster.counts(job)) == (3, {State.SUCCEEDED: 400})
    assert cluster.checks.in_ranges > 300


@pytest.mark.parametrize("tasks", [(), ((5, 1999),)])
def test_cancel_stops_ranges_immediately_and_records_started_tasks(tasks):
    cluster = RangeCluster(RANGES_FOR_ALL, RANGES_FOR_ALL)
    job = cluster.submit("n1", array(2000))
    cluster.run(0.25)
    cluster.request(CancelJob(job, 0.0, tasks=tasks))
    begun = len(cluster.checks.started)
    cluster.run(10)
    assert len(cluster.checks.started) == begun
    assert set(cluster.tasks(job)) == {id_.index for id_ in cluster.checks.started}
    assert all(task.result is not None for task in cluster.tasks(job).values())
    assert cluster.counts(job)[State.SUCCEEDED] == begun
    assert sum(cluster.counts(job).values()) == 2000
    assert cluster.agent("n1").job_state(job) is State.CANCELLED


def test_array_stays_cancelled_if_all_its_tasks_turn_out_to_have_succeeded():
    cluster = RangeCluster(RANGES_FOR_ALL)
    job = cluster.submit("n1", array(60))
    while len(cluster.checks.started) < 60:
        cluster.run(0.001)
    cluster.request(CancelJob(job, 0.0))
    cluster.run(10)
    assert cluster.counts(job) == {State.SUCCEEDED: 60}
    assert cluster.agent("n1").job_state(job) is State.CANCELLED


@pytest.mark.parametrize("tasks", [(), ((100, 119),)])
def test_held_tasks_return_from_range_without_using_attempt(tasks):
    cluster = RangeCluster(RANGES_FOR_ALL)
    job = cluster.submit("n1", array(120))
    cluster.request(HoldJob(job, tasks=tasks))
    begun = len(cluster.checks.started)
    cluster.run(10)
    assert len(cluster.checks.started) == (100 if tasks else begun)
    cluster.request(ReleaseJob(job))
    cluster.run(10)
    assert Counter((task.state, task.attempt) for task in cluster.tasks(job).values()) == {(State.SUCCEEDED, 1): 120}


def test_idle_node_steals_unstarted_tail_of_slow_range():
    cluster = RangeCluster(RANGES_FOR_ALL, RANGES_FOR_ALL)
    cluster.set_run_time(0.005, "n1")
    cluster.set_run_time(0.2, "n2")
    cluster.submit("n1", array(200))
    cluster.run(RANGE_S / 2)
    assert Counter(cluster.checks.started.values())["n1"] > 140


@pytest.mark.parametrize("name", ["n1", "n2"])
def test_agent_crash_during_range_runs_no_task_twice(name):
    cluster = RangeCluster(RANGES_FOR_ALL, RANGES_FOR_ALL)
    job = cluster.submit("n1", array(300))
    cluster.run(0.25)
    cluster.world.hosts[name].crash()
    cluster.run(0.3)
    cluster.world.hosts[name].start()
    cluster.run(30)
    assert (cluster.counts(job), len(cluster.checks.started)) == ({State.SUCCEEDED: 300}, 300)


def test_task_range_sent_before_agent_restart_uses_no_attempt(monkeypatch):
    cluster = RangeCluster(RANGES_FOR_ALL, RANGES_FOR_ALL)
    cluster.world.hosts["n2"].crash()
    cluster.world.hosts["n2"].start()
    cluster.run(5)
    parts = cluster.agent("n1")._parts
    monkeypatch.setattr(parts.view, "boot_epoch", lambda _: 1)
    responses = []
    cluster.world.hosts["n1"].request(SubmitJob("user", array(100), 0.0), responses.append)
    for _ in range(1000):
        if any(bound.node == "n2" for job in parts.home.jobs.values() for bound in job.ranges.values()):
            break
        cluster.run(0.0001)
    else:
        pytest.fail("n2 received no range")
    monkeypatch.undo()
    cluster.run(10)
    (job,) = responses
    assert Counter((task.attempt, task.state) for task in cluster.tasks(job).values()) == {(1, State.SUCCEEDED): 100}


def test_unfinished_range_tasks_of_failed_node_rerun_without_counting_toward_attempt_limit():
    cluster = RangeCluster(RANGES_FOR_ALL, RANGES_FOR_ALL)
    job = cluster.submit("n1", array(200, attempts_max=1))
    cluster.run(0.25)
    finished = {index for index, task in cluster.tasks(job).items() if task.node == "n2"}
    cluster.world.failovers.lose(cluster.world.hosts["n2"])
    cluster.run(120)
    assert cluster.counts(job) == {State.SUCCEEDED: 200}
    assert finished
    assert not finished & {id_.index for id_ in cluster.checks.started if id_.attempt > 1}
    retried = [task for task in cluster.tasks(job).values() if task.attempt > 1]
    assert {task.previous for task in retried} == {(PreviousAttempt(1, "n2", "node n2 failed", unconfirmed=True),)}


def test_drained_node_starts_no_more_tasks_and_evicts_long_ones():
    cluster = RangeCluster(RANGES_FOR_ALL, RANGES_FOR_ALL, run_mean_s=1e6)
    cluster.submit("n1", array(100, argv=("long",), stop_grace_s=0.0))
    cluster.request(Drain(0.0, cluster.world.hosts["n2"].unix()), "n2")
    cluster.run(3)
    assert (cluster.running(), cluster.agent("n2")._parts.executor.capacity.containers) == (4, 0)


def run_with_faults(seed: int):
    return run_world(seed, plan=draw_plan(seed, nodes=3, homes=2, jobs=4, features=FAULTS))


@pytest.mark.parametrize("batch", range(2))
@pytest.mark.slow
def test_task_ranges_keep_invariants_under_fault_injection(batch, monkeypatch):
    monkeypatch.setattr("scheduler.home.job_records.PACKED_TASKS_MIN", 2)  # simulated arrays are too small otherwise
    results = [run_with_faults(seed) for seed in range(batch * 8, batch * 8 + 8)]
    assert not [format_world(result) for result in results if not result.passed]
    assert sum(result.figures["in ranges"] for result in results) > 500


def test_task_ranges_of_lost_ledger_do_not_block_other_messages():
    """Unacknowledged range results must not fill the send window that a node shares for all messages to their home."""
    assert run_world(104).passed


@pytest.mark.parametrize(
    ("name", "replacement"),
    [("_retry_unknown", lambda self, *words: self._return_unstarted(*words[:-1])), ("restore", lambda *_: None)],
)
def test_fault_injection_detects_started_tasks_treated_as_unstarted(monkeypatch, name, replacement):
    monkeypatch.setattr(HomeRanges, name, replacement)
    assert any(not run_with_faults(seed).passed for seed in range(16))


@pytest.mark.parametrize("seed", [None, 1], ids=["in order", "in any order"])
def test_compacted_task_records_of_large_array_are_complete_and_small(seed):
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


def test_task_range_sent_to_crashed_agent_is_completed_elsewhere():
    cluster = RangeCluster(RANGES_FOR_ALL, RANGES_FOR_ALL, RANGES_FOR_ALL)
    cluster.world.hosts["n3"].crash()
    job = cluster.submit("n1", array(600))
    assert "n3" in {range_.node for range_ in cluster.agent("n1")._parts.home.job(job).ranges.values()}
    cluster.run(90)
    assert cluster.counts(job) == {State.SUCCEEDED: 600}


def test_late_result_of_returning_node_is_added_to_succeeded_task_of_large_array():
    cluster = RangeCluster(RANGES_FOR_ALL, RANGES_FOR_ALL)
    cluster.set_run_time(20.0, "n2")
    job = cluster.submit("n1", array(PACKED_TASKS_MIN))
    cluster.run(5)
    cluster.world.network.partition(["n1"], ["n2"])
    cluster.run(120)
    assert cluster.counts(job) == {State.SUCCEEDED: PACKED_TASKS_MIN}
    cluster.world.network.heal()
    cluster.run(60)
    assert cluster.counts(job) == {State.SUCCEEDED: PACKED_TASKS_MIN}
    assert len(cluster.tasks(job)) == PACKED_TASKS_MIN
    assert any(
        attempt.node == "n2" and attempt.result for task in cluster.tasks(job).values() for attempt in task.previous
    )
