"""Wrappers for descriptor-based mount system calls, and a reader for the mount table.

The calls are openat2(2), open_tree(2), mount_setattr(2), move_mount(2) and umount2(2). They are made directly, because
Python has no bindings and only recent versions of util-linux support them. They require Linux 5.12. Their numbers and
flags are the same on every architecture.
"""

import ctypes
import errno
import os
import re
import struct
from functools import cache
from pathlib import Path
from typing import NamedTuple

from node.host.durable_file import closing_fd

_OPEN_TREE = 428
_MOVE_MOUNT = 429
_OPENAT2 = 437
_MOUNT_SETATTR = 442
_AT_FDCWD = -100
_AT_SYMLINK_NOFOLLOW = 0x100
_AT_NO_AUTOMOUNT = 0x800
_AT_EMPTY_PATH = 0x1000
_AT_RECURSIVE = 0x8000
_NOEXEC = 0x8
_MS_UNBINDABLE = 0x20000
_MS_PRIVATE = 0x40000
_MS_SLAVE = 0x80000
_OPEN_TREE_CLONE = 1
_OPEN_TREE_CLOEXEC = os.O_CLOEXEC
_MOVE_MOUNT_F_EMPTY_PATH = 4
_MNT_DETACH = 2
_UMOUNT_NOFOLLOW = 8
_RESOLVE_NO_MAGICLINKS = 0x02
_RESOLVE_NO_SYMLINKS = 0x04
_RESOLVE_BENEATH = 0x08
_RESOLVE_CACHED = 0x20
_OPEN_HOW_BYTES = 24
_MOUNT_ATTR_BYTES = 32

RDONLY = 0x1
NOSUID = 0x2
NODEV = 0x4
IDMAP = 0x100000
NOSYMFOLLOW = 0x200000
"""Mount attributes for mount_setattr(2)."""

_ESCAPED = re.compile(rb"\\([0-7]{3})")
"""Matches the octal escapes that the kernel uses for whitespace in paths."""

_libc = ctypes.CDLL(None, use_errno=True)
_libc.syscall.restype = ctypes.c_long


class MountError(Exception):
    """A mount operation failed. The message names the directory, the step and the kernel's error."""


def open_beneath(directory: int, path: str, *, follow: bool = True) -> int:
    """Open the directory at `path` below `directory`, and return an O_PATH descriptor.

    Symlinks are followed only if `follow` is true, and only while they stay below `directory`. Raises OSError on
    failure, with EXDEV or ELOOP for a forbidden symlink.
    """
    resolve = _RESOLVE_BENEATH | _RESOLVE_NO_MAGICLINKS | (0 if follow else _RESOLVE_NO_SYMLINKS)
    flags = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC
    how = ctypes.create_string_buffer(struct.pack("QQQ", flags, 0, resolve), _OPEN_HOW_BYTES)
    while True:
        descriptor = _syscall(_OPENAT2, directory, os.fsencode(path), how, _OPEN_HOW_BYTES)
        if descriptor >= 0:
            return descriptor
        # EAGAIN means that a concurrent rename prevented the kernel from verifying the path.
        error_number = ctypes.get_errno()
        if error_number != errno.EAGAIN:
            raise OSError(error_number, os.strerror(error_number), path)


def revalidate(directory: int) -> None:
    """Make an NFS client fetch a directory's attributes, so that it finds the entries that other hosts have added.

    After a failure, it finds them when its cache expires.
    """
    if statx := getattr(_libc, "statx", None):
        at_empty_path, force_sync, basic_stats = 0x1000, 0x2000, 0x7FF
        statx(directory, b"", at_empty_path | force_sync, basic_stats, ctypes.create_string_buffer(256))


