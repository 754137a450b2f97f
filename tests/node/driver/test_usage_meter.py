"""Tests for measuring and reporting a node's resources and their usage."""

import threading
from collections.abc import Mapping

import pytest
import trio

from node.containers.runtime.meter import UsageSum
from node.containers.runtime.protocol import TotalUsage, Usage
from node.driver.task_sampler import TaskSampler
from node.driver.usage import DISK_TIMEOUT_S, INTERVAL_S, UsageMeter
from node.host.inventory import Inventory
from scheduler.model.events import Event, ResourcesMeasured
from scheduler.model.resources import Resources

INVENTORY = Inventory(Resources(4000, 1 << 30), Resources(3000, 1 << 29), (("arch", "x"), ("node", "given")))


class Containers:
    def __init__(self) -> None:
        self.running: dict[str, Usage] = {}
        self.failing = False
        self.scans = 0
        self._sum = UsageSum()

    def usage(self) -> Mapping[str, Usage]:
        self.scans += 1
        return self.running

    def total(self) -> TotalUsage:
        if self.failing:
            raise OSError("a disk that is gone")
        return self._sum.add(self.running)


async def test_cpu_is_averaged_since_previous_sample_and_memory_is_summed(autojump_clock: trio.abc.Clock) -> None:
    containers = Containers()
    meter = UsageMeter(INVENTORY, {}, None, containers)
    containers.running = {"a": Usage(100, 0, 1), "b": Usage(50, 0, 1)}
    await trio.sleep(1)
    assert meter.sample().used == Resources(0, 150)
    containers.running = {"a": Usage(100, 1_000_000_000, 1), "c": Usage(1, 500_000_000, 1)}
    await trio.sleep(2)
    assert meter.sample().used == Resources(750, 101)


async def test_counter_reset_does_not_produce_negative_usage(autojump_clock: trio.abc.Clock) -> None:
    containers = Containers()
    meter = UsageMeter(INVENTORY, {}, None, containers)
    for cpu_ns in (5_000_000_000, 0):
        containers.running = {"a": Usage(1, cpu_ns, 1)}
        await trio.sleep(1)
        assert meter.sample().used.cpu_milli >= 0


def test_task_that_starts_during_a_period_is_measured_from_its_first_scan() -> None:
    scans = iter([{}, {"1.0.1": Usage(1, 0, 1)}, {"1.0.1": Usage(1, 4_000_000, 1, peak_bytes=9)}])
    sampler = TaskSampler(lambda: next(scans), 30, 0)
    assert (sampler.sample(0), sampler.sample(20)) == (None, None)
    (use,) = sampler.sample(30)
    assert (use.cpu_milli, use.waited_milli, use.peak_bytes) == (pytest.approx(0.4), None, 9)


async def test_thousand_containers_are_scanned_rarely_but_total_stays_fresh(autojump_clock: trio.abc.Clock) -> None:
    containers = Containers()
    meter = UsageMeter(INVENTORY, {}, None, containers)
    for size in range(30):
        containers.running = {f"1.{index}.1": Usage(size, 0, 1) for index in range(1000)}
        assert meter.sample().free_memory_bytes == INVENTORY.allocatable.memory_bytes - 1000 * size
        await trio.sleep(INTERVAL_S)
    assert containers.scans <= 4


async def test_operator_labels_take_precedence_and_are_sorted() -> None:
    assert UsageMeter(INVENTORY, {"node": "n1", "disk": "ssd"}, None, Containers()).sample().labels == (
        ("arch", "x"),
        ("disk", "ssd"),
        ("node", "n1"),
    )


async def test_measuring_continues_after_error(nursery: trio.Nursery, autojump_clock: trio.abc.Clock) -> None:
    containers = Containers()
    posted = list[Event]()
    nursery.start_soon(UsageMeter(INVENTORY, {}, None, containers).run, posted.append)
    await trio.sleep(3.5 * INTERVAL_S)
    containers.failing = True
    await trio.sleep(3 * INTERVAL_S)
    containers.failing = False
    await trio.sleep(3 * INTERVAL_S)
    assert len(posted) == pytest.approx(7, abs=1)
    assert all(isinstance(event, ResourcesMeasured) for event in posted)


async def test_hanging_disk_is_reported_without_blocking_measurements(
    nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    resume = threading.Event()
    posted = list[ResourcesMeasured]()

    def check_disk() -> str:
        if posted:
            resume.wait()
        return ""

    nursery.start_soon(UsageMeter(INVENTORY, {}, None, Containers(), check_disk).run, posted.append)
    try:
        await trio.sleep(DISK_TIMEOUT_S + 5 * INTERVAL_S)
        assert len(posted) > 5
        assert (posted[0].fault, posted[-1].fault) == ("", "its disk is not responding")
    finally:
        resume.set()
    while posted[-1].fault:
        await trio.sleep(INTERVAL_S)
