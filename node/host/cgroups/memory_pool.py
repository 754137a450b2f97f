"""Limit and measure the total memory of all containers.

The limit is set on the root of the agent's cgroup tree, so tasks cannot use the memory that is reserved for the host
and the agent. An individual task can also be capped below its own limit. If it exceeds that cap, only that task is
killed. The kernel enforces both limits without the agent.

v1 and v2 use different file names. Methods raise OSError if the container no longer exists.
"""

import ctypes
import re
import struct
from contextlib import suppress
from pathlib import Path

from node.host.cgroups.control_files import MEMORY_V1, MEMORY_V2, PAYLOAD_MARGIN_BYTES
from node.host.cgroups.files import read, write
from node.host.cgroups.groups import Cgroups
from node.host.cgroups.layouts import Hierarchy
from node.host.cgroups.limits import Limits
from node.host.cgroups.usage import read_memory, read_statistics
from node.host.cgroups.values import child_groups
from node.host.durable_file import closing_fd
from node.host.pidfds import open_pidfd
from node.host.swap import read_swap

MONITOR_BYTES = 4 << 20
PAGE_BYTES = 4096
RECLAIM_V2 = "memory.reclaim"
SWAP_V2 = "memory.swap.max"
THROTTLE_DIVISOR = 4
"""On v2, a container is throttled when only 1/THROTTLE_DIVISOR of its headroom remains, so that its cap can be raised
in time.
"""
SHARED_BYTES_MIN = 1 << 20
"""Less memory than this is not worth the page cache that reclaiming a whole group drops."""
RESIDENT_BYTES_MIN = 16 << 20
"""The room that `enforce_limit` leaves for the kernel memory that a kill does not free."""

_PROCESS_MADVISE = 440
_MADV_PAGEOUT = 21
_CALL_BYTES_MAX = 1 << 30
"""The kernel truncates a call to 2 GiB."""
_MAPPING = re.compile(rb"^([0-9a-f]+)-([0-9a-f]+) .*?^Anonymous: +(\d+) kB", re.MULTILINE | re.DOTALL)

_libc = ctypes.CDLL(None, use_errno=True)


