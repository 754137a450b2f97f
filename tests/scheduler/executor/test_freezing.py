"""Tests for preemption by freezing: which tasks are frozen, which jobs get their CPU, and when they resume."""

from dataclasses import replace

import msgspec
import pytest

from scheduler.core.records import ALLOCATIONS, AllocationRecord
from scheduler.executor.freezing import PreemptionFreezer
from scheduler.executor.updates import FROZEN_NOW
from scheduler.model.actions import FreezeContainer, StopContainer
from scheduler.model.condition import Condition, FreezeTotals
from scheduler.model.config import SchedulerConfig
from scheduler.model.events import CancelJob, ContainerCondition, ContainerFrozen, UpdateJob
from scheduler.model.job import ArrayRange, JobKind, OnLost, State
from scheduler.model.messages import HoldCapacity
from scheduler.model.resources import Resources
from scheduler.model.settings import Preemption
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.queueing import Queueing
from scheduler.model.task import AllocationId
from scheduler.placement.requirements import LIMITS
from scheduler.queue.holds import HoldSender
from sim.faults.drawn_plan import draw_plan
from sim.faults.plan import FaultKinds
from sim.faults.world import format_world, run_world
from tests.scheduler.executor.freezing_cluster import MIB, WHOLE, FreezingCluster, set_setting, spec, states, task

# --- Freezing and resuming


def test_lower_tier_is_frozen_and_resumes_in_same_attempt() -> None:
    cluster = FreezingCluster()
    low = cluster.submit_low_tier()
    high = cluster.submit("n1", spec("high"))
    cluster.run(5)
    assert (cluster.frozen(low, high), states(cluster, low, high)) == ([low], ["running", "running"])
    cluster.finish(high)
    cluster.run(1)
    assert cluster.frozen(low) == []
    cluster.finish(low)
    cluster.run(5)
    assert (task(cluster, low).state, task(cluster, low).attempt) == (State.SUCCEEDED, 1)


def test_freeze_timed_freezes_a_task_with_a_time_limit_and_extends_the_limit() -> None:
    cluster = FreezingCluster(freeze_timed=True)
    low = cluster.submit_low_tier(time_limit_s=60.0)
    high = cluster.submit("n1", spec("high"))
    cluster.run(100)
    assert (cluster.frozen(low, high), states(cluster, low, high)) == ([low], ["running", "running"])
    cluster.finish(high)
    cluster.run(1)
    assert cluster.container_actions[-1].suspended_s == pytest.approx(100, abs=3)


def test_frozen_task_shows_preempting_job_until_it_resumes() -> None:
    cluster = FreezingCluster()
    low = cluster.submit_low_tier()
    high = cluster.submit("n1", spec("high"))
    cluster.run(5)
    expected_text = f"frozen for job {high} by preemption since "
    assert task(cluster, low).reason.startswith(expected_text)
    assert task(cluster, low).condition.frozen
    assert expected_text in cluster.agent("n1").explain(low).summary
    assert expected_text in cluster.agent("n1").explain(low).placed[0].reason
    assert [job.frozen for job in cluster.agent("n1").jobs() if job.id == low] == [1]
    cluster.finish(high)
    cluster.run(2)
    assert msgspec.structs.replace(task(cluster, low).condition, freeze_totals=None) == Condition()
    assert "frozen for job" not in task(cluster, low).reason


