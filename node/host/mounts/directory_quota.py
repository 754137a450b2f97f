"""Limit the size of a directory with file system quotas.

This module uses qgroups on btrfs and project quotas on ext4 and XFS. The host's operator must have enabled them.
"""

import ctypes
import errno
import fcntl
import os
import struct
from contextlib import AbstractContextManager, suppress
from pathlib import Path

from node.host.durable_file import closing_fd

_SUBVOLUME_CREATE = 0x5000940E
_QGROUP_LIMIT = 0x8030942B
_GET_ATTRIBUTES = 0x801C581F
_SET_ATTRIBUTES = 0x401C5820
"""ioctl numbers from linux/btrfs.h and linux/fs.h."""
_SUBVOLUME_INODE = 256
_LIMIT_MAX_REFERENCED = 1
_ATTRIBUTES = struct.Struct("=5I8x")
_PROJECT_INHERIT = 0x200
"""The flag that makes new files below a directory inherit its project."""
_QUOTACTL_FD = 443
_SET_PROJECTS_QUOTA = 0x800008 << 8 | 2  # QCMD(Q_SETQUOTA, PRJQUOTA)
_BLOCK_BYTES = 1024
_BLOCKS_ARE_SET = 1
_PROJECT_ID_BASE = 1 << 31
"""The first project id that Fofoca uses. It is above the ids that operators assign to their own projects."""

_libc = ctypes.CDLL(None, use_errno=True)


def create_with_quota(directory: Path, bytes_max: int) -> bool:
    """Create the directory if necessary and limit its size to `bytes_max`. Return whether the quota was set."""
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
            _, _, _, project, _ = _attributes(parent)
            flags, extent_size, extent_count, _, cow_extent_size = _attributes(descriptor)
            fcntl.ioctl(
                descriptor,
                _SET_ATTRIBUTES,
                _ATTRIBUTES.pack(flags, extent_size, extent_count, project, cow_extent_size),
            )
        directory.rename(directory.with_name(name))


def _opened(directory: Path) -> AbstractContextManager[int]:
    return closing_fd(os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))


def _attributes(descriptor: int) -> tuple[int, ...]:
    """Return the fields of the inode's `struct fsxattr`."""
    return _ATTRIBUTES.unpack(fcntl.ioctl(descriptor, _GET_ATTRIBUTES, bytes(_ATTRIBUTES.size)))


def _create(directory: Path) -> None:
    """Create the directory as a btrfs subvolume if possible, because only subvolumes have a qgroup."""
    with _opened(directory.parent) as parent:
        try:
            fcntl.ioctl(parent, _SUBVOLUME_CREATE, bytearray(struct.pack("=q4088s", 0, os.fsencode(directory.name))))
        except OSError:
            directory.mkdir(exist_ok=True)
    directory.chmod(0o700)


def _set_qgroup_quota(descriptor: int, inode: int, bytes_max: int) -> bool:
    if inode == _SUBVOLUME_INODE:  # otherwise the enclosing subvolume would be limited
        fcntl.ioctl(descriptor, _QGROUP_LIMIT, struct.pack("=6Q", 0, _LIMIT_MAX_REFERENCED, bytes_max, 0, 0, 0))
        return True
    raise OSError


def _set_project_quota(descriptor: int, inode: int, bytes_max: int) -> bool:
    """Assign the directory to its own project, numbered after its inode, and set that project's quota.

    Files that already exist below the directory do not count towards the quota.
    """
    project = _PROJECT_ID_BASE + inode % _PROJECT_ID_BASE
    flags, extent_size, extent_count, _, cow_extent_size = _attributes(descriptor)
    attributes = _ATTRIBUTES.pack(flags | _PROJECT_INHERIT, extent_size, extent_count, project, cow_extent_size)
    fcntl.ioctl(descriptor, _SET_ATTRIBUTES, attributes)
    # A `struct if_dqblk` with only the hard limit on blocks.
    quota = struct.pack("=8QI4x", bytes_max // _BLOCK_BYTES, 0, 0, 0, 0, 0, 0, 0, _BLOCKS_ARE_SET)
    if _libc.syscall(_QUOTACTL_FD, descriptor, _SET_PROJECTS_QUOTA, ctypes.c_uint(project), quota):
        raise OSError(ctypes.get_errno(), "quotactl_fd")
    return True