class MemoryPool:
    """The memory that all containers below one cgroup root share. `hierarchy` has the memory controller."""

    def __init__(self, cgroups: Cgroups, hierarchy: Hierarchy) -> None:
        self._cgroups = cgroups
        self._unified = hierarchy.unified
        self._root = hierarchy.mount / cgroups.root

    def set_total_limit(self, size_bytes: int) -> None:
        """Limit the total memory of all containers.

        The limit leaves room for LXC's monitor. A task that requests all memory then reaches its own limit first, and
        fails as out of memory instead of counting as a victim of its node.
        """
        write(self._root / (MEMORY_V2 if self._unified else MEMORY_V1), _page_aligned(size_bytes + MONITOR_BYTES))

    def used_bytes(self) -> int:
        """Return the containers' memory that cannot be reclaimed immediately, including their compressed pages."""
        used, swapped = read_memory(self._root, unified=self._unified)
        if not swapped:
            return used
        swap = read_swap()
        return used + round(swapped * (swap.in_memory + (0 if self._unified else swap.in_zswap)))

    def swap_out(self, name: str) -> None:
        """Move a frozen container's memory to swap, even if it may not swap while running. This call blocks.

        v1 limits memory and swap together, so no limit needs to change. On v2, the swap limit is raised temporarily.
        Pages stay in swap after the limit is restored, so `enforce_limit` must count them.
        """
        group = self._payload(name)
        swap_limits = {
            path / SWAP_V2: read(path / SWAP_V2) for path in (group, *child_groups(group)) if _has_swap(path)
        }
        try:
            for file in swap_limits:
                write(file, read(group / MEMORY_V2))
            for pid in self._cgroups.processes(name):
                with suppress(ProcessLookupError, FileNotFoundError):  # It has exited.
                    page_out(pid)
            self._reclaim_shared_memory(group)
        finally:
            for file, value in swap_limits.items():
                write(file, value)

    def _reclaim_shared_memory(self, group: Path) -> None:
        """Swap out tmpfs files and the pages that forked processes share, which needs Linux 5.19 on v2.

        This drops the page cache too. A group that mainly holds programs, which others may be running, is skipped.
        """
        stat = read_statistics(group)
        if self._unified:
            swappable, mapped = stat["anon"] + stat["shmem"], stat["file_mapped"]
        else:
            swappable, mapped = stat["total_rss"] + stat["total_shmem"], stat["total_mapped_file"]
        if swappable < max(SHARED_BYTES_MIN, mapped):
            return
        if not self._unified:
            write(group / "memory.force_empty", "1")
        elif (group / RECLAIM_V2).exists():
            with suppress(BlockingIOError):  # Kernel memory cannot be swapped.
                write(group / RECLAIM_V2, read(group / "memory.current"))

    def exceeds_limit(self, name: str, limits: Limits) -> bool:
        """Return whether a container's memory and swap together exceed its limits, which `swap_out` permits on v2."""
        resident_bytes_max = self._resident_bytes_max(name, limits)
        return resident_bytes_max is not None and self.needed_bytes(name) > resident_bytes_max

    def enforce_limit(self, name: str, limits: Limits) -> None:
        """Make the kernel kill a process of a container that `exceeds_limit`. This call blocks.

        The limit is lowered only for a moment, because the container needs room to read its pages back from swap.
        """
        resident_bytes_max = self._resident_bytes_max(name, limits)
        if resident_bytes_max is None:
            return
        file = self._payload(name) / MEMORY_V2
        former_limit = read(file).strip()
        lowered_limit = _page_aligned(max(resident_bytes_max, RESIDENT_BYTES_MIN))
        try:
            write(file, lowered_limit)
        finally:
            if read(file).strip() == lowered_limit:  # Otherwise a cap or an update has replaced it meanwhile.
                write(file, former_limit)

    def _resident_bytes_max(self, name: str, limits: Limits) -> int | None:
        """Return the memory that a container may use beside its swapped pages, or None if the kernel enforces that."""
        group = self._payload(name)
        if not (self._unified and limits.memory_bytes and _has_swap(group)):
            return None
        excess_bytes = int(read(group / "memory.swap.current")) - limits.swap_bytes
        if excess_bytes <= 0:
            return None
        stat = read_statistics(group)
        counted_twice = stat.get("swapcached", 0) + stat.get("zswap", 0)
        return limits.memory_bytes - excess_bytes + counted_twice

    def needed_bytes(self, name: str) -> int:
        return read_memory(self._payload(name), unified=self._unified).used_bytes

    def oom_kills(self, name: str) -> int:
        """Return how many processes of a container the kernel has killed. v1 counts a kill only in its own group."""
        group = self._payload(name)
        if self._unified:
            files = [group / "memory.events"]
        else:
            files = [counted / "memory.oom_control" for counted in (group, *child_groups(group))]
        lines = (line for file in files for line in read(file).splitlines())
        return sum(int(line.split()[1]) for line in lines if line.startswith("oom_kill "))

    def cap(self, name: str, limits: Limits, size_bytes: int, *, firm: bool) -> None:
        """Temporarily cap a container's memory at `size_bytes`. Pass 0 to restore the container's own limits.

        If the kernel supports it, the container is throttled before it reaches the cap, so that a fast-growing
        container can get more memory before it is killed. `firm` means that no more memory is available. A container is
        never killed for memory that it already uses.
        """
        group = self._payload(name)
        size_bytes = min(size_bytes or limits.memory_bytes, limits.memory_bytes)
        if not self._unified:
            with suppress(OSError):  # usage is already higher, as the next poll will see
                write(group / MEMORY_V1, str(int(_page_aligned(size_bytes)) - PAYLOAD_MARGIN_BYTES))
            return
        throttle_bytes = limits.memory_high_bytes
        if size_bytes < limits.memory_bytes:
            needed = self.needed_bytes(name)
            size_bytes = max(size_bytes, needed + PAYLOAD_MARGIN_BYTES)
            threshold_bytes = size_bytes if firm else size_bytes - (size_bytes - needed) // THROTTLE_DIVISOR
            throttle_bytes = min(threshold_bytes, throttle_bytes or threshold_bytes)
        high_limit = _page_aligned(throttle_bytes) if throttle_bytes else "max"
        write(group / "memory.high", high_limit)
        write(group / MEMORY_V2, _page_aligned(size_bytes))

    def _payload(self, name: str) -> Path:
        payload = self._cgroups.directory("memory", name)
        assert payload is not None, "the memory controller exists"
        return payload


def _has_swap(group: Path) -> bool:
    return (group / SWAP_V2).exists()


def _page_aligned(size_bytes: int) -> str:
    pages_min = PAYLOAD_MARGIN_BYTES // PAGE_BYTES + 1  # A page must remain after `cap` subtracts the margin.
    pages = max(pages_min, size_bytes // PAGE_BYTES)
    return str(pages * PAGE_BYTES)


def page_out(pid: int) -> None:
    """Move a process's anonymous pages to swap. This call blocks. Raises OSError if the process has exited.

    The kernel skips pages that several processes map, as after a fork. It refuses locked mappings, which is not an
    error here. The caller measures what remains.

    Reclaiming a whole cgroup also drops its page cache. An image's programs are charged to the first container that
    reads them, so all other containers of that image would have to read them from the disk again.
    """
    with closing_fd(open_pidfd(pid)) as process:
        for first, last, anonymous_kib in _MAPPING.findall(Path(f"/proc/{pid}/smaps").read_bytes()):
            if int(anonymous_kib):
                end = int(last, 16)
                for start in range(int(first, 16), end, _CALL_BYTES_MAX):
                    vector = struct.pack("PN", start, min(end - start, _CALL_BYTES_MAX))
                    _libc.syscall(_PROCESS_MADVISE, process, vector, ctypes.c_size_t(1), _MADV_PAGEOUT, 0)
