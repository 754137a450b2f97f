"""Write leases exclude a second writer while messages are lost, duplicated and delayed, and membership is wrong."""

from dataclasses import replace

import pytest
from msgspec import structs

from scheduler.home.write_leases import WriteLeases
from scheduler.model.job import OnLost
from scheduler.model.spec.files import Files, Volume
from sim.faults.drawn_plan import draw_plan
from sim.faults.plan import FaultKinds
from sim.faults.world import WorldResult, format_world, run_world

pytestmark = pytest.mark.slow

FILES = Files(volumes=(Volume("shared", "/data"),))
FAULTS = FaultKinds(
    loss=True, duplicates=True, delays=True, partitions=True, one_way_cuts=True, false_alarms=True, agent_crashes=True,
    host_crashes=True, leaves=True, slow_nodes=True, clock_skew=True, gangs=True, arrays=True, services=True,
    cancels=True, requeues=True, drains=True,
)  # fmt: skip


def world_of_writers(seed: int) -> WorldResult:
    plan = draw_plan(seed, nodes=2 + seed % 4, jobs=8, features=FAULTS)
    requests = tuple(
        replace(request, spec=request.spec and structs.replace(request.spec, files=FILES, on_lost=OnLost.AUTO))
        for request in plan.requests
    )
    labels = tuple((*labels, ("volumes-writable", "shared")) for labels in plan.labels)
    return run_world(seed, plan=replace(plan, requests=requests, labels=labels, run_mean_s=15.0))


@pytest.mark.parametrize("seed", range(12))
def test_tasks_have_one_writer_and_finish(seed: int) -> None:
    result = world_of_writers(seed)
    assert result.passed, format_world(result)


def test_detects_home_that_does_not_revoke_the_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WriteLeases, "may_write", lambda *_, **__: False)
    violations = (violation for seed in range(12) for violation in world_of_writers(seed).violations)
    assert any(violation.guarantee == "a task has one writer" for violation in violations)
