"""Convert the owners of an unprivileged container's files into the IDs that the container sees."""

import struct
from collections.abc import Sequence
from pathlib import Path
from tarfile import TarInfo
from typing import NamedTuple

from node.volumes.archive_worker import ID_MAX, NOBODY, XATTR

ACL_ATTRIBUTES = (f"{XATTR}system.posix_acl_access", f"{XATTR}system.posix_acl_default")
CAPABILITY_ATTRIBUTE = f"{XATTR}security.capability"
_ACL_HEADER_BYTES = 4
_ACL_ENTRY = struct.Struct("<HHI")
_ACL_KINDS = {0x02: "u", 0x08: "g"}
"""The tags of the ACL entries that contain an ID."""
_CAPABILITY_V2_BYTES = 20


class IdRange(NamedTuple):
    """A line of `lxc.idmap`. `kind` is "u" for users or "g" for groups."""

    kind: str
    inside: int
    on_host: int
    length: int


def ranges_on_disk(root: Path, configured: Sequence[IdRange]) -> Sequence[IdRange]:
    """Return the ranges by which a root's files are shifted, or none if they are not. Raises OSError.

    The files decide, because a root on an idmapped mount is not shifted, and a copy can have other IDs.
    """
    status = (root / "etc" if (root / "etc").is_dir() else root).stat()
    if status.st_uid == 0:
        return ()
    if _inside(configured, "u", status.st_uid) == 0:
        return configured
    return IdRange("u", 0, status.st_uid, ID_MAX + 1), IdRange("g", 0, status.st_gid, ID_MAX + 1)


def unshift(entry: TarInfo, ranges: Sequence[IdRange]) -> bool:
    """Convert the IDs in an archive member. Return False if its owner is outside the ranges, and is now nobody."""
    if not ranges:
        return True
    uid = _inside(ranges, "u", entry.uid)
    gid = _inside(ranges, "g", entry.gid)
    entry.uid = NOBODY if uid is None else uid
    entry.gid = NOBODY if gid is None else gid
    headers = dict(entry.pax_headers)
    for name in headers.keys() & {*ACL_ATTRIBUTES, CAPABILITY_ATTRIBUTE}:
        value = headers[name].encode("utf-8", "surrogateescape")
        value = _without_root_id(value) if name == CAPABILITY_ATTRIBUTE else _unshifted_acl(value, ranges)
        headers[name] = value.decode("utf-8", "surrogateescape")
    entry.pax_headers = headers
    return uid is not None and gid is not None


def _inside(ranges: Sequence[IdRange], kind: str, host_id: int) -> int | None:
    for span in ranges:
        if span.kind == kind and 0 <= host_id - span.on_host < span.length:
            return host_id - span.on_host + span.inside
    return None


def _unshifted_acl(acl: bytes, ranges: Sequence[IdRange]) -> bytes:
    """Return an ACL with the container's IDs. Entries for other users of the host are omitted."""
    converted = acl[:_ACL_HEADER_BYTES]
    for tag, permissions, host_id in _ACL_ENTRY.iter_unpack(acl[_ACL_HEADER_BYTES:]):
        inside = _inside(ranges, _ACL_KINDS[tag], host_id) if tag in _ACL_KINDS else host_id
        if inside is not None:
            converted += _ACL_ENTRY.pack(tag, permissions, inside)
    return converted


def _without_root_id(capability: bytes) -> bytes:
    """Convert a file capability to version 2. Version 3 is valid only for the host ID of the former root user."""
    return capability[:3] + b"\x02" + capability[4:_CAPABILITY_V2_BYTES]
