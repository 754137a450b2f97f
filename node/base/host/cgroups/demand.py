"""Measures how much CPU and memory a container wants, which can be more CPU and less memory than it uses.

Reads more and slower files than `Cgroups.usage`, so it is only for samples now and then. Waiting times come from the
kernel's pressure stall information, which only v2 has. Without a v2 hierarchy they count as 0.
"""

from __future__ import annotations

from typing import NamedTuple

from node.base.host.cgroups.files import read
from node.base.host.cgroups.groups import PAYLOAD, Cgroups
from node.base.host.cgroups.memory_pool import read_memory_stat, reclaimable_bytes, swapped_bytes


class Demand(NamedTuple):
    """Since the container's start: CPU used, and time in which something in it waited for a core. Memory now, without
    pages of files that can be taken back at once, and with what was swapped out."""

    cpu_ns: int
    waited_ns: int
    memory_bytes: int


def read_demand(cgroups: Cgroups, name: str) -> Demand:
    memory, cpu_ns, _ = cgroups.usage(name)
    return Demand(cpu_ns, _waited_ns(cgroups, name), max(0, memory + _memory_adjustment_bytes(cgroups, name)))


def _memory_adjustment_bytes(cgroups: Cgroups, name: str) -> int:
    """What its memory is more than the counter says: swapped pages less what the kernel can take back."""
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
    except OSError:  # not built in, switched off, or the container has no group there
        return 0
    return int(text.partition("\n")[0].rpartition("total=")[2] or 0) * 1000
