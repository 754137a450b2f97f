"""Tests for freezing containers, by their owner or by preemption.

Neither may thaw a container that the other froze, and every command gets a response.
"""

import pytest
import trio

from node.base.errors import CallerError, NotFound
from node.containers.allocations.freezer import Freezer
from node.containers.runtime.errors import FreezeError, UnknownContainerError
from scheduler.model.actions import FreezeContainer, ThawContainer
from scheduler.model.events import ContainerFrozen, ContainerThawed, Event
from scheduler.model.task import AllocationId

ALLOCATION_ID = AllocationId(7001, 0, 1)


class Containers:
    """A fake runtime that implements only freezing and thawing. Each operation takes one second."""

    def __init__(self) -> None:
        self.frozen = False
        self.freezer = self
        self.known = True
        self.fails = 0
        self.log: list[str] = []

    def is_frozen(self, name: str) -> bool:
        return self.frozen

    async def freeze(self, name: str) -> None:
        await self._transition("freeze", name, True)

    async def thaw(self, name: str) -> None:
        await self._transition("thaw", name, False)

    async def _transition(self, operation: str, name: str, frozen: bool) -> None:
        self.log.append(f"{operation} begins")
        await trio.sleep(1)
        self.log.append(f"{operation} ends")
        if not self.known:
            raise UnknownContainerError(name)
        if self.fails:
            self.fails -= 1
            raise FreezeError(name, "it does not stop")
        self.frozen = frozen


async def apply_time_limit(_id) -> str:
    await trio.lowlevel.checkpoint()
    return ""


class Bench:
    def __init__(self, nursery: trio.Nursery) -> None:
        self.containers = Containers()
        self.events: list[Event] = []
        self.live = {ALLOCATION_ID}
        self.frozen_updates: list[bool] = []
        self.freezer = Freezer(
            self.containers,  # type: ignore[arg-type]
            self.events.append,
            self.live.__contains__,
            lambda _, frozen: self.frozen_updates.append(frozen),
            nursery,
            apply_time_limit,
        )


@pytest.fixture
def bench(nursery: trio.Nursery) -> Bench:
    return Bench(nursery)


async def test_preemption_freeze_and_thaw_are_reported_on_completion(
    bench: Bench, autojump_clock: trio.testing.MockClock
) -> None:
    bench.freezer.perform(FreezeContainer(ALLOCATION_ID, 9))
    await trio.sleep(0.5)
    assert bench.events == []
    await trio.sleep(1)
    bench.freezer.perform(ThawContainer(ALLOCATION_ID))
    await trio.sleep(2)
    assert bench.events == [ContainerFrozen(ALLOCATION_ID), ContainerThawed(ALLOCATION_ID)]
    assert bench.frozen_updates == [True, False]


async def test_owner_cannot_thaw_or_freeze_container_frozen_by_preemption(
    bench: Bench, autojump_clock: trio.testing.MockClock
) -> None:
    bench.freezer.perform(FreezeContainer(ALLOCATION_ID, 9))
    await trio.sleep(0.5)
    for frozen in (False, True):
        with pytest.raises(CallerError, match="frozen because job 9 preempted it"):
            await bench.freezer.set_frozen(str(ALLOCATION_ID), frozen)
    bench.freezer.perform(ThawContainer(ALLOCATION_ID))
    await trio.sleep(2)
    await bench.freezer.set_frozen(str(ALLOCATION_ID), True)
    assert bench.containers.frozen


async def test_owner_cannot_thaw_preempted_container_after_agent_restart(
    bench: Bench, autojump_clock: trio.testing.MockClock
) -> None:
    bench.containers.frozen = True
    bench.freezer.recover({ALLOCATION_ID: 9}, {})
    with pytest.raises(CallerError, match="job 9"):
        await bench.freezer.set_frozen(str(ALLOCATION_ID), False)
    bench.freezer.perform(FreezeContainer(ALLOCATION_ID, 9, recovering=True))
    await trio.sleep(2)
    assert bench.events == [ContainerFrozen(ALLOCATION_ID)]


async def test_preemption_does_not_take_over_container_frozen_by_owner(
    bench: Bench, autojump_clock: trio.testing.MockClock
) -> None:
    async with trio.open_nursery() as both:
        both.start_soon(bench.freezer.set_frozen, str(ALLOCATION_ID), True)
        await trio.sleep(0.5)
        bench.freezer.perform(FreezeContainer(ALLOCATION_ID, 9))
    await trio.sleep(2)
    assert bench.events == [ContainerFrozen(ALLOCATION_ID, "its owner froze it")]
    assert bench.containers.log == ["freeze begins", "freeze ends"]
    await bench.freezer.set_frozen(str(ALLOCATION_ID), False)
    assert not bench.containers.frozen


async def test_failed_freeze_is_reported_and_returns_control_to_owner(
    bench: Bench, autojump_clock: trio.testing.MockClock
) -> None:
    bench.containers.fails = 1
    bench.freezer.perform(FreezeContainer(ALLOCATION_ID, 9))
    await trio.sleep(2)
    assert bench.events == [ContainerFrozen(ALLOCATION_ID, f"container {ALLOCATION_ID}: it does not stop")]
    await bench.freezer.set_frozen(str(ALLOCATION_ID), True)


async def test_thaw_is_retried_until_success_or_container_is_gone(
    bench: Bench, autojump_clock: trio.testing.MockClock
) -> None:
    bench.freezer.recover({ALLOCATION_ID: 9}, {})
    bench.containers.fails = 3
    bench.freezer.perform(ThawContainer(ALLOCATION_ID))
    await trio.sleep(20)
    assert bench.events == [ContainerThawed(ALLOCATION_ID)]
    bench.containers.known = False
    bench.freezer.perform(ThawContainer(ALLOCATION_ID))
    await trio.sleep(3.5)
    bench.live.clear()
    await trio.sleep(5)
    assert len(bench.events) == 2
    with pytest.raises(NotFound):
        await bench.freezer.set_frozen(str(ALLOCATION_ID), False)
