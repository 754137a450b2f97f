"""Access files as another user, for file servers that give root no privileges (NFS with root_squash)."""

import ctypes
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from node.host.durable_file import closing_fd
from node.host.mounts.mount_calls import open_beneath

Ids = tuple[int, int]
"""A uid and a gid."""

_libc = ctypes.CDLL(None)


@contextmanager
def acting_as(ids: Ids) -> Iterator[None]:
    """Make the calling thread access files with these ids. Other threads are unaffected."""
    uid, gid = ids
    former_gid = _libc.setfsgid(gid)
    former_uid = _libc.setfsuid(uid)
    try:
        yield
    finally:
        _libc.setfsuid(former_uid)
        _libc.setfsgid(former_gid)


def as_owner_if_denied[T](directory: int, action: Callable[[], T]) -> T:
    """Return the result of an action in a directory. If it is denied, repeat it as the directory's owner."""
    try:
        return action()
    except PermissionError:
        status = os.fstat(directory)
        with acting_as((status.st_uid, status.st_gid)):
            return action()


def open_private(base: int, path: str, *, follow: bool = True) -> int:
    """Like `open_beneath`, but pass through directories that only their owner may enter."""
    try:
        return open_beneath(base, path, follow=follow)
    except PermissionError:
        parent_path, _, _ = path.rpartition("/")
        with closing_fd(open_private(base, parent_path, follow=follow) if parent_path else os.dup(base)) as parent:
            return as_owner_if_denied(parent, lambda: open_beneath(base, path, follow=follow))
