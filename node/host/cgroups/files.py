"""Read and write cgroup control files, and remove groups."""

import errno
import os
from contextlib import suppress
from pathlib import Path

from node.host.durable_file import closing_fd

READ_BYTES_MAX = 65_536


class CgroupError(Exception):
    """A cgroup operation failed. The message names the controller or file, and the value."""


def write(file: Path | str, value: str) -> None:
    """Write a value to a control file.

    This uses `os.write`, because a buffered file object reports the kernel's error too late for the caller to see it.
    """
    descriptor = os.open(file, os.O_WRONLY | os.O_TRUNC | os.O_CLOEXEC)
    try:
        os.write(descriptor, value.encode())
    finally:
        os.close(descriptor)


def read(file: Path | str, size: int = READ_BYTES_MAX) -> str:
    descriptor = os.open(file, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.read(descriptor, size).decode()
    finally:
        os.close(descriptor)


def remove_tree(path: Path | str, parent_fd: int | None = None) -> bool:
    """Remove a group and its descendants, leaves first. Return False if a group is still in use.

    The traversal uses file descriptors (`parent_fd` is the parent's), because a container can give its groups names
    that are too long for a single path.
    """
    if _try_rmdir(path, parent_fd):
        return True
    with suppress(FileNotFoundError), closing_fd(os.open(path, os.O_RDONLY | os.O_CLOEXEC, dir_fd=parent_fd)) as group:
        children = [entry.name for entry in os.scandir(group) if entry.is_dir(follow_symlinks=False)]
        return all(remove_tree(child, group) for child in children) and _try_rmdir(path, parent_fd)
    return True


def _try_rmdir(path: Path | str, parent_fd: int | None) -> bool:
    """Try to remove a group, and return whether it is gone.

    Most groups have no children by now, so `remove_tree` tries this before it lists them.
    """
    try:
        os.rmdir(path, dir_fd=parent_fd)
    except FileNotFoundError:
        return True
    except OSError as error:
        if error.errno not in (errno.EBUSY, errno.ENOTEMPTY):
            raise
        return False
    return True
