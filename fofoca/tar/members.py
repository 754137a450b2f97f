"""The members of a tar archive, and the errors of reading one.

Names are bytes throughout, because a file name need not be valid text.
"""

import enum
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field


class TarError(Exception):
    """An archive is damaged, exceeds a limit, or is unsafe to extract. The message is shown to the user."""


class NotATar(TarError):
    """The input does not start with a tar header. Callers add the formats that they accept to the message."""


class EntryKind(enum.IntEnum):
    """The type of an entry, numbered by its tar type flag."""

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


@dataclass(slots=True)
class ArchiveMember:
    """An entry as read from its source, before any validation."""

    name: bytes
    kind: EntryKind
    mode: int = 0o755
    uid: int = 0
    gid: int = 0
    mtime_ns: int = 0
    size_bytes: int = 0
    target: bytes = b""
    xattrs: Mapping[bytes, bytes] = field(default_factory=dict)
    """The extended attributes, by name."""
    has_text_acl: bool = False
    """Whether the member has an access control list in the text form of `tar --acls`."""
    device: tuple[int, int] = (0, 0)
    content: Iterator[bytes] = field(default_factory=lambda: iter(()))
    """The file's content, with zeros for its holes."""
    extents: Iterator[tuple[int, bytes]] | None = None
    """The offsets and data of a sparse file, or None for other members. Read either this or `content`."""

    @property
    def mtime_s(self) -> int:
        return self.mtime_ns // 10**9


def format_name(name: bytes) -> str:
    """Format a file name for a message: quoted, printable, on one line and of limited length."""
    decoded = name[:1000].decode("utf-8", "backslashreplace")
    text = "".join(char if char.isprintable() else repr(char)[1:-1] for char in decoded)
    return f"'{text}'" if len(text) <= 120 else f"'{text[:100]}...'"
