"""Two attempts of a long-running `single` job never run at once, even when the job is partitioned from its home
node.
"""

from dataclasses import replace

import pytest

from scheduler.core.effects import Effects
from scheduler.executor.leases import LeaseHolder
from scheduler.home.restart_policy import RestartPolicy
from scheduler.model.actions import StartContainer
from scheduler.model.config import SchedulerConfig
from scheduler.model.job import JobSpec, OnLost
from scheduler.model.messages import LeaseGrant
from scheduler.model.resources import Resources
from scheduler.model.task import Allocation, AllocationId
from sim.faults.drawn_plan import draw_plan
from sim.faults.plan import FaultKinds, Plan
from sim.faults.world import World, format_world, run_world
from tests.scheduler.parts import make_shared

FAULTS = FaultKinds(
    loss=True, delays=True, partitions=True, one_way_cuts=True, agent_crashes=True, host_crashes=True, singles=True,
    clock_skew=True, cancels=True, requeues=True,
)  # fmt: skip


def plan(seed: int, features: FaultKinds = FAULTS) -> Plan:
    drawn = draw_plan(seed, nodes=4, homes=2, jobs=10, features=features)
    config = replace(drawn.config, lease_s=12.0, lost_grace_s=1.0)
    return replace(drawn, config=config, run_mean_s=15.0, fault_phase_s=60.0)


@pytest.mark.parametrize("batch", range(4))
@pytest.mark.slow
def test_no_two_attempts_of_at_most_once_job_run_concurrently(batch: int) -> None:
    for seed in range(batch * 10, batch * 10 + 10):
        result = run_world(seed, plan=plan(seed))
        assert result.passed, format_world(result)


def violated_guarantees(seeds: range) -> set[str]:
    return {violation.guarantee for seed in seeds for violation in run_world(seed, plan=plan(seed)).violations}


@pytest.mark.slow
def test_attempts_overlap_if_home_does_not_wait_for_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RestartPolicy, "may_still_run", lambda *_: False)
    assert "a single job never runs twice" in violated_guarantees(range(12))


@pytest.mark.slow
def test_at_most_once_jobs_move_from_nodes_that_stay_unreachable() -> None:
    """This shows that the worlds above really do lose tasks."""
    moved = 0
    for seed in range(10):
        world = World(plan(seed))
        world.run()
        moved += sum(id_.attempt > 1 for id_ in world.checks.started)
    assert moved > 10


def test_lease_is_measured_from_request_not_response() -> None:
    spec = JobSpec("x", ("true",), Resources(1, 1 << 20), on_lost=OnLost.SINGLE)
    allocation = Allocation(AllocationId(1001, 0, 1), "n1", "ana", spec)
    holder = LeaseHolder(make_shared(SchedulerConfig()))
    holder.acquire(Effects(100.0), allocation)

    def started(now: float, lease: LeaseGrant) -> list[object]:
        fx = Effects(now)
        holder.on_lease_grant(fx, "n1", lease)
        return list(fx.outcome().actions)

    assert started(171.0, LeaseGrant((allocation.id,), 7, 100.0, 60.0)) == []
    assert started(120.0, LeaseGrant((allocation.id,), 6, 119.0, 60.0)) == [], "of another boot, so of another clock"
    assert started(120.0, LeaseGrant((allocation.id,), 7, 100.0, 60.0)) == [StartContainer(allocation, 160.0)]
    assert started(130.0, LeaseGrant((allocation.id,), 7, 90.0, 60.0)) == [], "older than the one it has"
