"""Watches the disk that containers write to, and measures what each has there while little is free.

Asking how much is free takes microseconds, and is done more often the less there is; containers are measured only then.
`scheduler/executor/disk_guard.py` decides who has to go.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from pathlib import Path

import trio

from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.containers.runtime.runtime import Runtime
from scheduler.model.events import DiskMeasured, Event
from scheduler.model.task import AllocationId

POLL_INTERVAL_S, IDLE_S = 0.05, 1.0
FASTEST_BYTES, FASTEST_FILES = 4 << 30, 200_000
"""What a task may write in a second."""
PAUSE_FACTOR = 10
"""How many times longer than the last measurement the pause after it is."""
LOW_FILES = 1 << 16
"""So many more files should be possible."""
THRESHOLD_DIVISOR = 4
"""Of a small disk no more than 1/PART has to be free."""

log = logs.get("disk")


class DiskWatch:
    """Watches the disk of `folder`. `low_bytes`: what should be free there."""

    def __init__(
        self,
        runtime: Runtime,
        directory: Path,
        low_bytes: int,
        statvfs: Callable[[Path], os.statvfs_result] = os.statvfs,
    ) -> None:
        self._runtime = runtime
        self._directory = directory
        self._low_bytes = low_bytes
        self._statvfs = statvfs

    async def run(self, post: Callable[[Event], None]) -> None:
        """Until cancelled."""
        while True:
            started_s = trio.current_time()
            try:
                pause_s = await self._poll(post)
            except (OSError, ValueError) as error:
                log.warning("cannot measure disk usage", why=str(error))
                pause_s = IDLE_S
            if pause_s >= IDLE_S:
                await aligned_sleep(pause_s)
            else:
                await trio.sleep(max(POLL_INTERVAL_S, pause_s, PAUSE_FACTOR * (trio.current_time() - started_s)))

    async def _poll(self, post: Callable[[Event], None]) -> float:
        """Measure containers if little is free; return after how many seconds that might be so."""
        disk = self._statvfs(self._directory)
        free, low = (
            disk.f_bavail * disk.f_frsize,
            min(self._low_bytes, disk.f_blocks * disk.f_frsize // THRESHOLD_DIVISOR),
        )
        low_files = min(LOW_FILES, disk.f_files // THRESHOLD_DIVISOR)  # some file systems don't count them
        if free < low:
            post(DiskMeasured(free, low, _by_id(await self._runtime.disk_usage())))
        elif disk.f_favail < low_files:
            written = _by_id(await self._runtime.disk_usage(files=True))
            post(DiskMeasured(disk.f_favail, low_files, written, counts_files=True))
        by_files = (disk.f_favail - low_files) / FASTEST_FILES if disk.f_files else IDLE_S
        return min(IDLE_S, max(0.0, min((free - low) / FASTEST_BYTES, by_files)))


def _by_id(written: Mapping[str, int]) -> tuple[tuple[AllocationId, int], ...]:
    """Leave out what is no task's, such as containers that wait for one."""
    tasks = []
    for name, amount in written.items():
        try:
            tasks.append((AllocationId.parse(name), amount))
        except ValueError:
            continue
    return tuple(tasks)
