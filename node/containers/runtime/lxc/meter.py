"""Measure LXC containers through their cgroups."""

from collections.abc import Mapping

from node.containers.runtime.lxc.parts import LxcParts
from node.containers.runtime.lxc.paths import CONTAINER_GROUP
from node.containers.runtime.meter import Meter
from node.containers.runtime.protocol import TotalUsage, Usage
from node.host.cgroups import PAYLOAD
from node.host.cgroups.memory_pool import MemoryPool
from node.host.inventory import Pressure, read_pressure


class CgroupMeter(Meter):
    def __init__(self, parts: LxcParts) -> None:
        super().__init__(parts.index)
        self._cgroups = parts.cgroups
        self._warm = parts.warm
        memory = parts.cgroups.layout.hierarchy_for("memory")
        self._pool = MemoryPool(parts.cgroups, memory) if memory else None

    def total(self) -> TotalUsage:
        """Read the root group, which includes the shortest tasks. The cost does not depend on their number."""
        memory_bytes = self._pool.used_bytes() if self._pool else 0
        return TotalUsage(memory_bytes, self._cgroups.counters.cpu_ns(""))

    async def disk_usage(self, *, files: bool = False) -> Mapping[str, int]:
        amounts = await super().disk_usage(files=files)
        return {name: amount + amounts.get(self._warm.occupied_container(name), 0) for name, amount in amounts.items()}

    def pressure(self) -> Pressure | None:
        unified = self._cgroups.layout.unified
        if unified is None:
            return None
        return read_pressure(unified.mount / self._cgroups.root, ".pressure")

    def _processes(self, name: str) -> set[int]:
        return self._cgroups.payload_processes(self._warm.container_of(name))

    def _sample(self, name: str) -> Usage:
        counters = self._cgroups.counters
        container = self._warm.container_of(name)
        group = f"{container}/{PAYLOAD}"
        pids = counters.pids(group)
        if not pids:
            raise ProcessLookupError(name)
        memory = counters.memory(group)
        previous_cpu_ns, peak_bytes, oom_kills = self._index.directory(name).recorded_usage()
        return Usage(
            memory_bytes=memory.used_bytes,
            cpu_ns=max(0, counters.cpu_ns(group) - previous_cpu_ns),
            pids=pids,
            waited_ns=counters.waited_ns(group),
            swapped_bytes=memory.swapped_bytes,
            peak_bytes=peak_bytes,
            oom_kills=oom_kills,
            # A warm container's count includes earlier tasks.
            refused_forks=counters.refused_forks(group, CONTAINER_GROUP) if container == name else 0,
        )
