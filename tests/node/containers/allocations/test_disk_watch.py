"""Tests that the disk usage of containers is reported only while free space is low."""

import os
import sys
from pathlib import Path
from types import SimpleNamespace

import trio

from node.containers.allocations.monitoring.disk_watch import LOW_FILES, DiskWatch
from node.containers.runtime.process import ProcessRuntime
from scheduler.model.events import DiskMeasured
from scheduler.model.task import AllocationId

MIB = 1 << 20


class Disk:
    """A fake `statvfs` for a disk with 100 GiB and a million inodes."""

    def __init__(self) -> None:
        self.free_bytes = 50 << 30
        self.free_files = 900_000

    def __call__(self, directory: Path) -> os.statvfs_result:
        return SimpleNamespace(  # type: ignore[return-value]
            f_frsize=4096,
            f_blocks=(100 << 30) // 4096,
            f_bavail=self.free_bytes // 4096,
            f_files=1_000_000,
            f_favail=self.free_files,
        )


async def test_container_disk_usage_is_reported_only_when_space_is_low(tmp_path: Path) -> None:
    runtime = ProcessRuntime(tmp_path, (sys.executable,))
    disk = Disk()
    measurements = []
    for name in ("1001.0.1", ".2001.3.1.removed", ".spare.1", "kept.5001.0.1"):
        (tmp_path / "containers" / name / "fs").mkdir(parents=True)
        (tmp_path / "containers" / name / "fs" / "fill").write_bytes(b"x" * 3 * MIB)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(DiskWatch(runtime, tmp_path, 1 << 30, disk).run, measurements.append)
        await trio.sleep(1.2)
        assert measurements == []
        disk.free_bytes = 512 * MIB
        with trio.fail_after(60):
            while not measurements:
                await trio.sleep(0.05)
        assert (measurements[0].free, measurements[0].minimum, measurements[0].counts_files) == (
            512 * MIB,
            1 << 30,
            False,
        )
        sizes = dict(measurements[0].tasks)
        assert sizes.keys() == {AllocationId(1001, 0, 1), AllocationId(2001, 3, 1)}
        assert all(3 * MIB <= size < 4 * MIB for size in sizes.values())
        disk.free_bytes = 50 << 30
        disk.free_files = LOW_FILES - 1
        with trio.fail_after(60):
            while not measurements[-1].counts_files:
                await trio.sleep(0.05)
        files = DiskMeasured(LOW_FILES - 1, LOW_FILES, tuple((id_, 3) for id_ in sizes), counts_files=True)
        assert sorted(measurements[-1].tasks) == sorted(files.tasks)
        nursery.cancel_scope.cancel()


async def test_work_directory_counts_toward_its_task(tmp_path: Path, nursery: trio.Nursery) -> None:
    runtime = ProcessRuntime(tmp_path, (sys.executable,))
    disk = Disk()
    (tmp_path / "work/1001.0.1").mkdir(parents=True)
    (tmp_path / "work/1001.0.1/fill").write_bytes(b"x" * MIB)
    disk.free_bytes = 0
    send, receive = trio.open_memory_channel[DiskMeasured](1000)
    nursery.start_soon(DiskWatch(runtime, tmp_path, 1 << 30, disk, work=tmp_path / "work").run, send.send_nowait)
    assert dict((await receive.receive()).tasks)[AllocationId(1001, 0, 1)] >= MIB


async def test_slow_measurement_is_repeated_early_only_if_disk_keeps_filling(
    tmp_path: Path, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    async def slow_usage(*, files: bool) -> dict[str, int]:
        await trio.sleep(1)
        return {}

    disk = Disk()
    measurements = []
    disk.free_bytes = 800 * MIB
    nursery.start_soon(
        DiskWatch(SimpleNamespace(meter=SimpleNamespace(disk_usage=slow_usage)), tmp_path, 1 << 30, disk).run,
        measurements.append,
    )
    await trio.sleep(2)
    disk.free_bytes = 700 * MIB
    await trio.sleep(2)
    assert [measurement.free for measurement in measurements] == [800 * MIB]
    disk.free_bytes = 500 * MIB
    await trio.sleep(2)
    assert [measurement.free for measurement in measurements] == [800 * MIB, 500 * MIB]


async def test_only_a_volume_that_grows_on_a_low_disk_is_reported(tmp_path: Path, nursery: trio.Nursery) -> None:
    runtime = ProcessRuntime(tmp_path, (sys.executable,))
    disk = Disk()
    volumes = tmp_path / "volumes"
    for name in ("idle", ".instance-7-0a"):
        (volumes / "ana" / name).mkdir(parents=True)
        (volumes / "ana" / name / "old").write_bytes(b"x" * 2 * MIB)
    disk.free_bytes = 900 * MIB
    measurements = []
    nursery.start_soon(DiskWatch(runtime, tmp_path, 1 << 30, disk, volumes=volumes).run, measurements.append)
    with trio.fail_after(60):
        while not (growing := [measurement.volumes for measurement in measurements if measurement.volumes]):
            (volumes / f"ana/.instance-7-0a/{disk.free_bytes}").write_bytes(b"x" * 4096)
            disk.free_bytes = disk.free_bytes * 9 // 10
            await trio.sleep(0.1)
    assert [(volume.owner, volume.job, volume.amount < MIB) for volume in growing[0]] == [("ana", 7, True)]
