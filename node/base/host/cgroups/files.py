"""Reads and writes files of control groups, and removes groups."""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from pathlib import Path

from node.base.host.durable_file import closing_fd

READ_BYTES_MAX = 65_536


class CgroupError(Exception):
    """The host's control groups cannot do what is asked: names the controller or the file, and the value."""


def write(file: Path | str, value: str) -> None:
    """os.write and not a file object: that one reports the kernel's refusal when nobody listens any more."""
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
    """rmdir from the leaves up; False where something is still in use.

    By descriptors (`above`: the parent's): the names that a container gave its groups may be too long for one path.
    """
    if _try_rmdir(path, parent_fd):
        return True
    with suppress(FileNotFoundError), closing_fd(os.open(path, os.O_RDONLY | os.O_CLOEXEC, dir_fd=parent_fd)) as group:
        children = [entry.name for entry in os.scandir(group) if entry.is_dir(follow_symlinks=False)]
        return all(remove_tree(child, group) for child in children) and _try_rmdir(path, parent_fd)
    return True


def _try_rmdir(path: Path | str, parent_fd: int | None) -> bool:
    """Most groups have no others below them by now, so that is tried before it is asked."""
    try:
        os.rmdir(path, dir_fd=parent_fd)
    except FileNotFoundError:
        return True
    except OSError as error:
        if error.errno not in (errno.EBUSY, errno.ENOTEMPTY):
            raise
        return False
    return True
