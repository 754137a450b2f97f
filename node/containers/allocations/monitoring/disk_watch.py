"""Monitor the disk that containers write to. When free space is low, delete old logs and report the tasks' usage.

Checking the free space takes microseconds, and is done more often as the disk fills. `scheduler/executor/disk_guard.py`
decides which task to stop.
"""

import os
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass
from math import inf
from pathlib import Path
from typing import NamedTuple

import trio
from msgspec.structs import replace

from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.containers.allocations.task_logs.output import OutputStore
from node.containers.runtime.runtime import Runtime
from node.host.disk_usage import usage_by_directory
from node.volumes.growth import GrowthMeter
from scheduler.model.events import DiskMeasured, Event
from scheduler.model.task import AllocationId

POLL_INTERVAL_S = 0.05
IDLE_S = 1.0
FASTEST_BYTES = 4 << 30
FASTEST_FILES = 200_000
"""The assumed maximum number of bytes and files that a task can write per second."""
PAUSE_FACTOR = 10
"""The pause after a measurement, as a multiple of the measurement's duration."""
REMEASURE_SHARE = 0.75
"""The pause ends early if less than this share of the free space at the start of the measurement remains."""
LOW_FILES = 1 << 16
"""The number of inodes that should remain free."""
THRESHOLD_DIVISOR = 4
"""The thresholds are capped at 1/THRESHOLD_DIVISOR of the disk's capacity."""
RESERVE_MARGIN = 1.25
"""Logs are deleted below this multiple of the node's reserve, so that they never make the node refuse work."""

log = logs.get("disk")

STEP_DIVISOR = 4
"""A step is this part of the free space above the minimum."""
SMALLEST_STEP_DIVISOR = 8
"""The smallest step is this part of the minimum."""


