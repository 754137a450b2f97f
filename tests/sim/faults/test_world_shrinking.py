"""A world that violates a guarantee is shrunk to a few steps that still violate it."""

from dataclasses import replace
from typing import Any

import pytest
from click.testing import CliRunner

from fofoca_cli.sim.worlds import world
from scheduler.executor import admission
from scheduler.home import intake
from sim.faults.drawn_plan import draw_plan
from sim.faults.plan import FaultKinds
from sim.faults.shrink import format_shrunk, shrink
from sim.faults.world import WorldResult, run_world

FAULTS = FaultKinds(agent_crashes=True, host_crashes=True, loss=True, arrays=True, cancels=True, requeues=True)


def noop(*_: Any, **__: Any) -> None:
    """A no-op that replaces a function in order to sabotage it."""


def first_violating_world(guarantee: str) -> WorldResult:
    for seed in range(25):
        plan = draw_plan(seed, nodes=3, homes=2, jobs=10, features=FAULTS)
        result = run_world(seed, plan=replace(plan, run_mean_s=8.0, recovery_max_s=60.0))
        if result.violations and result.violations[0].guarantee == guarantee:
            return result
    raise AssertionError(f"no seed broke '{guarantee}'")


def test_skipped_capacity_check_shrinks_to_few_steps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(admission, "shortage", noop)
    broken = first_violating_world("nodes never exceed their capacity")
    shrunk = shrink(broken)
    assert shrunk.steps <= 6 < shrunk.steps_before, format_shrunk(shrunk)
    assert any(violation.guarantee == shrunk.guarantee for violation in shrunk.result.violations)


@pytest.mark.slow
def test_unpersisted_job_shrinks_to_few_steps_deterministically(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(intake, "put_job", lambda _fx, _record: 0)
    broken = first_violating_world("acknowledged changes are durable")
    shrunk = shrink(broken)
    text = format_shrunk(shrunk)
    assert shrunk.steps <= 5, text
    assert "submit job" in text
    assert "acknowledged changes are durable: " in text.splitlines()[-1]
    assert len(text.splitlines()) < 200
    assert format_shrunk(shrink(broken)) == text


@pytest.mark.slow
def test_shrinking_respects_run_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(intake, "put_job", lambda _fx, _record: 0)
    assert shrink(first_violating_world("acknowledged changes are durable"), runs_max=3).runs == 3


def test_simulation_without_violations_cannot_be_shrunk() -> None:
    with pytest.raises(ValueError, match="seed 1: it violated no guarantee"):
        shrink(run_world(1, nodes=2, jobs=2))


def test_more_homes_than_nodes_is_rejected() -> None:
    result = CliRunner().invoke(world, ["--nodes", "3", "--homes", "9"])
    assert str(result.exception) == "--homes: 9 is not valid. The value must not exceed --nodes (3)."


@pytest.mark.slow
def test_command_prints_shrunk_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(intake, "put_job", lambda _fx, _record: 0)
    result = CliRunner().invoke(world, ["--nodes", "3", "--jobs", "5", "--seed", "0", "--shrink"])
    assert result.exit_code == 1
    assert "steps still break 'acknowledged changes are durable'" in result.output
