"""Only the actions that protect a node overtake a stalled commit."""

import pytest

from scheduler.core.commit_order import CommitOrder
from scheduler.model.actions import FreezeContainer, Outcome
from scheduler.model.condition import NODE_PRESSURE
from scheduler.model.task import AllocationId


@pytest.mark.parametrize(("beneficiary", "overtakes"), [(NODE_PRESSURE, True), (2001, False)])
def test_freeze_for_another_job_waits_for_its_commit(beneficiary, overtakes):
    freeze = FreezeContainer(AllocationId(1001, 0, 1), beneficiary)
    urgent, deferred = CommitOrder().split(Outcome(actions=[freeze]), 0.0)
    assert (freeze in urgent.actions, freeze in deferred.actions) == (overtakes, not overtakes)
