"""Bounds the memory of all containers together, and tells how much of it is left.

The bound is on the root of our tree, so whatever tasks do, the host and the agent keep their reserve. Below it a task
may be held under its own limit: then only that task is killed when it wants more. The kernel keeps all that without us.
Files that it could read again count as free memory, also those in use: it takes them back before it kills anybody. v1
and v2 name the files differently. Raises OSError for a container that is gone.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from node.base.host.cgroups.control_files import MEMORY_V1, MEMORY_V2, PAYLOAD_MARGIN_BYTES
from node.base.host.cgroups.files import read, write
from node.base.host.cgroups.groups import Cgroups
from node.base.host.cgroups.layouts import Hierarchy
from node.base.host.cgroups.limits import Limits
from node.base.host.cgroups.values import child_groups, read_number
from node.base.host.swap import read_swap

PAGE_BYTES = 4096
RECLAIMABLE_V1 = ("total_inactive_file", "total_active_file")
RECLAIMABLE_V2 = ("inactive_file", "active_file", "slab_reclaimable")
"""Of memory.stat, for a group with all below it. Files in memory are not among them: these count as their writer's."""
RECLAIM_V2, SWAP_V2 = "memory.reclaim", "memory.swap.max"
THROTTLE_DIVISOR = 4
"""v2 slows a container down once it has used all but 1/SLOWED of its room to grow, so that it can be given more in
time.
"""


class MemoryPool:
    """The memory below one root of control groups, in the hierarchy with the memory controller."""

    def __init__(self, cgroups: Cgroups, hierarchy: Hierarchy) -> None:
        self._cgroups = cgroups
        self._unified = hierarchy.unified
        self._root = hierarchy.mount / cgroups.root

    def set_total_limit(self, size_bytes: int) -> None:
        """Let all containers together have no more than this."""
        write(self._root / (MEMORY_V2 if self._unified else MEMORY_V1), _page_aligned(size_bytes))

    def used_bytes(self) -> int:
        """Return what containers have that can't be taken back at once, with what zram keeps of theirs."""
        fields = read_memory_stat(self._root)
        swapped = swapped_bytes(self._root, fields, unified=self._unified)
        return self._needed(self._root, fields) + (round(swapped * read_swap().in_memory) if swapped else 0)

    def swap_free_bytes(self) -> int:
        """Return how much `swap_out` could move; v2 can be asked to from Linux 5.19 on."""
        supported = not self._unified or all((self._root / name).exists() for name in (RECLAIM_V2, SWAP_V2))
        return read_swap().free_bytes if supported else 0

    def swap_out(self, name: str) -> None:
        """Move what a frozen container holds to swap, as far as the kernel can, though it may not swap while it runs.

        v1 bounds memory and swap together. v2 permits swap for the moment, and leaves there what is above its bound.
        """
        group = self._payload(name)
        if not self._unified:
            write(group / "memory.force_empty", "1")
            return
        swap_limits = {
            each / SWAP_V2: read(each / SWAP_V2) for each in (group, *child_groups(group)) if _has_swap(each)
        }
        try:
            for file in swap_limits:
                write(file, read(group / MEMORY_V2))
            with suppress(BlockingIOError):  # it got less than all, as ever: some is the kernel's own
                write(group / RECLAIM_V2, read(group / "memory.current"))
        finally:
            for file, value in swap_limits.items():
                write(file, value)

    def needed_bytes(self, name: str) -> int:
        group = self._payload(name)
        return self._needed(group, read_memory_stat(group))

    def cap(self, name: str, limits: Limits, size_bytes: int, *, firm: bool) -> None:
        """Let a container have no more than this for now; 0: as its own limits say.

        Where the kernel can, it slows the container down first, so that one that grows fast can get more before it is
        killed. `firm`: there is no more to give. No container is killed for the memory that it has already.
        """
        group, size_bytes = self._payload(name), min(size_bytes or limits.memory_bytes, limits.memory_bytes)
        if not self._unified:
            with suppress(OSError):  # more than this is in use by now, which the next look will see
                write(group / MEMORY_V1, str(int(_page_aligned(size_bytes)) - PAYLOAD_MARGIN_BYTES))
            return
        throttle_bytes = limits.memory_high_bytes
        if size_bytes < limits.memory_bytes:
            needed = self._needed(group, read_memory_stat(group))
            size_bytes = max(size_bytes, needed + PAYLOAD_MARGIN_BYTES)
            threshold_bytes = size_bytes if firm else size_bytes - (size_bytes - needed) // THROTTLE_DIVISOR
            throttle_bytes = min(threshold_bytes, throttle_bytes or threshold_bytes)
        write(group / "memory.high", _page_aligned(throttle_bytes) if throttle_bytes else "max")
        write(group / MEMORY_V2, _page_aligned(size_bytes))

    def _payload(self, name: str) -> Path:
        payload = self._cgroups.directory("memory", name)
        assert payload is not None, "the memory controller exists"
        return payload

    def _needed(self, group: Path, fields: Mapping[str, int]) -> int:
        used = int(read(group / ("memory.current" if self._unified else "memory.usage_in_bytes")))
        return max(0, used - reclaimable_bytes(fields, unified=self._unified))


def read_memory_stat(group: Path) -> dict[str, int]:
    """Return a group's memory.stat."""
    lines = read(group / "memory.stat").splitlines()
    return {name: int(value) for name, _, value in (line.partition(" ") for line in lines)}


def reclaimable_bytes(fields: Mapping[str, int], *, unified: bool) -> int:
    """Return what the kernel can take back of a group's memory, by its `statistics`."""
    return sum(fields.get(name, 0) for name in (RECLAIMABLE_V2 if unified else RECLAIMABLE_V1))


def swapped_bytes(group: Path, fields: Mapping[str, int], *, unified: bool) -> int:
    """Return what a group has in swap, by its `statistics`."""
    return read_number(group / "memory.swap.current") if unified else fields.get("total_swap", 0)


def _has_swap(group: Path) -> bool:
    return (group / SWAP_V2).exists()


def _page_aligned(size_bytes: int) -> str:
    return str(max(PAYLOAD_MARGIN_BYTES // PAGE_BYTES + 1, size_bytes // PAGE_BYTES) * PAGE_BYTES)
