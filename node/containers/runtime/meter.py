"""Measure the resource usage of containers."""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import suppress

from node.base.host.disk_usage import usage_by_directory
from node.base.host.inventory import Pressure
from node.containers.runtime.directory import strip_removal_marker
from node.containers.runtime.index import ContainerIndex
from node.containers.runtime.protocol import TotalUsage, Usage


class Meter(ABC):
    def __init__(self, index: ContainerIndex) -> None:
        self._index = index

    def usage(self) -> Mapping[str, Usage]:
        """Return the current usage of all running containers, by name, and record when they were last seen."""
        with suppress(OSError):  # A read-only disk is reported elsewhere.
            if self._index.running:
                os.utime(self._index.root)
        return {name: usage for name in self._index.running if (usage := self.usage_of(name)) is not None}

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

        Containers that are being removed are included. This call scans all their files and can be slow. Raises OSError
        on failure.
        """
        amounts = await usage_by_directory(self._index.root, files=files)
        return {strip_removal_marker(name): amount for name, amount in amounts.items()}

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
