"""Tests that container setup overlaps the commit of its allocation, and that the container starts only after the
commit.
"""

import pytest
import trio

from node.config.sections import RuntimeSection as RuntimeSettings
from node.containers.allocations.runner import AllocationRunner
from node.driver.driver import SchedulerDriver
from node.ledger.protocol import LedgerFull
from scheduler import Scheduler, SchedulerConfig
from scheduler.model.actions import Action, Outcome, Put, StartContainer, StopContainer
from scheduler.model.task import Allocation
from tests.node.conftest import ALLOCATION_ID, Disk
from tests.node.ledger.memory_ledger import MemoryLedger

SET_UP = ("prepare", str(ALLOCATION_ID))
RUN = ("start", str(ALLOCATION_ID))


def commit_and_start(
    disk: Disk, nursery: trio.Nursery, ledger: MemoryLedger, allocation: Allocation, *then: Action
) -> None:
    """Make a new agent commit an allocation and start its container, as its scheduler would."""
    runner: AllocationRunner = disk.create_runner(nursery, settings=RuntimeSettings(start_timeout_s=5.0))

    def perform(action: Action) -> None:
        if isinstance(action, StartContainer):
            runner.start(action.allocation)
        elif isinstance(action, StopContainer):
            runner.stop(action.id, action.grace_s, action.reason)

    driver = SchedulerDriver(Scheduler(SchedulerConfig(), "n1", 1, 1, 0), ledger)
    nursery.start_soon(driver.run, perform, lambda _: None, runner.prepare_early)
    driver.enqueue(Outcome([Put("allocations", str(allocation.id), b"")], [StartContainer(allocation), *then]))


async def test_container_is_set_up_during_commit_and_starts_after_it(
    disk: Disk, autojump_clock: trio.abc.Clock
) -> None:
    async with trio.open_nursery() as nursery:
        commit_and_start(disk, nursery, MemoryLedger(commit_delay_s=60), disk.allocation("exit", "0"))
        await trio.sleep(59)
        assert disk.containers.log == [SET_UP]
        await trio.sleep(10)
        assert disk.containers.log == [SET_UP, RUN]
        assert disk.ended().result.success
        nursery.cancel_scope.cancel()


async def test_setup_failure_is_reported_once_after_commit(disk: Disk, autojump_clock: trio.abc.Clock) -> None:
    disk.digest = "sha256:" + "0" * 64
    async with trio.open_nursery() as nursery:
        commit_and_start(disk, nursery, MemoryLedger(commit_delay_s=60), disk.allocation("exit", "0"))
        await trio.sleep(59)
        assert disk.events == []
        await trio.sleep(60)
        assert "not available on any reachable node" in (disk.ended().result.error or "")
        nursery.cancel_scope.cancel()


async def test_container_stopped_immediately_after_commit_never_runs(
    disk: Disk, autojump_clock: trio.abc.Clock
) -> None:
    async with trio.open_nursery() as nursery:
        stop = StopContainer(ALLOCATION_ID, 1.0, "cancelled")
        commit_and_start(disk, nursery, MemoryLedger(commit_delay_s=1), disk.allocation("exit", "0"), stop)
        await trio.sleep(10)
        assert disk.ended().result.error == "stopped before it started"
        assert disk.containers.log == [SET_UP]
        nursery.cancel_scope.cancel()


async def test_container_of_uncommitted_allocation_is_removed_after_restart(
    disk: Disk, autojump_clock: trio.abc.Clock
) -> None:
    ledger = MemoryLedger(commit_delay_s=1)
    ledger.fail_with(LedgerFull("no space left"))
    with pytest.RaisesGroup(LedgerFull, flatten_subgroups=True):
        async with trio.open_nursery() as first:
            commit_and_start(disk, first, ledger, disk.allocation("exit", "0"))
    assert disk.containers.log == [SET_UP]
    assert disk.addresses == 1
    async with trio.open_nursery() as second:
        runner = disk.create_runner(second)
        assert await runner.find_allocations() == []
        await runner.recover([])
    assert disk.containers.log == [SET_UP, ("remove", str(ALLOCATION_ID))]
    assert disk.addresses == 0
    assert disk.events == []
