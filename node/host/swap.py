"""Read the state of the host's swap, and whether zram or zswap compresses it in memory."""

import re
from collections import Counter
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

from node.host.durable_file import read_text_or_empty

ZSWAP_RATIO_MAX = 2
"""The best compression that is assumed for further pages. It is the limit of the zbud allocator."""


class Swap(NamedTuple):
    """The state of the host's swap."""

    free_bytes: int = 0
    in_memory: float = 0.0
    """The average number of bytes in zram for each swapped byte."""
    compressor: str = ""
    """Either "zram", "zswap", or "" if swapped pages go to a disk."""
    compressible_bytes: int = 0
    """The part of `free_bytes` that the compressor receives."""
    in_zswap: float = 0.0
    """Like `in_memory`, for zswap's pool. Only cgroup v2 charges the pool to the owners of its pages."""


class _Device(NamedTuple):
    priority: int
    zram: str
    free_bytes: int
    used_bytes: int


def read_swap(root: Path = Path("/")) -> Swap:
    """Return the state of the swap of the host whose /proc and /sys are below `root`."""
    lines = read_text_or_empty(root / "proc/swaps").splitlines()[1:]  # The first line is a header.
    devices = sorted(map(_parse_device, lines), key=lambda device: (-device.priority, device.zram))
    if not devices:
        return Swap()
    free_bytes = sum(device.free_bytes for device in devices)
    used_bytes = sum(device.used_bytes for device in devices)
    zram_bytes = sum(_zram_bytes(root, device.zram) for device in devices if device.zram)
    in_memory = min(1.0, zram_bytes / used_bytes) if used_bytes else 0.0
    pool_bytes, stored_bytes = _zswap_usage(root)
    in_zswap = min(1.0, pool_bytes / used_bytes) if used_bytes else 0.0
    # The kernel fills devices in the order of their priority, so zram behind a disk receives nothing.
    if preferred := list(takewhile(lambda device: device.zram, devices)):
        return Swap(free_bytes, in_memory, "zram", sum(device.free_bytes for device in preferred), in_zswap)
    if read_text_or_empty(root / "sys/module/zswap/parameters/enabled").strip() == "Y":
        # A full pool sends pages to the disk.
        percent = int(read_text_or_empty(root / "sys/module/zswap/parameters/max_pool_percent") or 0)
        free_pool_bytes = max(0, _memory_info(root)["MemTotal"] * percent // 100 - pool_bytes)
        ratio = min(ZSWAP_RATIO_MAX, stored_bytes / pool_bytes) if stored_bytes and pool_bytes else 1
        return Swap(free_bytes, in_memory, "zswap", min(free_bytes, round(free_pool_bytes * ratio)), in_zswap)
    return Swap(free_bytes, in_memory, in_zswap=in_zswap)


def _memory_info(root: Path) -> Counter[str]:
    fields = re.findall(r"(\w+): +(\d+) kB", read_text_or_empty(root / "proc/meminfo"))
    return Counter({name: int(size_kib) * 1024 for name, size_kib in fields})


def _zswap_usage(root: Path) -> tuple[int, int]:
    """Return the size of zswap's pool, and the uncompressed size of its pages. The latter is 0 before Linux 5.19."""
    info = _memory_info(root)
    if "Zswap" in info:
        return info["Zswap"], info["Zswapped"]
    return int(read_text_or_empty(root / "sys/kernel/debug/zswap/pool_total_size") or 0), 0


def _parse_device(line: str) -> _Device:
    path, _, size_kib, used_kib, priority = line.rsplit(maxsplit=4)
    zram = Path(path).name if path.startswith("/dev/zram") else ""
    return _Device(int(priority), zram, (int(size_kib) - int(used_kib)) * 1024, int(used_kib) * 1024)


def _zram_bytes(root: Path, name: str) -> int:
    statistics = read_text_or_empty(root / "sys/block" / name / "mm_stat").split()
    return int(statistics[2]) if statistics else 0  # mem_used_total
