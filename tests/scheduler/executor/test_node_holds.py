"""Tests for a node's capacity holds for pending jobs, which can move between nodes a hundred times per second."""

import pytest

from scheduler.executor.holds import NodeHolds
from scheduler.model.config import SchedulerConfig
from scheduler.model.messages import HoldCapacity
from scheduler.model.resources import NOTHING, WHOLE, Resources

ONE = Resources(1000, 1 << 20)
CONFIG = SchedulerConfig()


def hold(sequence: int, job: int, amount: Resources = ONE) -> HoldCapacity:
    return HoldCapacity(1, sequence, "n2", job, 0, (0.0, float(job)), 0.0, amount)


def test_released_capacity_holds_leave_tombstones_until_ttl() -> None:
    holds = NodeHolds(CONFIG)
    for job in range(1, 2001):
        holds.on_hold_capacity(0.0, hold(2 * job, job))
        holds.on_hold_capacity(0.0, hold(2 * job + 1, job, NOTHING))
    assert not holds._holds
    holds.on_hold_capacity(1.0, hold(20, 10))
    assert holds.jobs(1.0) == [], "a late older message holds nothing"
    holds.on_hold_capacity(CONFIG.hold_ttl_s + 1.0, hold(5000, 3000))
    assert (len(holds._tombstones), holds.jobs(CONFIG.hold_ttl_s + 1.0)) == (0, [3000])


def test_newer_capacity_hold_replaces_released_one() -> None:
    holds = NodeHolds(CONFIG)
    holds.on_hold_capacity(0.0, hold(1, 7, NOTHING))
    holds.on_hold_capacity(0.0, hold(2, 7))
    assert holds.jobs(0.0) == [7]
    holds.on_started(7, 1)
    assert holds.jobs(0.0) == []


@pytest.mark.parametrize(
    ("held", "need", "is_blocked"), [(ONE, ONE, False), (ONE + WHOLE, ONE, True), (ONE, ONE + WHOLE, True)]
)
def test_exclusive_job_shares_no_held_node(held, need, is_blocked) -> None:
    holds = NodeHolds(CONFIG)
    holds.on_hold_capacity(0.0, hold(1, 1, held))
    blocking = holds.blocking_hold(0.0, "n3", 2, (), (0, 0), 60.0, need, ONE * 8 + WHOLE)
    assert (blocking is not None) == is_blocked
