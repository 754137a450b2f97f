"""Find the disk that holds a path, as the MAJOR:MINOR number that the kernel's block I/O controllers use.

The result is always a whole disk, because partitions have no limits of their own. A file system without a device
(tmpfs, overlay or a network file system) has no disk. This module only reads /sys/dev/block.
"""

import os
import stat
from pathlib import Path

from node.host.durable_file import read_text_or_empty

BLOCK = Path("/sys/dev/block")


def whole_disk(path: Path, block: Path = BLOCK) -> str | None:
    """Return MAJOR:MINOR of the disk that holds a block device, file or directory, or None if there is no disk."""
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
    """Return the name of the disk's I/O scheduler, or "none" if it has no scheduler."""
    text = read_text_or_empty(block / disk / "queue" / "scheduler")
    # The active scheduler is in brackets, as in `none [mq-deadline] bfq`.
    _, _, rest = text.partition("[")
    name, _, _ = rest.partition("]")
    return name or "none"