class DiskGrowth:
    """The growth during the latest step, in bytes or in files. The first step begins with the empty disk.

    A task's size does not show whether it is filling the disk, so measurements are compared. Measuring is slow, and is
    due only after the free space has changed by a step. The steps shrink as the free space approaches its minimum.
    """

    def __init__(self, capacity: int) -> None:
        self._free = capacity
        self._sizes: Mapping[AllocationId, int] = {}
        self.of_tasks: dict[AllocationId, int] = {}
        self.of_others = 0

    def is_due(self, free: int, minimum: int) -> bool:
        return abs(self._free - free) >= self._step(minimum)

    def add_freed(self, amount: int) -> None:
        """Record space that the agent has freed, which would otherwise hide the growth of other writers."""
        self._free += amount

    def update(self, sizes: Mapping[AllocationId, int], free_before: int, free_after: int, minimum: int) -> None:
        """Add a measurement of the tasks, with the free space before and after it.

        Space that was lost during a measurement is not attributed to other writers, because a task may have taken it.
        """
        changes = {id_: size - self._sizes.get(id_, 0) for id_, size in sizes.items()}
        of_tasks = {id_: change for id_, change in changes.items() if change > 0}
        net_change = sum(sizes.values()) - sum(self._sizes.values())
        of_others = max(0, self._free - free_before - net_change)
        if sum(of_tasks.values()) + of_others >= self._step(minimum):
            self.of_tasks = of_tasks
            self.of_others = of_others
        elif self.is_due(free_before, minimum):  # The free space has risen.
            self.of_tasks = {}
            self.of_others = 0
        else:
            return
        self._free = free_after
        self._sizes = sizes

    def _step(self, minimum: int) -> int:
        return max(1, minimum // SMALLEST_STEP_DIVISOR, (self._free - minimum) // STEP_DIVISOR)


class _Space(NamedTuple):
    """The bytes or the inodes of a disk. All amounts are 0 for a file system that does not count inodes."""

    capacity: int
    free: int
    minimum: int


@dataclass(eq=False)
class DiskWatch:
    """Monitors the disk that holds `directory`. `low_bytes` is the amount that should remain free.

    If it is 0, tasks are not measured, and only logs are deleted.

    `work` holds the tasks' work directories, which count toward their usage. `volumes` holds user volumes.

    `output` has the logs of finished tasks. With less than `reserve_bytes` free, the node refuses new work.
    """

    runtime: Runtime
    directory: Path
    low_bytes: int
    statvfs: Callable[[Path], os.statvfs_result] = os.statvfs
    _: KW_ONLY
    work: Path | None = None
    volumes: Path | None = None
    output: OutputStore | None = None
    reserve_bytes: int = 0

    def __post_init__(self) -> None:
        self._growth: dict[bool, DiskGrowth] = {}
        """The growth in bytes (False) and in files (True)."""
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
        shortage = self._shortage(self.statvfs(self.directory))
        if shortage is None or self.volumes is None or not _is_on_disk_of(self.volumes, self.directory):
            return
        meter = GrowthMeter(self.volumes, files=shortage.counts_files)
        free_at_scan = inf
        first_written = Counter(await self.runtime.meter.written_bytes())
        while True:
            current = self._shortage(self.statvfs(self.directory))
            if current is None or current.counts_files != shortage.counts_files:
                return
            if current.free < REMEASURE_SHARE * free_at_scan:
                free_at_scan = current.free
                volumes = await meter.measure()
                written = Counter(await self.runtime.meter.written_bytes()) - first_written
                post(replace(current, volumes=volumes, written=_by_id(written)))
            free_at_scan = max(free_at_scan, current.free)
            await trio.sleep(POLL_INTERVAL_S)

    async def _watch_tasks(self, post: Callable[[Event], None]) -> None:
        while True:
            started_s = trio.current_time()
            try:
                await self._delete_old_logs()
                disk = self.statvfs(self.directory)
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
                disk = self.statvfs(self.directory)
                if (
                    disk.f_bavail < REMEASURE_SHARE * before.f_bavail
                    or disk.f_favail < REMEASURE_SHARE * before.f_favail
                ):
                    return

    async def _delete_old_logs(self) -> None:
        if self.output is None or not self.output.can_free_space or not self._needs_space():
            return
        before = self.statvfs(self.directory)
        count = await trio.to_thread.run_sync(self.output.free_space, self._needs_space)
        log.info("deleted the oldest logs of finished tasks, because the disk is low on space", attempts=count)
        after = self.statvfs(self.directory)
        for files, growth in self._growth.items():
            growth.add_freed(max(0, self._space(after, files=files).free - self._space(before, files=files).free))

    def _needs_space(self) -> bool:
        disk = self.statvfs(self.directory)
        return self._shortage(disk) is not None or disk.f_bavail * disk.f_frsize < RESERVE_MARGIN * self.reserve_bytes

    async def _poll(self, disk: os.statvfs_result, post: Callable[[Event], None]) -> float:
        """Measure the containers if free space is low or has changed much.

        Return 0 after a measurement, and otherwise the earliest time, in seconds, at which free space could be low.
        """
        if not self.low_bytes:
            return IDLE_S
        if shortage := self._shortage(disk):
            self._is_low.set()
            tasks = await self._measure(disk, files=shortage.counts_files)
            growth = self._growth[shortage.counts_files]
            post(replace(shortage, tasks=tasks, growth=tuple(growth.of_tasks.items()), other_growth=growth.of_others))
            return 0.0
        pause_s = IDLE_S
        for files, fastest in ((False, FASTEST_BYTES), (True, FASTEST_FILES)):
            space = self._space(disk, files=files)
            if self._growth_of(space, files=files).is_due(space.free, space.minimum):
                await self._measure(disk, files=files)
                return 0.0
            if space.capacity:
                pause_s = min(pause_s, (space.free - space.minimum) / fastest)
        return pause_s

    async def _measure(self, disk: os.statvfs_result, *, files: bool) -> tuple[tuple[AllocationId, int], ...]:
        """Return the usage of each task, and update the growth."""
        before = self._space(disk, files=files)
        tasks = _by_id(await self._usage(files=files))
        after = self._space(self.statvfs(self.directory), files=files)
        self._growth_of(before, files=files).update(dict(tasks), before.free, after.free, before.minimum)
        return tasks

    def _growth_of(self, space: _Space, *, files: bool) -> DiskGrowth:
        return self._growth.setdefault(files, DiskGrowth(space.capacity))

    def _space(self, disk: os.statvfs_result, *, files: bool) -> _Space:
        if files:
            return _Space(disk.f_files, disk.f_favail, min(LOW_FILES, disk.f_files // THRESHOLD_DIVISOR))
        capacity = disk.f_blocks * disk.f_frsize
        return _Space(capacity, disk.f_bavail * disk.f_frsize, min(self.low_bytes, capacity // THRESHOLD_DIVISOR))

    def _shortage(self, disk: os.statvfs_result) -> DiskMeasured | None:
        for files in (False, True):
            space = self._space(disk, files=files)
            if space.free < space.minimum:
                return DiskMeasured(space.free, space.minimum, tasks=(), counts_files=files)
        return None

    async def _usage(self, *, files: bool) -> Mapping[str, int]:
        amounts = Counter(await self.runtime.meter.disk_usage(files=files))
        if self.work is not None:
            amounts.update(await usage_by_directory(self.work, files=files))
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