def test_freeze_totals_survive_restart_and_task_exit() -> None:
    cluster = FreezingCluster()
    low = cluster.submit_low_tier()
    for lasted_s in (20, 40):
        high = cluster.submit("n1", spec("high"))
        cluster.run(5)
        cluster.run(lasted_s - 5)
        cluster.finish(high)
        cluster.run(2)
    expected_text = "suspended 2 times, for 6"
    assert expected_text in task(cluster, low).reason
    assert expected_text in cluster.agent("n1").explain(low).placed[0].reason
    third = cluster.submit("n1", spec("high"))
    cluster.run(5)
    assert task(cluster, low).freeze_totals.times == 2
    assert task(cluster, low).reason.startswith(f"frozen for job {third} by preemption since ")
    assert f"; previously {expected_text}" in task(cluster, low).reason
    cluster.host.crash()
    cluster.run(1)
    cluster.host.start()
    cluster.run(14)
    cluster.finish(third)
    cluster.run(2)
    cluster.finish(low)
    cluster.run(5)
    assert "suspended 3 times, for 8" in task(cluster, low).reason
    assert task(cluster, low).freeze_totals.times == 3
    assert task(cluster, low).freeze_totals.sum_s == pytest.approx(80, abs=6)


def test_freeze_totals_include_exit_while_frozen_and_are_empty_if_never_frozen() -> None:
    cluster = FreezingCluster()
    low = cluster.submit_low_tier()
    high = cluster.submit("n1", spec("high"))
    cluster.run(10)
    cluster.finish(low)
    cluster.run(5)
    assert (task(cluster, low).freeze_totals.times, round(task(cluster, low).freeze_totals.sum_s, -1)) == (1, 10)
    assert "suspended 1 time," in task(cluster, low).reason
    cluster.finish(high)
    cluster.run(5)
    assert task(cluster, high).freeze_totals == FreezeTotals()
    assert "suspended" not in task(cluster, high).reason


def test_frozen_task_releases_cpu_but_not_memory() -> None:
    cluster = FreezingCluster()
    cluster.submit_low_tier(request=Resources(1000, 600 * MIB))
    large = cluster.submit("n1", spec("high", request=Resources(1000, 600 * MIB)))
    cluster.run(5)
    assert states(cluster, large) == ["pending"]
    assert not cluster.container_actions, "freezing makes no memory, so nobody stands for nothing"
    small = cluster.submit("n1", spec("higher", request=Resources(1000, 300 * MIB)))
    cluster.run(5)
    assert states(cluster, small) == ["running"]


@pytest.mark.parametrize(
    "facts",
    [
        {"time_limit_s": 1e5},
        {"gang": Gang(nodes=1)},
        {"kind": JobKind.SERVICE},
        {"on_lost": OnLost.SINGLE},
        {"queueing": Queueing(exclusive=True)},
    ],
)
def test_ineligible_task_is_neither_frozen_nor_stopped(facts: dict[str, object]) -> None:
    cluster = FreezingCluster()
    low = cluster.submit_low_tier(**facts)
    high = cluster.submit("n1", spec("high"))
    cluster.run(20)
    assert (states(cluster, low, high), cluster.container_actions) == (["running", "pending"], [])


def test_node_without_freezer_preempts_nothing() -> None:
    cluster = FreezingCluster(labels=((LIMITS, "rlimits"),))
    low = cluster.submit_low_tier()
    high = cluster.submit("n1", spec("high"))
    cluster.run(20)
    assert (states(cluster, low, high), cluster.container_actions) == (["running", "pending"], [])


def test_task_frozen_by_owner_is_not_preempted() -> None:
    cluster = FreezingCluster()
    low = cluster.submit_low_tier()
    cluster.host.post(ContainerCondition(AllocationId(low, 0, 1), Condition(frozen=True)))
    high = cluster.submit("n1", spec("high"))
    cluster.run(20)
    assert (states(cluster, high), cluster.container_actions) == (["pending"], [])


def test_only_needed_tasks_are_frozen_youngest_first() -> None:
    cluster = FreezingCluster()
    half = Resources(400, 64 * MIB)
    low = [cluster.submit_low_tier(request=half), cluster.submit_low_tier(request=half)]
    high = cluster.submit("n1", spec("high", request=half))
    cluster.run(5)
    assert (cluster.frozen(*low, high), states(cluster, high)) == ([low[1]], ["running"])


