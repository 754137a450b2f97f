"""Detect directories that are stored in memory, so that a reboot erases them."""

import os
import re
from pathlib import Path

from node.host.mounts.mount_calls import Mount, list_mounts

MEMORY_FILE_SYSTEMS = ("tmpfs", "ramfs", "rootfs")
_MEMORY_DEVICE = re.compile(r"/dev/z?ram\d+")
_UPPER_DIRECTORY = re.compile(r"(?:^|,)upperdir=([^,]+)")


def is_in_memory(directory: Path, table: bytes | None = None) -> bool:
    """Return whether a directory, which need not exist, is in memory. `table` is the content of /proc/self/mountinfo.

    An overlay is judged by its writable layer. It counts as a disk if that layer's mount is not visible.
    """
    mounts = list_mounts(table)
    mount = _mount_of(os.path.realpath(directory), mounts)
    if mount is not None and mount.kind == "overlay":
        upper_directory = _UPPER_DIRECTORY.search(mount.options)
        if upper_directory:
            mount = _mount_of(upper_directory[1], mounts)
    if mount is None:
        return False
    return mount.kind in MEMORY_FILE_SYSTEMS or bool(_MEMORY_DEVICE.fullmatch(mount.source))


def _mount_of(path: str, mounts: list[Mount]) -> Mount | None:
    enclosing_mounts = [mount for mount in reversed(mounts) if Path(path).is_relative_to(mount.point)]
    return max(enclosing_mounts, key=lambda mount: len(mount.point), default=None)
