"""Tests for the number of warm containers that consecutive tasks reuse, in virtual time."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from node.containers.runtime.lxc import warm_containers
from node.containers.runtime.lxc.warm_containers import WarmContainers
from node.containers.runtime.spec import ContainerSpec, HostFolders, Session

SET_UP_S = 0.3
TASKS = 100
CONCURRENCY = 8


@dataclass
class FakeContainerFactory:
    """A fake container factory. Setup takes `SET_UP_S` for each container that is being set up at the same time."""

    made: list[str] = field(default_factory=list)
    making: int = 0
    peak_concurrent: int = 0
    removed: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.access = self

    async def reserve(self, spec: ContainerSpec) -> None:
        await trio.lowlevel.checkpoint()

    async def prepare(self, spec: ContainerSpec) -> None:
        self.making += 1
        self.peak_concurrent = max(self.peak_concurrent, self.making)
        await trio.sleep(SET_UP_S * self.making)
        self.making -= 1

    async def start(self, spec: ContainerSpec) -> int:
        await trio.lowlevel.checkpoint()
        self.made.append(spec.name)
        return 1

    async def remove(self, name: str) -> None:
        self.removed.append(name)
        await trio.sleep(SET_UP_S)

    def first_process(self, name: str) -> int | None:
        return 1

    def is_reusable(self, name: str) -> bool:
        return True

    def is_littered(self, name: str) -> bool:
        return False


@pytest.fixture
def maker(monkeypatch: pytest.MonkeyPatch) -> FakeContainerFactory:
    async def run_inline(work: Callable[..., object], *arguments: object) -> object:
        await trio.lowlevel.checkpoint()
        return work(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_inline)  # Virtual time does not wait for threads.
    monkeypatch.setattr(warm_containers, "only_child", lambda pid: 2)
    return FakeContainerFactory()


def task(index: int) -> ContainerSpec:
    return ContainerSpec(name=f"1.{index}.1", argv=("true",), tmpfs_bytes=1 << 20, reuse="1")


def element(index: int) -> ContainerSpec:
    """Return the spec of one element of a batch script's array. It has its own output file and an unknown duration."""
    session = Session(1000, 1000, stdout=f"/home/ana/{index}")
    directories = HostFolders(system=True)
    return replace(task(index), tmpfs_bytes=0, session=session, host_folders=directories, host_network=True)


async def run_tasks(
    maker: FakeContainerFactory, task_s: float, tasks: int = TASKS, task: Callable[[int], ContainerSpec] = task
) -> float:
    """Run an array's tasks, `CONCURRENCY` at a time, and return the total duration in seconds."""
    containers = WarmContainers(maker)
    slots = trio.CapacityLimiter(CONCURRENCY)
    start_s = trio.current_time()

    async def run(index: int) -> None:
        async with slots:
            assert await containers.enter(task(index))
            await trio.sleep(task_s)
            containers.leave(task(index).name, task_s)

    async with trio.open_nursery() as nursery:
        for index in range(tasks):
            nursery.start_soon(run, index)
    return trio.current_time() - start_s


async def test_very_short_tasks_share_at_most_two_warm_containers(
    maker: FakeContainerFactory, autojump_clock: MockClock
) -> None:
    await run_tasks(maker, 0.01)
    assert len(maker.made) <= 2


async def test_array_elements_wait_for_reuse_only_after_one_has_finished(
    maker: FakeContainerFactory, autojump_clock: MockClock
) -> None:
    await run_tasks(maker, 60.0, tasks=2 * CONCURRENCY, task=element)
    assert (maker.peak_concurrent, len(maker.made)) == (CONCURRENCY, CONCURRENCY)


async def test_long_tasks_soon_get_one_warm_container_each(
    maker: FakeContainerFactory, autojump_clock: MockClock
) -> None:
    took_s = await run_tasks(maker, 60.0)
    assert len(maker.made) == CONCURRENCY
    assert took_s < 60.0 * -(-TASKS // CONCURRENCY) + 10 * SET_UP_S


async def test_many_short_tasks_get_one_warm_container_per_slot(
    maker: FakeContainerFactory, autojump_clock: MockClock
) -> None:
    took_s = await run_tasks(maker, 0.03, tasks=2000)
    assert len(maker.made) == CONCURRENCY
    assert took_s < 3 * 2000 * 0.03 / CONCURRENCY


async def test_cancelled_waiter_passes_warm_container_to_next_waiter(
    maker: FakeContainerFactory, autojump_clock: MockClock
) -> None:
    containers = WarmContainers(maker)
    entered = []

    async def enter(index: int, patience: trio.CancelScope) -> None:
        with patience:
            await containers.enter(task(index))
            entered.append(index)

    await enter(0, trio.CancelScope())
    patience = [trio.CancelScope(), trio.CancelScope()]
    async with trio.open_nursery() as nursery:
        for index, scope in enumerate(patience, 1):
            nursery.start_soon(enter, index, scope)
            await wait_all_tasks_blocked()
        patience[0].cancel()
        containers.leave(task(0).name)  # Offered to the waiter that was just cancelled.
    assert entered == [0, 2]
    assert len(maker.made) == 1


async def test_no_task_starts_in_warm_container_that_is_being_removed(
    maker: FakeContainerFactory, autojump_clock: MockClock
) -> None:
    containers = WarmContainers(maker)
    async with trio.open_nursery() as nursery:
        for index in range(2):
            nursery.start_soon(containers.enter, task(index))
    for index in range(2):
        containers.leave(task(index).name)
    while not maker.removed:
        await trio.sleep(SET_UP_S / 10)
    await containers.enter(task(2))
    await trio.sleep(10 * SET_UP_S)
    assert len(maker.removed) == 2
    assert containers.container_of(task(2).name) not in maker.removed


async def test_tasks_that_cannot_share_container_do_not_wait_for_one(
    maker: FakeContainerFactory, autojump_clock: MockClock
) -> None:
    containers = WarmContainers(maker)
    alone = [ContainerSpec(name=f"1.{index}.1", argv=("true",), reuse="1", host_network=True) for index in range(3)]
    entered: list[bool] = []

    async def enter(spec: ContainerSpec) -> None:
        entered.append(await containers.enter(spec))

    with trio.fail_after(1):
        async with trio.open_nursery() as nursery:
            for task_spec in alone:
                nursery.start_soon(enter, task_spec)
    assert entered == [False] * 3