def test_resumed_task_runs_for_minimum_time_before_next_freeze() -> None:
    cluster = FreezingCluster(run_min_s=30.0)
    low = cluster.submit_low_tier()
    cluster.run(30)
    first = cluster.submit("n1", spec("high"))
    cluster.run(5)
    cluster.finish(first)
    cluster.run(1)
    second = cluster.submit("n1", spec("high"))
    cluster.run(20)
    assert (cluster.frozen(low), states(cluster, second)) == ([], ["pending"])
    cluster.run(15)
    assert (cluster.frozen(low), states(cluster, second)) == ([low], ["running"])


# --- CPU of frozen tasks


def test_same_tier_cannot_take_cpu_of_frozen_task() -> None:
    """The frozen task reclaims CPU as it becomes free, and the node does not report that CPU as available."""
    cluster = FreezingCluster()
    low = cluster.submit_low_tier()
    high = [cluster.submit("n1", spec("high", request=Resources(cpu, 64 * MIB))) for cpu in (600, 300)]
    cluster.run(10)
    assert (cluster.frozen(low), states(cluster, *high)) == ([low], ["running", "running"])
    other = cluster.submit("n1", spec(request=Resources(100, 64 * MIB)))
    cluster.run(3)
    cluster.finish(high[0])
    cluster.run(10)
    assert (cluster.frozen(low), states(cluster, other)) == ([low], ["pending"])
    cluster.finish(high[1])
    cluster.run(5)
    assert (cluster.frozen(low), states(cluster, other)) == ([], ["pending"])


def test_expected_starts_exclude_cpu_reclaimed_by_frozen_tasks() -> None:
    cluster = FreezingCluster()
    low = cluster.submit_low_tier()
    high = cluster.submit("n1", spec("high", time_limit_s=100.0))
    cluster.run(5)
    assert cluster.frozen(low, high) == [low]
    behind = cluster.submit("n1", spec())
    cluster.run(5)
    leader = cluster.agent("n1")._parts.leader
    expected_start_s = leader.expected_starts_s()[behind]
    low_runs_s = cluster.agent("n1")._parts.config.estimate_s
    assert 90 + 0.99 * low_runs_s < expected_start_s - cluster.world.kernel.now < 100 + low_runs_s


def test_higher_tier_uses_reclaimed_cpu_without_freezing_more_tasks() -> None:
    cluster = FreezingCluster()
    low = cluster.submit_low_tier()
    first = cluster.submit("n1", spec("high", request=Resources(300, 64 * MIB)))
    cluster.run(5)
    second = cluster.submit("n1", spec("high", request=Resources(700, 64 * MIB)))
    cluster.run(5)
    assert (cluster.frozen(low), states(cluster, first, second)) == ([low], ["running", "running"])
    assert [type(action) for action in cluster.container_actions] == [FreezeContainer]


def test_frozen_task_of_higher_tier_resumes_first() -> None:
    cluster = FreezingCluster()
    low = cluster.submit_low_tier()
    middle = cluster.submit("n1", spec("high"))
    cluster.run(5)
    high = cluster.submit("n1", spec("higher"))
    cluster.run(5)
    assert cluster.frozen(low, middle, high) == [low, middle]
    cluster.finish(high)
    cluster.run(2)
    assert cluster.frozen(low, middle) == [low]
    cluster.finish(middle)
    cluster.run(2)
    assert cluster.frozen(low) == []


def test_task_resumes_if_preempting_job_is_cancelled_before_start() -> None:
    cluster = FreezingCluster()
    low = cluster.submit_low_tier()
    admission = cluster.agent("n1")._parts.executor.admission
    admission._refusal = lambda *_: ("no", 0, 0)  # type: ignore[method-assign]
    high = cluster.submit("n1", spec("high"))
    cluster.run(1)
    assert cluster.frozen(low) == [low]
    cluster.host.request(CancelJob(high, 0.0), lambda _: None)
    cluster.run(SchedulerConfig().hold_ttl_s)
    assert cluster.frozen(low) == []


