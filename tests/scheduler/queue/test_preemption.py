"""Tests for preemption: the choice of victims, the capacity held for the preempting job, and the requeueing of
victims.
"""

from dataclasses import replace
from math import inf

import pytest

from scheduler.model.actions import StopContainer
from scheduler.model.events import ContainerStarted, MemberDown, MemberUp, SetSetting
from scheduler.model.job import ArrayRange, JobSpec, OnLost, State
from scheduler.model.messages import Item, Preempt, PreemptResponse, PreemptTasks
from scheduler.model.resources import Resources
from scheduler.model.settings import Partition, Preemption, PreemptMode
from scheduler.model.spec.gang import Gang
from scheduler.model.task import AllocationId, Result
from sim.faults.drawn_plan import draw_plan
from sim.faults.plan import FaultKinds
from sim.faults.world import format_world, run_world
from tests.scheduler.queue.leader_harness import Worker
from tests.scheduler.queue.tiered_cluster import MIB, WHOLE, running, spec, task, tiered_cluster

PREEMPTING = Preemption(mode=PreemptMode.REQUEUE, run_min_s=0.0)


def test_higher_tier_preempts_only_needed_tasks_youngest_first() -> None:
    cluster = tiered_cluster(nodes=1)
    half = Resources(400, 64 * MIB)
    low = []
    for _ in range(2):
        low.append(cluster.submit("n1", spec(request=half, attempts_max=1)))
        cluster.run(5)
    high = cluster.submit("n1", spec("high", request=half))
    cluster.run(10)
    assert running(cluster, [*low, high]) == [low[0], high]
    assert task(cluster, low[1]).reason.startswith(f"preempted on n1 for job {high} (tier 10)")
    assert task(cluster, low[1]).previous[-1].preempted_unix_s > 0


def test_preempted_task_restarts_without_counting_toward_attempt_limit() -> None:
    cluster = tiered_cluster(nodes=1)
    low = cluster.submit("n1", spec(attempts_max=1))
    cluster.run(2)
    high = cluster.submit("n1", spec("high", time_limit_s=20.0))
    cluster.run(10)
    assert running(cluster, [low, high]) == [high]
    cluster.run(30)
    assert (task(cluster, low).state, task(cluster, low).attempt) == (State.RUNNING, 2)


@pytest.mark.parametrize("gang", [None, Gang(nodes=1)])
def test_clean_exit_after_preemption_is_not_success(gang: Gang | None) -> None:
    cluster = tiered_cluster(nodes=1)
    low = cluster.submit("n1", spec(stop_grace_s=5.0, gang=gang))
    cluster.run(2)
    high = cluster.submit("n1", spec("high", time_limit_s=20.0))
    cluster.run(3)
    cluster.world.hosts["n1"].runtime.end(AllocationId(low, 0, 1), Result(exit_code=0))
    cluster.run(5)
    assert running(cluster, [low, high]) == [high]
    cluster.run(30)
    assert (task(cluster, low).state, task(cluster, low).attempt) == (State.RUNNING, 2)


@pytest.mark.parametrize("partition", ["", "high"])
def test_same_or_higher_tier_is_not_preempted(partition: str) -> None:
    cluster = tiered_cluster(nodes=1)
    first = cluster.submit("n1", spec("high"))
    cluster.run(2)
    second = cluster.submit("n1", spec(partition, priority=1000))
    cluster.run(30)
    assert running(cluster, [first, second]) == [first]


def test_nothing_is_preempted_when_preemption_is_off() -> None:
    cluster = tiered_cluster(nodes=1, mode=PreemptMode.OFF)
    low = cluster.submit("n1", spec())
    cluster.run(2)
    high = cluster.submit("n1", spec("high"))
    cluster.run(30)
    assert running(cluster, [low, high]) == [low]


def test_task_runs_for_minimum_time_before_preemption() -> None:
    cluster = tiered_cluster(nodes=1, run_min_s=30.0)
    low = cluster.submit("n1", spec())
    cluster.run(2)
    high = cluster.submit("n1", spec("high"))
    cluster.run(20)
    assert running(cluster, [low, high]) == [low]
    cluster.run(20)
    assert running(cluster, [low, high]) == [high]


