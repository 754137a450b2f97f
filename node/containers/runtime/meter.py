"""Measure the resource usage of containers."""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import suppress

from node.base.host.cgroups import Demand
from node.base.host.disk_usage import usage_by_directory
from node.base.host.inventory import Pressure
from node.containers.runtime.directory import strip_removal_marker
from node.containers.runtime.index import ContainerIndex
from node.containers.runtime.protocol import (
    Usage,
)


class Meter(ABC):
    def __init__(self, index: ContainerIndex) -> None:
        self._index = index

    def usage(self) -> Mapping[str, Usage]:
        """Return the current usage of all running containers, by name, and record when they were last seen."""
        samples = {}
        with suppress(OSError):  # A read-only disk is reported elsewhere.
            if self._index.running:
                os.utime(self._index.root)
        for name in self._index.running:
            with suppress(OSError, ValueError):
                samples[name] = self._sample(name)
        return samples

    async def disk_usage(self, *, files: bool = False) -> Mapping[str, int]:
        """Return each container's disk usage by name, in bytes or as a number of files.

        Containers that are being removed are included. This call scans all their files and can be slow. Raises OSError
        on failure.
        """
        amounts = await usage_by_directory(self._index.root, files=files)
        return {strip_removal_marker(name): amount for name, amount in amounts.items()}

    def demand(self) -> Mapping[str, Demand]:
        """Return the demand of all running containers.

        This costs several times as much as `usage`, so call it rarely.
        """
        return {name: demand for name in self._index.running if (demand := self.demand_of(name)) is not None}

    def demand_of(self, name: str) -> Demand | None:
        """Return one container's demand, or None if it is not running."""
        with suppress(OSError, ValueError):
            return self._demand(name)
        return None

    def pressure(self) -> Pressure | None:
        """Return the resource pressure of all containers together, or None if the kernel does not report it."""
        return None

    @abstractmethod
    def _sample(self, name: str) -> Usage:
        """Return a container's current usage. Raises OSError if the container is exiting."""

    def _demand(self, name: str) -> Demand:
        """Return a container's demand. The default implementation returns its usage."""
        usage = self._sample(name)
        return Demand(usage.cpu_ns, 0, usage.memory_bytes)