def test_task_resumes_as_soon_as_capacity_hold_of_higher_tier_expires() -> None:
    cluster = FreezingCluster()
    low = cluster.submit_low_tier()
    high = cluster.submit("n1", spec("high"))
    cluster.run(5)
    now = cluster.host.clock()
    hold = HoldCapacity(99, 1, "nobody", 7, 0, (-10.0, 0.0, 0.0, 7.0), 0.0, WHOLE)
    cluster.agent("n1")._parts.executor.holds.on_hold_capacity(now, hold)
    cluster.finish(high)
    ttl_s = SchedulerConfig().hold_ttl_s
    cluster.run(ttl_s - 0.1)
    assert cluster.frozen(low) == [low]
    cluster.run(0.2)
    assert cluster.frozen(low) == []


def test_capacity_hold_of_same_tier_does_not_block_resume() -> None:
    cluster = FreezingCluster()
    low = cluster.submit_low_tier()
    high = cluster.submit("n1", spec("high"))
    cluster.run(5)
    waiting = cluster.submit("n1", spec(priority=1000))
    cluster.run(5)
    assert waiting in cluster.agent("n1")._parts.executor.holds._holds
    cluster.finish(high)
    cluster.run(1)
    assert (cluster.frozen(low), states(cluster, waiting)) == ([], ["pending"])


# --- Failures and edge cases


def test_failed_freeze_is_not_retried_and_preemption_is_declined() -> None:
    cluster = FreezingCluster()
    low = cluster.submit_low_tier()
    cluster.host.runtime._freeze = lambda life, action, fails: cluster.host.deliver(  # type: ignore[method-assign]
        life, ContainerFrozen(action.id, "it does not stop")
    )
    high = cluster.submit("n1", spec("high"))
    cluster.run(30)
    assert states(cluster, low, high) == ["running", "pending"]
    assert task(cluster, low).freeze_totals == FreezeTotals()
    assert [type(action) for action in cluster.container_actions] == [FreezeContainer]
    assert cluster.agent("n1").frozen() == {}
    assert _record(cluster, low).frozen_for is None
    assert cluster.agent("n1").explain(high).making_room == 0


def _record(cluster: FreezingCluster, job: int) -> AllocationRecord:
    return msgspec.msgpack.decode(cluster.host.disk[ALLOCATIONS][f"{job}.0.1"], type=AllocationRecord)


def test_restarted_agent_refreezes_task_before_admitting_others() -> None:
    cluster = FreezingCluster()
    low = cluster.submit_low_tier()
    high = cluster.submit("n1", spec("high"))
    cluster.run(5)
    assert _record(cluster, low).frozen_for is not None
    cluster.host.crash()
    cluster.run(1)
    cluster.host.start()
    cluster.run(10)
    assert (cluster.frozen(low), states(cluster, low, high)) == ([low], ["running", "running"])
    again = [action for action in cluster.container_actions if isinstance(action, FreezeContainer)]
    assert [action.recovering for action in again] == [False, True]
    assert task(cluster, low).reason.startswith(f"frozen for job {high} by preemption")
    cluster.finish(high)
    cluster.run(2)
    assert cluster.frozen(low) == []
    assert _record(cluster, low).frozen_for is None


def test_cancelled_frozen_task_gets_no_grace_period() -> None:
    cluster = FreezingCluster()
    low = cluster.submit_low_tier(stop_grace_s=60.0)
    high = cluster.submit("n1", spec("high"))
    cluster.run(5)
    cluster.host.request(CancelJob(low, 0.0), lambda _: None)
    cluster.run(1)
    assert states(cluster, low, high) == ["cancelled", "running"]
    (stop,) = [action for action in cluster.container_actions if isinstance(action, StopContainer)]
    assert stop.grace_s == 0


