"""Folders that the file system itself keeps from growing beyond a size: by qgroups on btrfs, by project quotas on ext4
and XFS, where the host's operator has switched them on.

Owns the kernel's calls for that. Knows nothing of whose folders they are.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import struct
from contextlib import AbstractContextManager, suppress
from pathlib import Path

from node.base.host.durable_file import closing_fd

_SUBVOLUME_CREATE, _QGROUP_LIMIT, _GET_ATTRIBUTES, _SET_ATTRIBUTES = 0x5000940E, 0x8030942B, 0x801C581F, 0x401C5820
"""ioctls of linux/btrfs.h and linux/fs.h."""
_SUBVOLUME_INODE = 256
_LIMIT_MAX_REFERENCED = 1
_ATTRIBUTES = struct.Struct("=5I8x")
_PROJECT_INHERIT = 0x200
"""Files below a folder with this flag belong to its project."""
_QUOTACTL_FD, _SET_PROJECTS_QUOTA = 443, 0x800008 << 8 | 2
_BLOCK_BYTES, _BLOCKS_ARE_SET = 1024, 1
_PROJECT_ID_BASE = 1 << 31
"""Above the numbers that operators give to projects of their own."""

_libc = ctypes.CDLL(None, use_errno=True)


def create_with_quota(directory: Path, bytes_max: int) -> bool:
    """Make the folder unless it is there, and return whether no more than this fits below it from now on."""
    if not directory.exists():
        _create(directory)
    with _opened(directory) as descriptor:
        inode = os.fstat(descriptor).st_ino
        for set_quota in (_set_qgroup_quota, _set_project_quota):
            with suppress(OSError):
                return set_quota(descriptor, inode, bytes_max)
    return False


def rename_in_place(directory: Path, name: str) -> None:
    """Rename a directory within its parent, even if it is older than the parent's project quota. Raises OSError.

    The kernel refuses to rename an inode into a directory of another project, so the inode joins that project first.
    Its inheritance flag stays unset, because renames of the old files inside it would fail in the same way.
    """
    try:
        directory.rename(directory.with_name(name))
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        with _opened(directory.parent) as parent, _opened(directory) as descriptor:
            project = _attributes(parent)[3]
            flags, extent, extents, _, copied = _attributes(descriptor)
            fcntl.ioctl(descriptor, _SET_ATTRIBUTES, _ATTRIBUTES.pack(flags, extent, extents, project, copied))
        directory.rename(directory.with_name(name))


def _opened(directory: Path) -> AbstractContextManager[int]:
    return closing_fd(os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))


def _attributes(descriptor: int) -> tuple[int, ...]:
    """Return the fields of the inode's `struct fsxattr`."""
    return _ATTRIBUTES.unpack(fcntl.ioctl(descriptor, _GET_ATTRIBUTES, bytes(_ATTRIBUTES.size)))


def _create(directory: Path) -> None:
    """Make a subvolume where there is such a thing: only these have a qgroup."""
    with _opened(directory.parent) as parent:
        try:
            fcntl.ioctl(parent, _SUBVOLUME_CREATE, bytearray(struct.pack("=q4088s", 0, os.fsencode(directory.name))))
        except OSError:
            directory.mkdir(exist_ok=True)
    directory.chmod(0o700)


def _set_qgroup_quota(descriptor: int, inode: int, bytes_max: int) -> bool:
    if inode == _SUBVOLUME_INODE:  # else it would be the limit of all that is around it
        fcntl.ioctl(descriptor, _QGROUP_LIMIT, struct.pack("=6Q", 0, _LIMIT_MAX_REFERENCED, bytes_max, 0, 0, 0))
        return True
    raise OSError


def _set_project_quota(descriptor: int, inode: int, bytes_max: int) -> bool:
    """Give the folder a project of its own, called after its inode. What was below it before does not count."""
    project = _PROJECT_ID_BASE | inode & (_PROJECT_ID_BASE - 1)
    flags, extent, extents, _, copied = _attributes(descriptor)
    attributes = _ATTRIBUTES.pack(flags | _PROJECT_INHERIT, extent, extents, project, copied)
    fcntl.ioctl(descriptor, _SET_ATTRIBUTES, attributes)
    quota = struct.pack("=8QI4x", bytes_max // _BLOCK_BYTES, 0, 0, 0, 0, 0, 0, 0, _BLOCKS_ARE_SET)
    if _libc.syscall(_QUOTACTL_FD, descriptor, _SET_PROJECTS_QUOTA, ctypes.c_uint(project), quota):
        raise OSError(ctypes.get_errno(), "quotactl_fd")
    return True
