"""Tests that a home that another node can take over grants leases only while it is certain to be the home."""

import pytest

from scheduler import Scheduler, SchedulerConfig
from scheduler.core.effects import Effects
from scheduler.home.leases import LeaseGranter
from scheduler.model.events import HomeHeldUntil
from scheduler.model.messages import LeaseRequest
from scheduler.model.task import AllocationId
from tests.scheduler.parts import make_shared

SINGLE = AllocationId(1001, 0, 1)


def is_granted(leases: LeaseGranter, now: float) -> bool:
    fx = Effects(now)
    leases.on_lease_request(fx, "n2", LeaseRequest((SINGLE,), 1, now), lambda id_: True)
    return bool(fx.outcome().actions)


@pytest.mark.parametrize(("now", "grants"), [(99.9, True), (100.0, False), (1e6, False)])
def test_no_lease_is_granted_once_failover_is_possible(now: float, grants: bool) -> None:
    leases = LeaseGranter(make_shared(SchedulerConfig()))
    assert is_granted(leases, now)
    leases.home_until_s = 100.0
    assert is_granted(leases, now) is grants
    leases.home_until_s = 2e6
    assert is_granted(leases, now)


def test_ledger_lock_expiry_sets_lease_deadline() -> None:
    machine = Scheduler(SchedulerConfig(), "n1", 1, 1, 0)
    machine.restore(0.0, 0.0, {})
    machine.handle(1.0, HomeHeldUntil(21.0))
    assert machine._parts.home.leases.home_until_s == 21.0
