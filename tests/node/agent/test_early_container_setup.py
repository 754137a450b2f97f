"""A container is set up while its allocation is written down, and runs only then; in virtual time."""

from __future__ import annotations

import pytest
import trio

from node.base.config.sections import RuntimeSection as RuntimeSettings
from node.containers.allocations.runner import AllocationRunner
from node.driver.driver import SchedulerDriver
from node.ledger.protocol import LedgerFull
from scheduler import Scheduler, SchedulerConfig
from scheduler.model.actions import Action, Outcome, Put, StartContainer, StopContainer
from scheduler.model.task import Allocation
from tests.node.conftest import MINE, Disk
from tests.node.ledger.memory_ledger import MemoryLedger

SET_UP, RUN = ("prepare", str(MINE)), ("start", str(MINE))


def order(disk: Disk, nursery: trio.Nursery, ledger: MemoryLedger, allocation: Allocation, *then: Action) -> None:
    """Have an agent write an allocation down and start its container, as its machine would."""
    hands: AllocationRunner = disk.agent(nursery, settings=RuntimeSettings(start_timeout_s=5.0))

    def perform(action: Action) -> None:
        if isinstance(action, StartContainer):
            hands.start(action.allocation)
        elif isinstance(action, StopContainer):
            hands.stop(action.id, action.grace_s, action.why)

    driver = SchedulerDriver(Scheduler(SchedulerConfig(), "n1", 1, 1, 0), ledger)
    nursery.start_soon(driver.run, perform, lambda _: None, hands.expect)
    driver.enqueue(Outcome([Put("allocations", str(allocation.id), b"")], [StartContainer(allocation), *then]))


async def test_a_container_is_set_up_while_its_allocation_is_written_and_runs_only_then(
    disk: Disk, autojump_clock: trio.abc.Clock
) -> None:
    async with trio.open_nursery() as nursery:
        order(disk, nursery, MemoryLedger(commit_delay_s=60), disk.allocation("exit", "0"))
        await trio.sleep(59)
        assert disk.containers.log == [SET_UP]
        await trio.sleep(10)
        assert disk.containers.log == [SET_UP, RUN]
        assert disk.ended().result.success
        nursery.cancel_scope.cancel()


async def test_a_set_up_that_fails_is_told_once_and_only_when_its_allocation_is_written(
    disk: Disk, autojump_clock: trio.abc.Clock
) -> None:
    disk.digest = "sha256:" + "0" * 64
    async with trio.open_nursery() as nursery:
        order(disk, nursery, MemoryLedger(commit_delay_s=60), disk.allocation("exit", "0"))
        await trio.sleep(59)
        assert disk.events == []
        await trio.sleep(60)
        assert "no node that answers has it" in (disk.ended().result.error or "")
        nursery.cancel_scope.cancel()


async def test_what_is_stopped_as_soon_as_it_is_written_down_never_runs(
    disk: Disk, autojump_clock: trio.abc.Clock
) -> None:
    async with trio.open_nursery() as nursery:
        stop = StopContainer(MINE, 1.0, "cancelled")
        order(disk, nursery, MemoryLedger(commit_delay_s=1), disk.allocation("exit", "0"), stop)
        await trio.sleep(10)
        assert disk.ended().result.error == "stopped before it was started"
        assert disk.containers.log == [SET_UP]
        nursery.cancel_scope.cancel()


async def test_what_was_set_up_for_an_allocation_that_could_not_be_written_is_removed_by_the_next_agent(
    disk: Disk, autojump_clock: trio.abc.Clock
) -> None:
    ledger = MemoryLedger(commit_delay_s=1)
    ledger.fail_with(LedgerFull("no space left"))
    with pytest.RaisesGroup(LedgerFull, flatten_subgroups=True):
        async with trio.open_nursery() as first:
            order(disk, first, ledger, disk.allocation("exit", "0"))
    assert disk.containers.log == [SET_UP]
    assert disk.addresses == 1
    async with trio.open_nursery() as second:
        hands = disk.agent(second)
        assert await hands.find() == []
        await hands.recover([])
    assert disk.containers.log == [SET_UP, ("remove", str(MINE))]
    assert disk.addresses == 0
    assert disk.events == []