def test_task_at_preemption_limit_is_not_preempted_again() -> None:
    cluster = tiered_cluster(nodes=1, times_max=1)
    low = cluster.submit("n1", spec())
    cluster.run(2)
    cluster.submit("n1", spec("high", time_limit_s=12.0))
    cluster.run(25)
    assert (task(cluster, low).state, task(cluster, low).attempt) == (State.RUNNING, 2)
    again = cluster.submit("n1", spec("high"))
    cluster.run(1)
    assert cluster.agent("n1").explain(again).making_room == 0
    cluster.run(100)
    assert running(cluster, [low, again]) == [low]
    assert list(cluster.agent("n1")._parts.executor.preemption._declined.values()) == [inf]


def test_gang_is_preempted_and_preempts_as_a_unit() -> None:
    cluster = tiered_cluster(nodes=2)
    low = cluster.submit("n1", spec(gang=Gang(nodes=2)))
    cluster.run(3)
    assert {task.state for task in cluster.agent("n1").job(low).tasks} == {State.RUNNING}
    one = cluster.submit("n2", spec("high", time_limit_s=20.0))
    cluster.run(10)
    assert running(cluster, [one]) == [one]
    assert {task.state for task in cluster.agent("n1").job(low).tasks} == {State.PENDING}
    cluster.run(30)
    assert {task.state for task in cluster.agent("n1").job(low).tasks} == {State.RUNNING}
    wide = cluster.submit("n2", spec("higher", gang=Gang(nodes=2)))
    cluster.run(15)
    assert {task.state for task in cluster.agent("n2").job(wide).tasks} == {State.RUNNING}
    assert AllocationId(low, 0, 3) not in cluster.world.hosts["n1"].containers


def test_freed_capacity_goes_to_preempting_job() -> None:
    cluster = tiered_cluster(nodes=1)
    low = cluster.submit("n1", spec(stop_grace_s=5.0))
    cluster.run(2)
    high = cluster.submit("n1", spec("high"))
    cluster.run(1)
    others = [cluster.submit("n1", spec(priority=1000, time_limit_s=0.5)) for _ in range(3)]
    cluster.run(15)
    assert running(cluster, [low, high, *others]) == [high]
    assert all(task(cluster, job).attempt == 0 for job in others)


def test_pending_job_reports_preemption_in_progress() -> None:
    cluster = tiered_cluster(nodes=2)
    for _ in range(2):
        cluster.submit("n2", spec(stop_grace_s=5.0))
    cluster.run(2)
    high = cluster.submit("n2", spec("high"))
    cluster.run(1)
    assert "preempting lower-tier tasks on 1 node" in cluster.agent("n2").explain(high).summary


def test_pending_job_reports_expected_start() -> None:
    cluster = tiered_cluster(nodes=1)
    cluster.submit("n1", spec("high", time_limit_s=50.0))
    cluster.run(2)
    waiting = cluster.submit("n1", spec("high"))
    cluster.run(3)
    now = cluster.world.kernel.now
    explained_s = cluster.agent("n1").explain(waiting, now).start_in_s
    (row,) = cluster.agent("n1").waiting(now)
    assert explained_s is not None
    assert row.start_in_s is not None
    assert 40 < explained_s < 50
    assert abs(explained_s - row.start_in_s) < 3


def test_leader_crash_during_preemption_causes_no_second_victim() -> None:
    cluster = tiered_cluster(nodes=3)
    low = [cluster.submit("n3", spec(stop_grace_s=5.0)) for _ in range(3)]
    cluster.run(3)
    high = cluster.submit("n3", spec("high"))
    cluster.run(1)
    cluster.world.hosts["n1"].crash()
    cluster.run(20)
    assert running(cluster, [high]) == [high]
    assert len(running(cluster, low)) == 2


@pytest.mark.slow
def test_simulations_with_tiers_preempt_and_keep_invariants() -> None:
    preempted = 0
    for seed in range(6):
        on = FaultKinds(preemption=True, wide_load=True, gangs=seed % 2 == 0, arrays=seed % 3 == 0, loss=seed % 4 == 0)
        plan = replace(draw_plan(seed, nodes=2, jobs=25, features=on), run_mean_s=4.0)
        result = run_world(seed, plan=plan)
        assert result.passed, format_world(result)
        preempted += result.figures["preempted"]
    assert preempted > 2


