"""Measure the resource usage of containers."""

import os
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress

import trio

from node.base import logs
from node.containers.runtime.directory import strip_removal_marker
from node.containers.runtime.index import ContainerIndex
from node.containers.runtime.protocol import TotalUsage, Usage
from node.host.disk_usage import usage_by_directory
from node.host.inventory import Pressure
from node.host.open_files import deleted_file_usage, written_bytes

OPEN_FILES_TIMEOUT_S = 20.0

log = logs.get("disk")


class Meter(ABC):
    def __init__(self, index: ContainerIndex) -> None:
        self._index = index
        self._scans = trio.CapacityLimiter(1)

    def usage(self) -> Mapping[str, Usage]:
        """Return the current usage of all running containers, by name, and record when they were last seen."""
        with suppress(OSError):  # A read-only disk is reported elsewhere.
            if self._index.running:
                os.utime(self._index.root)
        usages = {name: self.usage_of(name) for name in self._index.running}
        return {name: usage for name, usage in usages.items() if usage is not None}

    def usage_of(self, name: str) -> Usage | None:
        """Return one container's usage, or None if it is not running."""
        with suppress(OSError, ValueError):
            return self._sample(name)
        return None

    @abstractmethod
    def total(self) -> TotalUsage:
        """Return the usage of all containers together. Raises OSError on failure."""

    async def disk_usage(self, *, files: bool = False) -> Mapping[str, int]:
        """Return each container's disk usage by name, in bytes or as a number of files.

        Containers that are being removed are included, and so are deleted files that are still in use. This call scans
        all files and can be slow. Raises OSError on failure.
        """
        visible = await usage_by_directory(self._index.root, files=files)
        amounts = Counter({strip_removal_marker(name): amount for name, amount in visible.items()})
        amounts.update(await self._deleted_file_usage(files=files))
        return amounts

    async def _deleted_file_usage(self, *, files: bool) -> Mapping[str, int]:
        """Scan the open files. One on an unreachable file server blocks its thread, so only one scan runs at a time."""
        names = tuple(self._index.running)

        def scan() -> Mapping[str, int]:
            return deleted_file_usage(self.processes_by_name(names), self._index.root, files=files)

        if self._scans.available_tokens:
            with trio.move_on_after(OPEN_FILES_TIMEOUT_S):
                return await trio.to_thread.run_sync(scan, abandon_on_cancel=True, limiter=self._scans)
            log.warning("cannot measure the deleted files of tasks", why="a file system is not responding")
        return {}

    async def written_bytes(self) -> Mapping[str, int]:
        """Return the bytes that each running container has written to any disk, including its volumes."""
        names = tuple(self._index.running)

        def scan() -> Mapping[str, int]:
            return {name: written_bytes(pids) for name, pids in self.processes_by_name(names).items()}

        return await trio.to_thread.run_sync(scan, abandon_on_cancel=True)

    def processes_by_name(self, names: Iterable[str]) -> dict[str, Iterable[int]]:
        """Return the pids of each of these containers that still exists. This call blocks."""
        processes = {}
        for name in names:
            with suppress(OSError, KeyError):  # The container has been removed meanwhile.
                processes[name] = self._processes(name)
        return processes

    @abstractmethod
    def _processes(self, name: str) -> Iterable[int]:
        """Return the pids of a container's processes. This call blocks."""

    def pressure(self) -> Pressure | None:
        """Return the resource pressure of all containers together, or None if the kernel does not report it."""
        return None

    @abstractmethod
    def _sample(self, name: str) -> Usage:
        """Return a container's current usage. Raises OSError if the container is exiting."""


class UsageSum:
    """Adds up the usage of containers that have no common cgroup."""

    def __init__(self) -> None:
        self._counters_ns: dict[str, int] = {}
        self._total_ns = 0

    def add(self, containers: Mapping[str, Usage]) -> TotalUsage:
        """Add a sample of the running containers, and return the new total."""
        for name, usage in containers.items():
            self._total_ns += max(0, usage.cpu_ns - self._counters_ns.get(name, 0))
        self._counters_ns = {name: usage.cpu_ns for name, usage in containers.items()}
        return TotalUsage(sum(usage.memory_bytes for usage in containers.values()), self._total_ns)
