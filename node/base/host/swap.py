"""Measure the host's free swap space, and the memory that the swap itself uses if it is on zram."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

SWAPS, DISKS = Path("/proc/swaps"), Path("/sys/block")


class Swap(NamedTuple):
    """The state of the host's swap. `in_memory` is the average number of bytes of RAM that one swapped byte uses."""

    free_bytes: int
    in_memory: float


def read_swap(swaps: Path = SWAPS, disks: Path = DISKS) -> Swap:
    free = used = in_memory = 0
    for line in swaps.read_text(errors="replace").splitlines()[1:] if swaps.exists() else ():
        path, _, size_kib, used_kib, _ = line.rsplit(maxsplit=4)
        free, used = free + (int(size_kib) - int(used_kib) << 10), used + (int(used_kib) << 10)
        if path.startswith("/dev/zram"):
            in_memory += int((disks / Path(path).name / "mm_stat").read_text().split()[2])  # mem_used_total
    return Swap(free, min(1.0, in_memory / used) if used else 0.0)
