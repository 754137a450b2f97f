"""Tests of the disk watch with the guard: old logs go first, and only a task that fills the disk is stopped."""

import os
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from node.containers.allocations.monitoring.disk_watch import DiskWatch
from node.containers.allocations.task_logs.output import OutputStore
from scheduler.model.actions import StopContainer
from scheduler.model.events import DiskMeasured, ResourcesMeasured, VolumeGrowth
from scheduler.model.resources import Resources
from scheduler.model.spec.files import Files, Volume
from tests.scheduler.executor.pressure_harness import CAPACITY, GIB, Node, of_type
from tests.waiting import until

MIB = 1 << 20
DISK_MIB = 1000


def disk_with(used_mib: int) -> os.statvfs_result:
    free = max(0, DISK_MIB - used_mib)
    return os.statvfs_result((MIB, MIB, DISK_MIB, free, free, 0, 0, 0, 0, 255))


@pytest.mark.parametrize(
    ("writes", "victims"),
    [
        ([{"a": 20}] * 32 + [{"host": 20}] * 18, ""),
        ([{"a": 600}, {"host": 400}], ""),
        ([{"a": 500}] + [{"host": 19, "a": 1}] * 25, ""),
        ([{"a": 600}] + [{"b": 20}] * 20, "b"),
        ([{"a": 600}, {"b": 400}], "b"),
        ([{"a": 300}, {"host": 500}] + [{"b": 10}] * 20, "b"),
        ([{"host": 2, "a": 18}] * 45, "a"),
    ],
)
async def test_only_the_task_that_fills_the_disk_is_stopped(writes, victims, nursery, autojump_clock):
    node = Node()
    sizes_mib = Counter()
    stopped = []
    tasks = {"a": node.run(), "b": node.run()}

    async def disk_usage(*, files):
        await trio.sleep(0.01)
        return {str(id_): sizes_mib[name] * MIB for name, id_ in tasks.items()}

    runtime = SimpleNamespace(meter=SimpleNamespace(disk_usage=disk_usage))
    watch = DiskWatch(runtime, Path(), GIB, lambda _: disk_with(sizes_mib.total()))
    nursery.start_soon(watch.run, lambda event: stopped.extend(of_type(node.handle(event), StopContainer)))
    for write in writes:
        sizes_mib.update(write)
        await trio.sleep(1)
    assert [stop.id for stop in stopped] == [tasks[name] for name in victims]


@pytest.mark.parametrize(("written", "stops"), [(GIB // 2, True), (MIB, False)])
def test_task_that_only_shares_a_growing_volume_keeps_running(written, stops):
    node = Node()
    node.handle(ResourcesMeasured(CAPACITY, CAPACITY, Resources(), (("volumes", "own"), ("volumes-writable", "own"))))
    idle, writer = (node.run(files=Files(volumes=(Volume("own", "/d", "big"),))) for _ in range(2))
    volumes = (VolumeGrowth("ana", "big", GIB // 2),)
    event = DiskMeasured(0, GIB, (), volumes=volumes, written=((idle, 4096), (writer, written)))
    assert [stop.id for stop in of_type(node.handle(event), StopContainer)] == [writer] * stops


@pytest.mark.parametrize(("low_bytes", "deleted"), [(GIB, 2), (0, 1)])
async def test_oldest_large_logs_are_deleted_until_enough_is_free(tmp_path, low_bytes, deleted):
    names = [f"{job}.0.1" for job in range(1, 11)]
    for age, name in enumerate(names):
        (tmp_path / name).mkdir()
        with (tmp_path / name / "stdout").open("wb") as stdout:
            stdout.truncate(100 * MIB if age else 10)
        os.utime(tmp_path / name, (age, age))
    output = OutputStore(tmp_path, 100, 4 * GIB)
    shortages = []

    async def disk_usage(*, files):
        return {}

    def statvfs(_):
        return disk_with(100 * sum((tmp_path / name).exists() for name in names[1:]))

    runtime = SimpleNamespace(meter=SimpleNamespace(disk_usage=disk_usage))
    watch = DiskWatch(runtime, tmp_path, low_bytes, statvfs, output=output, reserve_bytes=128 * MIB)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch.run, shortages.append)
        await until(lambda: not output.has(names[1]))
        nursery.cancel_scope.cancel()
    assert [name for name in names if not output.has(name)] == names[1 : 1 + deleted]
    assert shortages == []
