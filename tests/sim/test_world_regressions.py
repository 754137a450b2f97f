"""Stored fault plans that once violated a guarantee: they pass now, and still fail if the fix is removed."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from scheduler.home.home import Home
from scheduler.model.timeline import first_sequence
from scheduler.queue import leader
from scheduler.queue.quotas import QuotaTracker
from sim.faults import ledgers
from sim.faults.world import format_world, run_world
from tests.sim import stored_plans

pytestmark = pytest.mark.slow

SETTLE_S = 150.0
"""The time that a shrunk plan gets to settle. A world with a stuck job uses all of it."""


def omit_boot_from_epochs(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(leader, "EPOCH_RADIX", leader.NODE_NUMBER_RADIX)


def continue_ids_without_a_gap(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ledgers, "first_sequence", lambda unix_s, number, last, _: first_sequence(unix_s, number, last, 0.0))


def skip_repair_of_gangs(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Home, "_repair_gang", lambda *_: None)


def trust_old_quota_usage(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(QuotaTracker, "on_up", lambda *_: None)
    patch.setattr(QuotaTracker, "on_forgotten", lambda *_: None)


BUGS: dict[str, tuple[Callable[[pytest.MonkeyPatch], None], str]] = {
    "epoch-reused-20110": (omit_boot_from_epochs, "epochs are never reused"),
    "epoch-reused-30195": (omit_boot_from_epochs, "epochs are never reused"),
    "epoch-reused-30550": (omit_boot_from_epochs, "epochs are never reused"),
    "job-id-reused-20544": (continue_ids_without_a_gap, "job IDs are never reused"),
    "gang-stuck-20115": (skip_repair_of_gangs, "every runnable job finishes"),
    "licence-leaked-30377": (trust_old_quota_usage, "every runnable job finishes"),
}
"""For each plan, a function that restores the bug, and the guarantee that the bug violates."""


@pytest.mark.parametrize("name", stored_plans.names())
def test_stored_regression_scenario_violates_no_guarantee(name: str) -> None:
    plan = stored_plans.load(name)
    result = run_world(plan.seed, plan=plan)
    assert result.passed, format_world(result)


@pytest.mark.parametrize("name", BUGS)
def test_stored_regression_scenario_fails_when_its_bug_is_restored(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A change to timing or messages can move a plan off its bug. Then try other values of the plan's `seed`."""
    restore_bug, guarantee = BUGS[name]
    plan = replace(stored_plans.load(name), recovery_max_s=SETTLE_S)
    assert run_world(plan.seed, plan=plan).passed
    restore_bug(monkeypatch)
    assert guarantee in {violation.guarantee for violation in run_world(plan.seed, plan=plan).violations}
