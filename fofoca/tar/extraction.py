"""Create files from the members of a tar archive. Callers decide which members and attributes to accept.

All functions block, and raise OSError if the file system refuses a change.
"""

import contextlib
import errno
import os
import shutil
import stat
import sys
from collections.abc import Callable, Iterator

from fofoca.tar.members import ArchiveMember, EntryKind, TarError, format_name

_NODE_TYPES = {
    EntryKind.FIFO: stat.S_IFIFO,
    EntryKind.CHARACTER_DEVICE: stat.S_IFCHR,
    EntryKind.BLOCK_DEVICE: stat.S_IFBLK,
}


class PathEscapeError(TarError):
    """A path or link in the archive points outside the target directory."""


def decode_path(path: bytes) -> str:
    """Convert a member's name or target for use with the file system. Raises TarError if it contains a NUL byte."""
    if b"\0" in path:
        raise TarError(f"The path {format_name(path)} contains a NUL byte.")
    return path.decode(sys.getfilesystemencoding(), "surrogateescape")


@contextlib.contextmanager
def temporary_beside(path: str) -> Iterator[str]:
    """Provide an unused path in the directory of `path`, and delete its file unless the caller has renamed it."""
    temporary = os.path.join(os.path.dirname(path), f".fofoca-copy-{os.urandom(8).hex()}")
    try:
        yield temporary
    finally:
        if os.path.lexists(temporary):
            os.unlink(temporary)


def create(member: ArchiveMember, path: str, link_source: str = "", mode: int = 0o600) -> None:
    """Create a member other than a directory at the unused `path`. A hard link refers to the path `link_source`."""
    if member.kind is EntryKind.HARD_LINK:
        os.link(link_source, path, follow_symlinks=False)
    elif member.kind is EntryKind.FILE:
        _create_file(member, path, mode)
    elif sys.platform == "win32":  # Links need a privilege there, so a file has the target.
        _create_file(ArchiveMember(member.name, EntryKind.FILE, content=iter([member.target])), path, mode)
    elif member.kind is EntryKind.SYMLINK:
        os.symlink(decode_path(member.target), path)
    elif member.kind is EntryKind.FIFO:
        os.mkfifo(path, mode)
    elif all(0 <= number < 1 << 20 for number in member.device):
        os.mknod(path, _NODE_TYPES[member.kind] | mode, os.makedev(*member.device))
    else:
        raise TarError(f"The device number of {format_name(member.name)} is out of range.")


def _create_file(member: ArchiveMember, path: str, mode: int) -> None:
    with open(path, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
        if member.extents is None:
            file.writelines(member.content)
            return
        file.truncate(member.size_bytes)
        for offset, data in member.extents:
            file.seek(offset)
            file.write(data)


def rename_top(member: ArchiveMember, name: str) -> None:
    """Replace the first component of a member's name, and of a hard link's target, with `name`."""

    def renamed(path: bytes) -> bytes:
        _, slash, rest = path.partition(b"/")
        return os.fsencode(name) + slash + rest

    member.name = renamed(member.name)
    if member.kind is EntryKind.HARD_LINK:
        member.target = renamed(member.target)


def path_inside(directory: str, name: bytes, *, follow: bool = True) -> str:
    """Return the path of `name` in `directory`. Raises PathEscapeError if it leads outside.

    Symbolic links are resolved for this check, except for the last component if `follow` is false.
    """
    top = os.path.realpath(directory)
    path = os.path.join(directory, decode_path(name.lstrip(b"/")))
    parent, last = os.path.split(path)
    resolved = os.path.realpath(path if follow or last in ("", ".", "..") else parent)
    if not os.path.join(resolved, "").startswith(os.path.join(top, "")):
        raise PathEscapeError(f"{format_name(name)} would be extracted outside the destination.")
    return path


def copy_into(directory: str, member: ArchiveMember, set_attributes: Callable[[str, ArchiveMember], None]) -> str:
    """Create a member below `directory` as `fofoca job cp` does, and return its path.

    A file is written under a temporary name and renamed when it is complete. A failed copy thus leaves the old file
    intact, other hard links keep their content, and a symbolic link is replaced instead of followed.

    `set_attributes` is not called for a directory, because its mode and time must be set after its entries exist.
    """
    path = path_inside(directory, member.name, follow=member.kind is EntryKind.DIRECTORY)
    if member.kind is EntryKind.DIRECTORY:
        os.makedirs(path, member.mode & 0o755 | 0o700, exist_ok=True)
        return path
    os.makedirs(os.path.dirname(path) or ".", exist_ok=True)
    if member.kind is EntryKind.FILE and not _is_replaceable(path):
        with open(path, "wb") as file:
            file.writelines(member.content)
    else:
        is_link = member.kind is EntryKind.HARD_LINK
        with temporary_beside(path) as temporary:
            link_target = path_inside(directory, member.target, follow=False) if is_link else ""
            create(member, temporary, link_target)
            set_attributes(temporary, member)
            if _rename(temporary, path):
                return path
            shutil.copyfile(temporary, path)
    if os.path.isfile(path):
        set_attributes(path, member)
    return path


def _is_replaceable(path: str) -> bool:
    """Return False for a device or a pipe, and for a file in a read-only directory. These are written in place."""
    if os.path.islink(path) or not os.path.exists(path):
        return True
    return os.path.isfile(path) and os.access(os.path.dirname(path) or ".", os.W_OK)


def _rename(source: str, target: str) -> bool:
    """Rename a file. Return False if the target is a mount point, or another user's file in a sticky directory."""
    try:
        os.replace(source, target)
    except OSError as error:
        can_copy_instead = stat.S_ISREG(os.lstat(source).st_mode) and not os.path.islink(target)
        if error.errno not in (errno.EBUSY, errno.EPERM) or not can_copy_instead:
            raise
        return False
    return True
