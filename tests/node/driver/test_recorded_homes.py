"""Tests for the read-only view of an unreachable home node's ledger."""

import pytest

from node.driver.recorded_homes import _restore
from scheduler import Scheduler
from scheduler.model.config import SchedulerConfig
from scheduler.model.job import OnLost, State
from tests.scheduler.home.own_task import home_with_own_task


@pytest.mark.parametrize("on_lost", OnLost)
def test_task_on_the_unreachable_home_itself_is_not_shown_as_pending(on_lost: OnLost) -> None:
    home, job = home_with_own_task(on_lost)
    machine = Scheduler(SchedulerConfig(), "n9", 9, 1, 0)
    _restore(machine, home.disk, 0.0)
    assert machine.job_state(job) is State.RUNNING
