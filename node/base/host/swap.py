"""Read the state of the host's swap, and whether zram or zswap compresses it in memory."""

from __future__ import annotations

from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

from node.base.host.durable_file import read_text_or_empty


class Swap(NamedTuple):
    """The state of the host's swap."""

    free_bytes: int = 0
    in_memory: float = 0.0
    """The average number of bytes in zram for each swapped byte."""
    compressor: str = ""
    """Either "zram", "zswap", or "" if swapped pages go to a disk."""
    compressible_bytes: int = 0
    """The part of `free_bytes` that the compressor receives."""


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
    # The kernel fills devices in the order of their priority, so zram behind a disk receives nothing.
    if preferred := list(takewhile(lambda device: device.zram, devices)):
        return Swap(free_bytes, in_memory, "zram", sum(device.free_bytes for device in preferred))
    if read_text_or_empty(root / "sys/module/zswap/parameters/enabled").strip() == "Y":
        return Swap(free_bytes, in_memory, "zswap", free_bytes)
    return Swap(free_bytes, in_memory)


def _parse_device(line: str) -> _Device:
    path, _, size_kib, used_kib, priority = line.rsplit(maxsplit=4)
    zram = Path(path).name if path.startswith("/dev/zram") else ""
    return _Device(int(priority), zram, (int(size_kib) - int(used_kib)) * 1024, int(used_kib) * 1024)


def _zram_bytes(root: Path, name: str) -> int:
    statistics = read_text_or_empty(root / "sys/block" / name / "mm_stat").split()
    return int(statistics[2]) if statistics else 0  # mem_used_total
