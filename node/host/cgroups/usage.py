"""Read the usage counters of cgroups, on v1 and v2.

This module defines used memory for the whole agent: all memory that is charged to a group, minus the caches that the
kernel reclaims before it kills a process. Files in tmpfs and shared memory therefore count, and the page cache does
not. `supervise_memory.c` applies the same definition to a task's peak.
"""

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from node.host.cgroups.files import read, write
from node.host.cgroups.layouts import Layout

COUNTER_BYTES = 256
STAT_BYTES = 8192
RECLAIMABLE_V1 = ("total_inactive_file", "total_active_file")
RECLAIMABLE_V2 = ("inactive_file", "active_file", "slab_reclaimable")
"""The memory.stat fields that count reclaimable memory in a group and its descendants."""


class Memory(NamedTuple):
    used_bytes: int
    swapped_bytes: int


def read_memory(directory: Path | str, *, unified: bool) -> Memory:
    """Return the memory usage of a group and its descendants. Raises OSError if the group does not exist."""
    counter = f"{directory}/{'memory.current' if unified else 'memory.usage_in_bytes'}"
    charged = int(read(counter, COUNTER_BYTES))
    stat = "\n" + read(f"{directory}/memory.stat", STAT_BYTES)  # `_field` expects a newline before each name.
    reclaimable_fields = RECLAIMABLE_V2 if unified else RECLAIMABLE_V1
    reclaimable = sum(_field(stat, name) for name in reclaimable_fields)
    swapped = _swapped_v2(directory) if unified else _field(stat, "total_swap")
    return Memory(max(0, charged - reclaimable), swapped)


def read_statistics(directory: Path) -> dict[str, int]:
    """Return all fields of a group's memory.stat."""
    lines = read(directory / "memory.stat", STAT_BYTES).splitlines()
    return {name: int(value) for name, value in map(str.split, lines)}


def _swapped_v2(directory: Path | str) -> int:
    try:
        return int(read(f"{directory}/memory.swap.current", COUNTER_BYTES))
    except FileNotFoundError:  # The kernel does not account for swap.
        return 0


def _field(stat: str, name: str) -> int:
    """Return one field of memory.stat, or 0 if it is absent. Searching is much faster than parsing every line."""
    _, _, rest = stat.partition(f"\n{name} ")
    value, _, _ = rest.partition("\n")
    return int(value or 0)


class Counters:
    """The counters of the groups below `root`.

    A `group` is a path relative to the root, and "" is the root itself. A counter is 0 if the host lacks its
    controller. Methods raise OSError if the group does not exist.
    """

    def __init__(self, layout: Layout, root: str) -> None:
        self._root = root
        self._memory = layout.hierarchy_for("memory")
        self._cpuacct = layout.hierarchy_for("cpuacct")
        self._pids = layout.hierarchy_for("pids")
        self._unified = layout.unified

    def memory(self, group: str) -> Memory:
        if self._memory is None:
            return Memory(0, 0)
        return read_memory(f"{self._memory.mount}/{self._root}/{group}", unified=self._memory.unified)

    def charged_and_peak_bytes(self, group: str) -> tuple[int, int]:
        """Return a group's memory including caches, and its peak. The peak is 0 on v2 before Linux 5.19."""
        if self._memory is None:
            return 0, 0
        mount = self._memory.mount
        if not self._memory.unified:
            charged_bytes = int(self._read(mount, group, "memory.usage_in_bytes"))
            return charged_bytes, int(self._read(mount, group, "memory.max_usage_in_bytes"))
        charged_bytes = int(self._read(mount, group, "memory.current"))
        try:
            return charged_bytes, int(self._read(mount, group, "memory.peak"))
        except FileNotFoundError:
            return charged_bytes, 0

    def reset(self, group: str) -> None:
        """Reset a group's CPU time and memory peaks, but not those of its ancestors. Only v1 supports this."""
        peaks = [(self._memory, f"memory{kind}.max_usage_in_bytes") for kind in ("", ".memsw", ".kmem")]
        for hierarchy, file in ((self._cpuacct, "cpuacct.usage"), *peaks):
            if hierarchy is not None and not hierarchy.unified:
                with suppress(FileNotFoundError):  # A kernel can lack swap or kernel memory accounting.
                    write(f"{hierarchy.mount}/{self._root}/{group}/{file}", "0")

    def cpu_ns(self, group: str) -> int:
        """Return the CPU time of a group, including descendants that have been removed."""
        if self._cpuacct is not None:
            return int(self._read(self._cpuacct.mount, group, "cpuacct.usage"))
        if self._unified is not None:
            words = self._read(self._unified.mount, group, "cpu.stat").split()
            return int(words[1]) * 1000  # The file starts with `usage_usec N`.
        return 0

    def pids(self, group: str) -> int:
        if self._pids is None:
            return 0
        return int(self._read(self._pids.mount, group, "pids.current"))

    def refused_forks(self, group: str, child: str) -> int:
        """Return how often the process limit of a group has prevented a new process in its `child`.

        The count is in the deepest group that has the pids controller. On v2, that can be the parent.
        """
        if self._pids is not None:
            for candidate in (f"{group}/{child}", group):
                with suppress(FileNotFoundError):
                    return _field("\n" + self._read(self._pids.mount, candidate, "pids.events"), "max")
        return 0

    def waited_ns(self, group: str) -> int | None:
        """Return the time in which a process waited for a core, or None without pressure stall information (PSI)."""
        if self._unified is None:
            return None
        try:
            text = self._read(self._unified.mount, group, "cpu.pressure")
        except OSError:  # PSI is disabled, or the container has no v2 group.
            return None
        first_line, _, _ = text.partition("\n")
        _, _, total_us = first_line.rpartition("total=")
        return int(total_us) * 1000

    def _read(self, mount: Path, group: str, file: str) -> str:
        return read(f"{mount}/{self._root}/{group}/{file}", COUNTER_BYTES)
