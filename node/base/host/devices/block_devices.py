"""Finds the disk that a path is on, as MAJOR:MINOR of the whole disk, for the kernel's block I/O controllers.

Reads /sys/dev/block; writes nothing. Partitions have no limits of their own. A file system without a device (tmpfs,
overlay, a network's) is on no disk.
"""

from __future__ import annotations

import os
import stat
from pathlib import Path

from node.base.host.durable_file import read_text_or_empty

BLOCK = Path("/sys/dev/block")


def whole_disk(path: Path, block: Path = BLOCK) -> str | None:
    """Return the disk of a block device, or the one that holds a file or directory; None where there is none."""
    try:
        status = path.stat()
    except OSError:
        return None
    number = status.st_rdev if stat.S_ISBLK(status.st_mode) else status.st_dev
    directory = block / f"{os.major(number)}:{os.minor(number)}"
    if (directory / "partition").exists():
        directory = directory.resolve().parent
    if not (directory / "queue").exists():
        return None
    return (directory / "dev").read_text().strip()


def scheduler(disk: str, block: Path = BLOCK) -> str:
    """Return the name of the disk's I/O scheduler; "none" where it has none."""
    text = read_text_or_empty(block / disk / "queue" / "scheduler")
    return text.partition("[")[2].partition("]")[0] or "none"
