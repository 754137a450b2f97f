"""Bound the space that automatic backups take on this node's disk."""

import math
import os
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import trio

from cluster import automatic_backups as rules
from node.base.errors import Conflict
from scheduler.model.formatting import format_size

REPORT_S = 30.0
"""The shortest time between two reports. Each one costs every repository on the node half of its history."""
RELIEF_S = 600.0


class DiskShare:
    """The share of the repositories in `directory` for which `covers` is true. The methods raise OSError.

    Only a volume's node changes its repository, so `report` publishes the time of a shortage, or None after its end.
    `threshold_bytes` is the free space below which the node stops or refuses tasks.
    """

    def __init__(
        self,
        directory: Path,
        threshold_bytes: int,
        covers: Callable[[str], bool],
        report: Callable[[float | None], None],
    ) -> None:
        self._directory = directory
        self._threshold_bytes = threshold_bytes
        self.covers = covers
        self._report = report
        self._sizes: dict[str, int] = {}
        self._reported_s = -math.inf

    def forget_size(self, repository: str) -> None:
        self._sizes.pop(repository, None)

    async def room(self) -> tuple[int, str]:
        """Return the bytes that can still be added, which can be negative, and a description of that limit."""
        names = await trio.to_thread.run_sync(self._names)
        used_bytes = 0
        for name in filter(self.covers, names):
            if name not in self._sizes:
                self._sizes[name] = await trio.to_thread.run_sync(_size_of, self._directory / name)
            used_bytes += self._sizes[name]
        disk = shutil.disk_usage(self._directory)
        share_bytes = int(disk.total * rules.DISK_SHARE)
        reserve_bytes = rules.free_bytes_min(disk.total, self._threshold_bytes)
        return min(
            (share_bytes - used_bytes, f"automatic backups have used their {format_size(share_bytes)} of its disk"),
            (disk.free - reserve_bytes, f"automatic backups must leave {format_size(reserve_bytes)} of its disk free"),
        )

    def _names(self) -> list[str]:
        self._directory.mkdir(parents=True, exist_ok=True)
        return [path.name for path in self._directory.iterdir()]

    async def admit(self, repository: str, size_bytes: int) -> None:
        """Count a write. Raises Conflict if it does not fit."""
        room_bytes, limit = await self.room()
        if size_bytes > room_bytes:
            self._report_shortage()
            raise Conflict(limit)
        if repository in self._sizes:
            self._sizes[repository] += size_bytes

    async def check(self) -> None:
        """Report a shortage that tasks or volumes have caused, or the end of any shortage."""
        room_bytes, _ = await self.room()
        if room_bytes < 0 and any(map(self.covers, self._sizes)):
            self._report_shortage()
        elif trio.current_time() > self._reported_s + RELIEF_S:
            self._report(None)

    def _report_shortage(self) -> None:
        if trio.current_time() > self._reported_s + REPORT_S:
            self._reported_s = trio.current_time()
            self._report(time.time())


def _size_of(repository: Path) -> int:
    size_bytes = 0
    for directory, _, names in os.walk(repository):
        for name in names:
            with suppress(FileNotFoundError):
                size_bytes += Path(directory, name).stat().st_size
    return size_bytes
