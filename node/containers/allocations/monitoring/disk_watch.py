"""Monitor the disk that containers write to, and measure their disk usage when free space is low.

Checking the free space takes microseconds, and is done more often as the disk fills. `scheduler/executor/disk_guard.py`
decides which task to stop.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Mapping
from math import inf
from pathlib import Path

import trio
from msgspec.structs import replace

from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.base.host.disk_usage import usage_by_directory
from node.containers.runtime.runtime import Runtime
from node.volumes.growth import GrowthMeter
from scheduler.model.events import DiskMeasured, Event
from scheduler.model.task import AllocationId

POLL_INTERVAL_S, IDLE_S = 0.05, 1.0
FASTEST_BYTES, FASTEST_FILES = 4 << 30, 200_000
"""The assumed maximum number of bytes and files that a task can write per second."""
PAUSE_FACTOR = 10
"""The pause after a measurement, as a multiple of the measurement's duration."""
REMEASURE_SHARE = 0.75
"""The pause ends early if less than this share of the free space at the start of the measurement remains."""
LOW_FILES = 1 << 16
"""The number of inodes that should remain free."""
THRESHOLD_DIVISOR = 4
"""The thresholds are capped at 1/THRESHOLD_DIVISOR of the disk's capacity."""

log = logs.get("disk")


class DiskWatch:
    """Monitors the disk that holds `directory`. `low_bytes` is the amount that should remain free."""

    def __init__(
        self,
        runtime: Runtime,
        directory: Path,
        low_bytes: int,
        statvfs: Callable[[Path], os.statvfs_result] = os.statvfs,
        *,
        work: Path | None = None,
        volumes: Path | None = None,
    ) -> None:
        """`work` holds the tasks' work directories, which count toward their usage. `volumes` holds user volumes."""
        self._work, self._volumes = work, volumes
        self._runtime = runtime
        self._directory = directory
        self._low_bytes = low_bytes
        self._statvfs = statvfs
        self._is_low = trio.Event()

    async def run(self, post: Callable[[Event], None]) -> None:
        """Poll the disk until cancelled. Volumes can take minutes to scan, which must not delay the other checks."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_tasks, post)
            nursery.start_soon(self._watch_volumes, post)

    async def _watch_volumes(self, post: Callable[[Event], None]) -> None:
        while True:
            await self._is_low.wait()
            try:
                await self._follow_volumes(post)
            except (OSError, ValueError) as error:
                log.warning("cannot measure the growth of volumes", why=str(error))
            await aligned_sleep(IDLE_S)
            self._is_low = trio.Event()

    async def _follow_volumes(self, post: Callable[[Event], None]) -> None:
        """Report the growth of volumes for as long as the disk is low. They are scanned only if it loses space."""
        shortage = self._shortage(self._statvfs(self._directory))
        if shortage is None or self._volumes is None or not _is_on_disk_of(self._volumes, self._directory):
            return
        meter, scanned_at = GrowthMeter(self._volumes, files=shortage.counts_files), inf
        while (now := self._shortage(self._statvfs(self._directory))) and now.counts_files == shortage.counts_files:
            if now.free < REMEASURE_SHARE * scanned_at:
                scanned_at = now.free
                post(replace(now, volumes=await meter.measure()))
            scanned_at = max(scanned_at, now.free)
            await trio.sleep(POLL_INTERVAL_S)

    async def _watch_tasks(self, post: Callable[[Event], None]) -> None:
        while True:
            started_s = trio.current_time()
            try:
                disk = self._statvfs(self._directory)
                pause_s = await self._poll(disk, post)
                if pause_s >= IDLE_S:
                    await aligned_sleep(pause_s)
                elif pause_s:
                    await trio.sleep(max(POLL_INTERVAL_S, pause_s))
                else:
                    await self._pause(disk, started_s)
            except (OSError, ValueError) as error:
                log.warning("cannot measure disk usage", why=str(error))
                await aligned_sleep(IDLE_S)

    async def _pause(self, before: os.statvfs_result, started_s: float) -> None:
        """Wait after a measurement. On a busy host the full pause is long enough for a task to fill the disk."""
        with trio.move_on_after(max(POLL_INTERVAL_S, PAUSE_FACTOR * (trio.current_time() - started_s))):
            while True:
                await trio.sleep(POLL_INTERVAL_S)
                now = self._statvfs(self._directory)
                if now.f_bavail < REMEASURE_SHARE * before.f_bavail or now.f_favail < REMEASURE_SHARE * before.f_favail:
                    return

    async def _poll(self, disk: os.statvfs_result, post: Callable[[Event], None]) -> float:
        """Measure the containers if free space is low.

        Return the earliest time, in seconds, at which it could become low.
        """
        if shortage := self._shortage(disk):
            self._is_low.set()
            post(replace(shortage, tasks=_by_id(await self._usage(files=shortage.counts_files))))
        low, low_files = self._thresholds(disk)
        by_files = (disk.f_favail - low_files) / FASTEST_FILES if disk.f_files else IDLE_S
        return min(IDLE_S, max(0.0, min((disk.f_bavail * disk.f_frsize - low) / FASTEST_BYTES, by_files)))

    def _thresholds(self, disk: os.statvfs_result) -> tuple[int, int]:
        """Return the bytes and the files that should remain free. Some file systems do not count inodes."""
        low = min(self._low_bytes, disk.f_blocks * disk.f_frsize // THRESHOLD_DIVISOR)
        return low, min(LOW_FILES, disk.f_files // THRESHOLD_DIVISOR)

    def _shortage(self, disk: os.statvfs_result) -> DiskMeasured | None:
        (low, low_files), free = self._thresholds(disk), disk.f_bavail * disk.f_frsize
        if free < low:
            return DiskMeasured(free, low, ())
        return DiskMeasured(disk.f_favail, low_files, (), counts_files=True) if disk.f_favail < low_files else None

    async def _usage(self, *, files: bool) -> Mapping[str, int]:
        amounts = Counter(await self._runtime.meter.disk_usage(files=files))
        if self._work is not None:
            amounts.update(await usage_by_directory(self._work, files=files))
        return amounts


def _is_on_disk_of(path: Path, other: Path) -> bool:
    return path.exists() and path.stat().st_dev == other.stat().st_dev


def _by_id(written: Mapping[str, int]) -> tuple[tuple[AllocationId, int], ...]:
    """Key the amounts by allocation id, omitting entries that are not tasks, such as warm containers."""
    tasks = []
    for name, amount in written.items():
        try:
            tasks.append((AllocationId.parse(name), amount))
        except ValueError:
            continue
    return tuple(tasks)