def is_cached(path: str) -> bool:
    """Return whether the kernel can resolve `path` from memory, without waiting for a disk, server or automounter."""
    how = ctypes.create_string_buffer(struct.pack("QQQ", os.O_PATH | os.O_CLOEXEC, 0, _RESOLVE_CACHED), _OPEN_HOW_BYTES)
    descriptor = _syscall(_OPENAT2, _AT_FDCWD, os.fsencode(path), how, _OPEN_HOW_BYTES)
    if descriptor >= 0:
        os.close(descriptor)
    return descriptor >= 0


def attach(
    source: int, label: str, target: Path, attributes: int, namespace: int = 0, *, recursive: bool = False
) -> None:
    """Mount the directory that the descriptor `source` refers to at `target`.

    The same directory is mounted even if its path changes meanwhile. `label` names it in error messages. If `namespace`
    is a user namespace descriptor, the mount is idmapped. `recursive` includes submounts. A writable copy also
    receives those that the host mounts later. A read-only copy does not, because they would arrive writable. Raises
    MountError on failure.

    Nothing propagates from the new mount to its source. By default, the copy of a shared mount is a peer of the
    original, so unmounting the copy's submounts would unmount the host's. systemd makes every mount shared.
    """
    at_flags = _AT_EMPTY_PATH | (_AT_RECURSIVE if recursive else 0)
    open_flags = at_flags | _OPEN_TREE_CLONE | _OPEN_TREE_CLOEXEC
    with closing_fd(_checked("open", label, _OPEN_TREE, source, b"", open_flags)) as tree:
        flags = attributes | (IDMAP if namespace else 0)
        propagation = _MS_SLAVE if recursive and not attributes & RDONLY else _MS_PRIVATE
        packed = _mount_attr(flags, propagation, namespace)
        _checked("idmap", label, _MOUNT_SETATTR, tree, b"", at_flags, packed, _MOUNT_ATTR_BYTES)
        _checked("attach", label, _MOVE_MOUNT, tree, b"", _AT_FDCWD, os.fsencode(target), _MOVE_MOUNT_F_EMPTY_PATH)


def require_idmap(directory: Path, namespace: int) -> None:
    """Raise MountError unless a directory can be idmapped. The trial mount is never attached."""
    label = str(directory)
    flags = _OPEN_TREE_CLONE | _OPEN_TREE_CLOEXEC
    with closing_fd(_checked("open", label, _OPEN_TREE, _AT_FDCWD, os.fsencode(directory), flags)) as tree:
        packed = _mount_attr(attributes=IDMAP, namespace=namespace)
        _checked("idmap", label, _MOUNT_SETATTR, tree, b"", _AT_EMPTY_PATH, packed, _MOUNT_ATTR_BYTES)


def isolate(directory: Path) -> None:
    """Make a directory a mount whose submounts appear in no other namespace and in no copy of its parents.

    `detach` reverses this. Raises MountError or OSError.
    """
    with closing_fd(os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)) as source:
        attach(source, str(directory), directory, 0)
    # A mount below a shared parent becomes shared when it is attached, so its type can be set only afterwards.
    unbindable = _mount_attr(propagation=_MS_UNBINDABLE)
    path = os.fsencode(directory)
    _checked("isolate", str(directory), _MOUNT_SETATTR, _AT_FDCWD, path, 0, unbindable, _MOUNT_ATTR_BYTES)


def allow_execution(target: Path) -> None:
    """Clear the noexec attribute of the mount at `target`. Raises MountError on failure."""
    packed = ctypes.create_string_buffer(struct.pack("QQQQ", 0, _NOEXEC, 0, 0), _MOUNT_ATTR_BYTES)
    path = os.fsencode(target)
    _checked("change", str(target), _MOUNT_SETATTR, _AT_FDCWD, path, _AT_SYMLINK_NOFOLLOW, packed, _MOUNT_ATTR_BYTES)