def test_checker_detects_grace_period_for_cancelled_frozen_task(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PreemptionFreezer, "grace_s", lambda _, held, _min_s=0.0: held.allocation.spec.stop_grace_s)
    cluster = FreezingCluster()
    low = cluster.submit_low_tier()
    cluster.submit("n1", spec("high"))
    cluster.run(5)
    cluster.host.request(CancelJob(low, 0.0), lambda _: None)
    cluster.world.run_until(cluster.world.kernel.now + 0.5)
    assert [violation.guarantee for violation in cluster.world.checks.violations] == [
        "nodes never exceed their capacity"
    ]


def test_limits_of_frozen_task_cannot_be_updated() -> None:
    cluster = FreezingCluster()
    low = cluster.submit_low_tier()
    cluster.submit("n1", spec("high"))
    cluster.run(5)
    changed = spec(request=Resources(500, 64 * MIB))
    cluster.host.request(UpdateJob(low, changed), lambda _: None)
    cluster.run(5)
    assert cluster.agent("n1").update_status(low).refusals == (f"task 0 on n1: {FROZEN_NOW}",)


def test_task_stays_frozen_after_policy_change_until_cpu_is_free() -> None:
    cluster = FreezingCluster()
    low = cluster.submit_low_tier()
    high = cluster.submit("n1", spec("high"))
    cluster.run(5)
    set_setting(cluster, "preemption/default", Preemption())
    cluster.run(5)
    assert cluster.frozen(low) == [low]
    cluster.finish(high)
    cluster.run(2)
    assert cluster.frozen(low) == []


@pytest.mark.slow
def test_simulations_with_freezing_keep_invariants() -> None:
    frozen = 0
    for seed in range(8):
        on = FaultKinds(
            preemption=True,
            freezing=True,
            wide_load=True,
            agent_crashes=seed % 2 == 1,
            failing_starts=seed % 4 == 1,
            cancels=seed % 3 == 1,
            loss=seed % 4 == 0,
            arrays=seed % 3 == 0,
            partitions=seed % 4 == 2,
        )
        world = replace(draw_plan(seed, nodes=2, jobs=20, features=on), run_mean_s=4.0)
        result = run_world(seed, plan=world)
        assert result.passed, format_world(result)
        frozen += result.figures["frozen"]
    assert frozen > 10


def test_array_tasks_resume_gradually_as_cpu_becomes_free() -> None:
    cluster = FreezingCluster()
    low = cluster.submit_low_tier(request=Resources(250, 64 * MIB), array=ArrayRange(0, 3))
    high = [cluster.submit("n1", spec("high", request=Resources(500, 64 * MIB))) for _ in range(2)]
    cluster.run(20)  # The second preemption is repeated if it counted the capacity that the first one had freed.
    assert states(cluster, *high) == ["running", "running"]
    assert len(cluster.agent("n1").frozen()) == 4
    assert "4 of them cannot run now" in cluster.agent("n1").explain(low).summary
    cluster.finish(high[0])
    cluster.run(2)
    assert len(cluster.agent("n1").frozen()) == 2


def test_hold_on_the_spare_cpu_of_a_frozen_task_is_stable(monkeypatch) -> None:
    cluster = FreezingCluster()
    low = cluster.submit_low_tier()
    first = cluster.submit("n1", spec("high", request=Resources(700, 64 * MIB)))
    cluster.run(5)
    send = HoldSender._send
    amounts = []

    def record(sender, node, sent, amount):
        assert amount.cpu_milli, "the leader withdrew the hold of a waiting job"
        amounts.append(amount)
        send(sender, node, sent, amount)

    monkeypatch.setattr(HoldSender, "_send", record)
    second = cluster.submit("n1", spec("high"))
    cluster.run(5)
    assert set(amounts) == {WHOLE}
    monkeypatch.undo()
    cluster.finish(first)
    cluster.run(5)
    assert cluster.frozen(low) == [low]
    assert states(cluster, second) == ["running"]
