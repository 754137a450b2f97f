"""Enforce `--root-size` for containers whose root file system is a volume.

A volume is a plain directory, and most file systems cannot limit one. It is therefore measured whenever its disk has
lost as much space as the volume may still take. A container that exceeds its limit is stopped, and cannot start again
until its limit is raised or its files are smaller.
"""

import os
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

import trio

from node.base import logs
from node.host.mounts.volumes import VolumeError
from node.volumes import directories
from scheduler.model.events import Event, RootFilled
from scheduler.model.formatting import format_size
from scheduler.model.job import JobSpec
from scheduler.model.task import Allocation, AllocationId

POLL_INTERVAL_S = 0.1
MEASURE_S = 300.0
"""The longest time between two measurements. Deletions elsewhere on the disk can hide a volume's growth."""
PAUSE_FACTOR = 10
"""The shortest pause after a measurement, as a multiple of its duration."""

log = logs.get("volumes")


class _Due(NamedTuple):
    """A volume is measured again once the disk has lost `consumed_bytes` in total, within these times."""

    consumed_bytes: int
    earliest_s: float
    latest_s: float


class RootLimits:
    """Watches the limited root volumes in `directory`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._starting = trio.Event()
        self._consumed_bytes = 0
        self._free_bytes = 0

    def admit(self, spec: JobSpec, size_bytes: int) -> None:
        """Watch a task that is about to start. Raises VolumeError if its root volume already exceeds the limit."""
        if size_bytes > spec.files.root_bytes:
            raise VolumeError(f"{_describe(size_bytes, spec)}; raise --root-size")
        self._starting.set()

    async def run(self, allocations: Callable[[], Iterable[Allocation]], post: Callable[[Event], None]) -> None:
        """Watch until cancelled. `allocations` returns the node's tasks."""
        due: dict[AllocationId, _Due] = {}
        while True:
            self._starting = trio.Event()
            limited = [allocation for allocation in allocations() if is_limited(allocation.spec)]
            due = {task.id: due.get(task.id) or _Due(0, 0.0, 0.0) for task in limited}
            if not limited:
                with trio.move_on_after(MEASURE_S):  # A running task can also get a limit.
                    await self._starting.wait()
                continue
            for _ in range(round(1 / POLL_INTERVAL_S)):  # Listing thousands of tasks is too slow for each poll.
                self._read_disk()
                for task in limited:
                    due[task.id] = await self._poll(task, due[task.id], post)
                await trio.sleep(POLL_INTERVAL_S)

    def _read_disk(self) -> None:
        try:
            disk = os.statvfs(self._directory)
        except OSError as error:
            log.debug("cannot read the free space of the volumes' disk", why=str(error))
            return
        free_bytes = disk.f_bfree * disk.f_frsize
        self._consumed_bytes += max(0, self._free_bytes - free_bytes)
        self._free_bytes = free_bytes

    async def _poll(self, task: Allocation, due: _Due, post: Callable[[Event], None]) -> _Due:
        started_s = trio.current_time()
        if started_s < (due.earliest_s if self._consumed_bytes > due.consumed_bytes else due.latest_s):
            return due
        size_bytes = await directories.size_of(self._directory / task.owner / task.spec.files.root_volume)
        spare_bytes = task.spec.files.root_bytes - size_bytes
        if spare_bytes < 0:
            post(RootFilled(task.id, _describe(size_bytes, task.spec)))
        now_s = trio.current_time()
        return _Due(self._consumed_bytes + spare_bytes, now_s + PAUSE_FACTOR * (now_s - started_s), now_s + MEASURE_S)


def is_limited(spec: JobSpec) -> bool:
    """Return whether a job has a root volume with a size limit."""
    return bool(spec.files.root_bytes and spec.files.root_volume)


def _describe(size_bytes: int, spec: JobSpec) -> str:
    return (
        f"its root file system holds {format_size(size_bytes)}, and its limit is {format_size(spec.files.root_bytes)}"
    )
