"""The basic types of root file systems: `RootfsEntry` and `ArchiveLimits`, and the validation of archive members.

Names are bytes throughout, because a file name need not be valid text.
"""

from dataclasses import dataclass

import msgspec

from fofoca.tar.members import ArchiveMember, EntryKind, format_name
from node.images.errors import ArchiveError

CAPABILITY = b"security.capability"
CAPABILITY_BYTES_MAX = 64
MTIME_S_MAX = 2**40
ID_MAX = 2**32 - 2  # chown treats 2**32 - 1 as "unchanged"
CONTAINER_ID_MAX = 65_535
"""The highest user or group ID in a container's user namespace."""
NOBODY = 65_534


@dataclass(frozen=True, slots=True)
class ArchiveLimits:
    """Size limits for a root file system, which prevent an archive bomb from filling the disk or memory."""

    entries_max: int = 500_000
    total_bytes_max: int = 64 * 2**30
    path_bytes_max: int = 1024
    depth_max: int = 100
    ratio_max: int = 200
    """The maximum compression ratio. It applies only to output beyond `ratio_free_bytes`."""
    ratio_free_bytes: int = 256 * 2**20


class RootfsEntry(msgspec.Struct, frozen=True, array_like=True):
    """A stored entry of a root file system. `path` is relative and unique, and has no "." or ".." components."""

    path: bytes
    kind: EntryKind
    mode: int
    uid: int
    gid: int
    mtime_s: int
    size_bytes: int = 0
    target: bytes = b""
    """The target of a symlink, or the path of the entry with which a hard link shares its content."""
    capability: bytes = b""
    """The extended attribute security.capability. No other extended attribute is stored."""


def has_dropped_attributes(member: ArchiveMember) -> bool:
    """Return whether a member has attributes that matter to users but that images do not store."""
    return member.has_text_acl or any(name.startswith((b"user.", b"system.")) for name in member.xattrs)


def normalize_path(name: bytes, bounds: ArchiveLimits) -> bytes:
    """Validate and normalize a member's name. Return b"" for the root.

    Leading, trailing and repeated slashes and "./" are dropped, because ko and nix write absolute paths that refer to
    the image's root. Raises ArchiveError for "..", which no legitimate tool writes into a root file system, for a NUL
    byte, and for a path that is too long.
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
            f"{bounds.depth_max} levels and 255 bytes per component."
        )
    return path


def rebase_member(directory: bytes, member: ArchiveMember, bounds: ArchiveLimits) -> bool:
    """Make the member's name and hard link target relative to `directory`, and return whether the member is inside
    it.
    """
    path = normalize_path(member.name, bounds)
    member.name = path[len(directory) + 1 :]
    if member.kind is EntryKind.HARD_LINK:
        member.target = normalize_path(member.target, bounds).removeprefix(directory + b"/")
    return path == directory or path.startswith(directory + b"/")


def check_attributes(member: ArchiveMember) -> None:
    """Raise ArchiveError if the member's owner, modification time or capability is out of range."""
    if not (0 <= member.uid <= ID_MAX and 0 <= member.gid <= ID_MAX):
        raise ArchiveError(f"The owner {member.uid}:{member.gid} of {format_name(member.name)} is out of range.")
    if abs(member.mtime_s) > MTIME_S_MAX:
        raise ArchiveError(f"The modification time {member.mtime_s} of {format_name(member.name)} is out of range.")
    size_bytes = len(member.xattrs.get(CAPABILITY, b""))
    if size_bytes > CAPABILITY_BYTES_MAX:
        raise ArchiveError(
            f"The security.capability attribute of {format_name(member.name)} is too large ({size_bytes} bytes)."
        )
