"""The basic types of root file systems: Member (read from a source), Entry (stored), and the bounds on both.

Pure values. Names are bytes throughout: a file name need not be text.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator
from dataclasses import dataclass

import msgspec

from node.base.plain_text import printable
from node.containers.images.errors import ArchiveError

CAPABILITY_BYTES_MAX = 64
MTIME_S_MAX = 2**40
ID_MAX = 2**32 - 2  # the last one means "leave it" to chown
CONTAINER_ID_MAX = 65_535
"""The last id of a container's user namespace."""
NOBODY = 65_534


class Kind(enum.IntEnum):
    """What an entry is, by its number in a tar. The last two are never stored."""

    FILE = 0
    HARD_LINK = 1
    SYMLINK = 2
    DIRECTORY = 5
    FIFO = 6
    CHARACTER_DEVICE = 3
    BLOCK_DEVICE = 4

    @property
    def label(self) -> str:
        return self.name.lower().replace("_", " ")


@dataclass(frozen=True, slots=True)
class ArchiveLimits:
    """How large a root file system may be: what keeps a bomb from filling disk or memory."""

    entries_max: int = 500_000
    total_bytes_max: int = 64 * 2**30
    path_bytes_max: int = 1024
    depth_max: int = 100
    ratio_max: int = 200
    """Unpacked bytes for each packed one, enforced from `ratio_free_bytes` on."""
    ratio_free_bytes: int = 256 * 2**20


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """One stored entry; `path` is relative, without "." or "..", and unique."""

    path: bytes
    kind: Kind
    mode: int
    uid: int
    gid: int
    mtime_s: int
    size_bytes: int = 0
    target: bytes = b""
    """A symlink's text, or the path of the entry that a hard link shares its content with."""
    capability: bytes = b""
    """The extended attribute security.capability; no other attribute is kept."""


class Member(msgspec.Struct):
    """One entry as its source tells it: nothing in it is checked yet."""

    name: bytes
    kind: Kind
    mode: int = 0o755
    uid: int = 0
    gid: int = 0
    mtime_s: int = 0
    size_bytes: int = 0
    target: bytes = b""
    capability: bytes = b""
    has_dropped_attributes: bool = False
    """Whether it has attributes that images don't keep."""
    device: tuple[int, int] = (0, 0)
    content: Iterator[bytes] = msgspec.field(default_factory=lambda: iter(()))


def format_name(name: bytes) -> str:
    """Return a name as it may stand in a message: on one line, whatever it holds, and not endless."""
    text = printable(name.decode("utf-8", "backslashreplace"))
    return f"'{text}'" if len(text) <= 120 else f"'{text[:100]}...'"


def normalize_path(name: bytes, bounds: ArchiveLimits) -> bytes:
    """Return the path that a name means, b"" for the root itself.

    Slashes at the ends, doubled ones and "./" are dropped: ko and nix write absolute paths, which mean the image's
    root. ".." is refused: no tool that writes a root file system produces it, so somebody means harm.
    """
    parts = [part for part in name.split(b"/") if part not in (b"", b".")]
    if b".." in parts:
        raise ArchiveError(
            f"The path {format_name(name)} contains '..'. Entries must stay inside the root file system."
        )
    if b"\0" in name:
        raise ArchiveError(f"The path {format_name(name)} contains a NUL byte.")
    path = b"/".join(parts)
    if len(path) > bounds.path_bytes_max or len(parts) > bounds.depth_max or any(len(part) > 255 for part in parts):
        raise ArchiveError(
            f"The path {format_name(name)} is too long. The limits are {bounds.path_bytes_max} bytes, "
            f"{bounds.depth_max} "
            "levels and 255 bytes per component."
        )
    return path


def rebase_member(directory: bytes, member: Member, bounds: ArchiveLimits) -> bool:
    """Have a member's names begin in a folder; return whether it lies there."""
    path = normalize_path(member.name, bounds)
    member.name = path[len(directory) + 1 :]
    if member.kind is Kind.HARD_LINK:
        member.target = normalize_path(member.target, bounds).removeprefix(directory + b"/")
    return path == directory or path.startswith(directory + b"/")


def check_attributes(member: Member) -> None:
    """Raise ArchiveError for numbers that no file can have."""
    if not (0 <= member.uid <= ID_MAX and 0 <= member.gid <= ID_MAX):
        raise ArchiveError(f"The owner {member.uid}:{member.gid} of {format_name(member.name)} is out of range.")
    if abs(member.mtime_s) > MTIME_S_MAX:
        raise ArchiveError(f"The modification time {member.mtime_s} of {format_name(member.name)} is out of range.")
    if len(member.capability) > CAPABILITY_BYTES_MAX:
        raise ArchiveError(
            f"The security.capability attribute of {format_name(member.name)} is too large ({len(member.capability)} "
            "bytes)."
        )