@cache
def has_mount_setattr() -> bool:
    """Return whether this kernel has mount_setattr(2), which was added in Linux 5.12."""
    packed = _mount_attr()
    result = _syscall(_MOUNT_SETATTR, -1, b"", _AT_EMPTY_PATH, packed, _MOUNT_ATTR_BYTES)
    return result >= 0 or ctypes.get_errno() != errno.ENOSYS


def detach(target: Path) -> None:
    """Lazily unmount everything at `target`. Processes that use a mount keep it. Raises MountError on failure."""
    path = os.fsencode(target)
    flags = _AT_RECURSIVE | _AT_SYMLINK_NOFOLLOW | _AT_NO_AUTOMOUNT
    private = _mount_attr(propagation=_MS_PRIVATE)
    while True:  # an automounter stacks its file system on its own mount
        # An earlier agent may have staged peers of the host's mounts. This call fails if `target` is not a mount point,
        # and umount2 reports every error that matters.
        _syscall(_MOUNT_SETATTR, _AT_FDCWD, path, flags, private, _MOUNT_ATTR_BYTES)
        if _libc.umount2(path, _MNT_DETACH | _UMOUNT_NOFOLLOW) != 0:
            break
    error_number = ctypes.get_errno()
    if error_number not in (errno.EINVAL, errno.ENOENT):  # not mounted
        raise MountError(f"cannot unmount {target}: {os.strerror(error_number)}")


def mount(kind: str, target: Path, options: str = "") -> None:
    """Mount a new file system that has no device. Raises MountError on failure."""
    arguments = [os.fsencode(argument) for argument in (kind, target, kind)]
    if _libc.mount(*arguments, ctypes.c_ulong(NOSUID | NODEV), os.fsencode(options)) != 0:
        raise MountError(f"cannot mount {kind} at {target}: {os.strerror(ctypes.get_errno())}")


def _mount_attr(attributes: int = 0, propagation: int = 0, namespace: int = 0) -> ctypes.Array[ctypes.c_char]:
    """Return a `struct mount_attr`. Its second field, the attributes to clear, is empty."""
    return ctypes.create_string_buffer(struct.pack("QQQQ", attributes, 0, propagation, namespace), _MOUNT_ATTR_BYTES)


def _checked(step: str, label: str, number: int, *arguments: object) -> int:
    result = _syscall(number, *arguments)
    if result < 0:
        raise MountError(f"cannot {step} {label} for use in containers: {os.strerror(ctypes.get_errno())}")
    return result


def _syscall(number: int, *arguments: object) -> int:
    converted = [ctypes.c_long(value) if isinstance(value, int) else value for value in arguments]
    return int(_libc.syscall(ctypes.c_long(number), *converted))


def list_mount_points(table: bytes | None = None) -> list[str]:
    """Return the unescaped mount points in the kernel's order. `table` is the content of /proc/self/mountinfo."""
    return [_mount_point(line) for line in _lines(table)]


class Mount(NamedTuple):
    point: str
    kind: str
    source: str
    options: str


def list_mounts(table: bytes | None = None) -> list[Mount]:
    """Return the mounts in the kernel's order. This call accesses none of them."""
    mounts = []
    for line in _lines(table):
        kind, _, rest = os.fsdecode(line.partition(b" - ")[2]).partition(" ")
        source, _, options = rest.partition(" ")
        mounts.append(Mount(_mount_point(line), kind, source, options))
    return mounts


def mount_types(table: bytes | None = None) -> dict[str, str]:
    """Return the file system type of the last mount at each mount point. This call accesses none of the mounts."""
    return {entry.point: entry.kind for entry in list_mounts(table)}


def _lines(table: bytes | None) -> list[bytes]:
    if table is None:
        table = Path("/proc/self/mountinfo").read_bytes()
    return [line for line in table.split(b"\n") if line]


def _mount_point(line: bytes) -> str:
    return os.fsdecode(_ESCAPED.sub(_byte, line.split(b" ")[4]))


def _byte(escape: re.Match[bytes]) -> bytes:
    return bytes([int(escape[1], 8)])
