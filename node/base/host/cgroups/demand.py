"""Measure a container's demand for CPU and memory, which can be more CPU and less memory than it uses.

This reads more and slower files than `Cgroups.usage`, so use it only for occasional samples. Wait times come from the
kernel's pressure stall information, which requires a v2 hierarchy. Without one they are 0.
"""

from __future__ import annotations

from typing import NamedTuple

from node.base.host.cgroups.files import read
from node.base.host.cgroups.groups import PAYLOAD, Cgroups
from node.base.host.cgroups.memory_pool import read_memory_stat, reclaimable_bytes, swapped_bytes


class Demand(NamedTuple):
    """A sample of a container's resource demand."""

    cpu_ns: int
    """The CPU time used since the container started."""
    waited_ns: int
    """The time since the start during which some process in the container waited for a core."""
    memory_bytes: int
    """The current memory use, including swap and excluding immediately reclaimable file pages."""


def read_demand(cgroups: Cgroups, name: str) -> Demand:
    memory, cpu_ns, _ = cgroups.usage(name)
    return Demand(cpu_ns, _waited_ns(cgroups, name), max(0, memory + _memory_adjustment_bytes(cgroups, name)))


def _memory_adjustment_bytes(cgroups: Cgroups, name: str) -> int:
    """Return the amount to add to the memory counter: swapped bytes minus reclaimable bytes."""
    hierarchy, group = cgroups.layout.hierarchy_for("memory"), cgroups.directory("memory", name)
    if hierarchy is None or group is None:
        return 0
    fields = read_memory_stat(group)
    swapped = swapped_bytes(group, fields, unified=hierarchy.unified)
    return swapped - reclaimable_bytes(fields, unified=hierarchy.unified)


def _waited_ns(cgroups: Cgroups, name: str) -> int:
    unified = cgroups.layout.unified
    if unified is None:
        return 0
    try:
        text = read(unified.mount / cgroups.root / name / PAYLOAD / "cpu.pressure")
    except OSError:  # PSI is unavailable, or the container has no v2 group
        return 0
    return int(text.partition("\n")[0].rpartition("total=")[2] or 0) * 1000