def test_preemption_does_not_wait_for_unreachable_home() -> None:
    worker = Worker()
    for name, value in {"partition/high": Partition(tier=10), "preemption/default": PREEMPTING}.items():
        worker.handle(SetSetting(name, value, 1.0))
    worker.admit("n2", 1002)
    worker.handle(ContainerStarted(AllocationId(1002, 0, 1), 1.0))
    worker.hold(1004, rank=(-10.0, 1.0))
    request = Preempt(1001, 2, 1004, 10, WHOLE)
    assert kinds(worker.receive("n1", request)) == {PreemptTasks, PreemptResponse}
    assert preempt_results(worker.handle(MemberDown("n2"))) == [False]
    worker.wait(5.0)
    worker.hold(1004, rank=(-10.0, 1.0), sequence=3)
    assert preempt_results(worker.receive("n1", request)) == [False]
    worker.handle(MemberUp("n2", 2, 2))
    assert kinds(worker.receive("n1", request)) == {PreemptTasks, PreemptResponse}


def kinds(sent: list[Item]) -> set[type[Item]]:
    return {type(item) for item in sent} & {PreemptTasks, PreemptResponse}


def preempt_results(sent: list[Item]) -> list[bool]:
    return [item.enough for item in sent if isinstance(item, PreemptResponse)]


@pytest.mark.parametrize("shape", [{}, {"array": ArrayRange(0, 1)}, {"gang": Gang(nodes=2)}], ids=str)
def test_preempted_job_that_must_not_rerun_ends(shape: dict[str, object]) -> None:
    cluster = tiered_cluster(nodes=2 if shape else 1)
    low = cluster.submit("n1", spec(on_lost=OnLost.FAIL, **shape))
    cluster.run(3)
    cluster.submit("n1", spec("high", time_limit_s=20.0))
    cluster.run(60)
    tasks = cluster.agent("n1").job(low).tasks
    assert {task.attempt for task in tasks} == {1}
    (preempted,) = [task for task in tasks if task.state is State.LOST]
    assert preempted.reason.startswith("preempted on")


@pytest.mark.parametrize(("on_lost", "attempts"), [(OnLost.FAIL, 1), (OnLost.REQUEUE, 2)])
def test_gang_restarts_after_a_member_failed_to_start_only_if_it_may_rerun(on_lost: OnLost, attempts: int) -> None:
    cluster = tiered_cluster(nodes=3)
    gang = cluster.submit("n1", spec(on_lost=on_lost, gang=Gang(nodes=2)))
    cluster.run(3)
    host = cluster.world.hosts[task(cluster, gang, 1).node]
    host.runtime.end(AllocationId(gang, 1, 1), Result(error="no space left", unfit=True))
    cluster.run(60)
    assert task(cluster, gang).attempt == attempts


def test_preempted_gang_gets_the_sites_grace_time_on_every_node(monkeypatch: pytest.MonkeyPatch) -> None:
    graces: list[float] = []

    def record(id_: AllocationId, grace_s: float, reason: str) -> StopContainer:
        graces.append(grace_s)
        return StopContainer(id_, grace_s, reason)

    monkeypatch.setattr("scheduler.executor.executor.StopContainer", record)
    cluster = tiered_cluster(grace_s=120.0)
    low = cluster.submit("n1", spec(gang=Gang(2), on_lost=OnLost.FAIL))
    cluster.run(5)
    assert task(cluster, low).preempted_unix_s == 0
    cluster.submit("n1", spec("high"))
    cluster.run(150)
    assert len(graces) >= 2
    assert set(graces) == {120.0}
    assert task(cluster, low).preempted_unix_s > 0


def test_preempted_script_keeps_its_other_nodes_until_it_exits(monkeypatch: pytest.MonkeyPatch) -> None:
    stopped: list[tuple[int, float]] = []

    def record(id_: AllocationId, grace_s: float, reason: str) -> StopContainer:
        stopped.append((id_.index, grace_s))
        return StopContainer(id_, grace_s, reason)

    monkeypatch.setattr("scheduler.executor.executor.StopContainer", record)
    cluster = tiered_cluster(grace_s=120.0)
    monkeypatch.setattr(JobSpec, "has_leader", True)  # simulated nodes cannot run scripts
    cluster.submit("n1", spec(gang=Gang(2)))
    cluster.run(5)
    high = cluster.submit("n1", spec("high", gang=Gang(2)))
    cluster.run(150)
    assert list(dict.fromkeys(stopped)) == [(0, 120.0), (1, 1.0)]
    assert running(cluster, [high]) == [high]
