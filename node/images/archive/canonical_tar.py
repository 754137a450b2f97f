"""Write the canonical tar of a root file system. Its SHA-256 hash is the image's digest.

The same content always produces the same bytes. The format (version 1) must never change, because digests would change
with it:

- Entries are sorted by path, compared as bytes. The root has no entry, and directory paths end in "/".
- Headers are ustar headers with empty user names, group names and device numbers.
- A pax header precedes an entry only if ustar cannot represent the entry: a path or link target over 100 bytes, a
  number that is negative or exceeds 7 or 11 octal digits, or a capability.
- Pax records are sorted by key.
- The archive ends with two zero blocks and has no further padding.
- An image with a run configuration (`config.py`) begins with a global pax header that contains only that record.
  Other tools ignore it.

Only `CanonicalTar.stream` performs I/O, to read the content of files.
"""

import bisect
import itertools
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from fofoca.tar.header import CONFIG_RECORD
from fofoca.tar.members import EntryKind, format_name
from node.host.durable_file import closing_fd
from node.images.archive.entries import RootfsEntry
from node.images.errors import ImageError

_BLOCK_BYTES = 512
_CHUNK_BYTES = 256 * 1024
END_MARK = bytes(2 * _BLOCK_BYTES)
_PAX_HEADER_ENTRY = RootfsEntry(b"pax", EntryKind.FILE, mode=0o644, uid=0, gid=0, mtime_s=0)


class CanonicalTar:
    """The canonical tar of a root file system on disk. It is generated on demand and never stored."""

    def __init__(self, entries: Sequence[RootfsEntry], rootfs: Path, config: bytes = b"") -> None:
        self._entries = entries
        self._root = os.fsencode(rootfs)
        self._head = extended_header(b"g", {CONFIG_RECORD: config}) if config else b""
        self._starts = list(itertools.accumulate((_length(entry) for entry in entries), initial=len(self._head)))

    @property
    def size_bytes(self) -> int:
        return self._starts[-1] + len(END_MARK)

    def file_offsets(self, first: int, count: int) -> list[tuple[RootfsEntry, int]]:
        """Return `count` non-empty files, beginning with number `first`, each with the offset of its content."""
        ends = self._starts[1:]
        files = ((entry, end) for entry, end in zip(self._entries, ends, strict=True) if entry.size_bytes)
        return [
            (entry, end - entry.size_bytes - len(_padding(entry.size_bytes)))
            for entry, end in itertools.islice(files, first, first + count)
        ]

    def stream(self, offset: int = 0) -> Iterator[bytes]:
        """Yield the archive's bytes from `offset` onward, in chunks of at most 256 KiB.

        This call blocks. Raises ImageError if a file does not match its entry.
        """
        yield self._head[offset:]
        first = max(0, bisect.bisect_right(self._starts, offset) - 1)
        for entry, start in zip(self._entries[first:], self._starts[first:], strict=False):
            yield from _entry_stream(entry, entry_header(entry), self._root, max(0, offset - start))
        yield END_MARK[max(0, offset - self._starts[-1]) :]


def entry_header(entry: RootfsEntry) -> bytes:
    path = entry.path + b"/" if entry.kind is EntryKind.DIRECTORY else entry.path
    block = _ustar(path, entry, b"%d" % entry.kind, entry.size_bytes)
    records = _pax_records_for(entry, path)
    return extended_header(b"x", records) + block if records else block


def extended_header(type_flag: bytes, records: dict[bytes, bytes]) -> bytes:
    text = b"".join(_pax_record(key, value) for key, value in sorted(records.items()))
    return _ustar(_PAX_HEADER_ENTRY.path, _PAX_HEADER_ENTRY, type_flag, len(text)) + text + _padding(len(text))


def _length(entry: RootfsEntry) -> int:
    return len(entry_header(entry)) + entry.size_bytes + len(_padding(entry.size_bytes))


def _padding(size_bytes: int) -> bytes:
    return bytes(-size_bytes % _BLOCK_BYTES)


def _entry_stream(entry: RootfsEntry, head: bytes, root: bytes, offset: int) -> Iterator[bytes]:
    yield head[offset:]
    if entry.size_bytes:
        offset = max(0, offset - len(head))
        yield from _file_content(entry, root + b"/" + entry.path, offset)
        yield _padding(entry.size_bytes)[max(0, offset - entry.size_bytes) :]


def _file_content(entry: RootfsEntry, on_disk: bytes, offset: int) -> Iterator[bytes]:
    try:
        file_fd = os.open(on_disk, os.O_RDONLY | os.O_NOFOLLOW)
    except OSError as error:
        raise ImageError(
            f"The stored image is damaged: cannot open {format_name(entry.path)}: {error.strerror}."
        ) from error
    with closing_fd(file_fd):
        if os.fstat(file_fd).st_size != entry.size_bytes:
            raise ImageError(f"The stored image is damaged: the size of {format_name(entry.path)} has changed.")
        while offset < entry.size_bytes:
            chunk = os.pread(file_fd, min(_CHUNK_BYTES, entry.size_bytes - offset), offset)
            if not chunk:
                raise ImageError(f"The stored image is damaged: {format_name(entry.path)} was truncated.")
            offset += len(chunk)
            yield chunk


def _pax_records_for(entry: RootfsEntry, path: bytes) -> dict[bytes, bytes]:
    records = {}
    for key, text in ((b"path", path), (b"linkpath", entry.target)):
        if len(text) > 100:
            records[key] = text
            if not _is_utf8(text):
                records[b"hdrcharset"] = b"BINARY"
    for key, number, digits in (
        (b"uid", entry.uid, 7),
        (b"gid", entry.gid, 7),
        (b"mtime", entry.mtime_s, 11),
        (b"size", entry.size_bytes, 11),
    ):
        if not _fits(number, digits):
            records[key] = b"%d" % number
    if entry.capability:
        records[b"SCHILY.xattr.security.capability"] = entry.capability
    return records


def _ustar(path: bytes, entry: RootfsEntry, type_flag: bytes, size_bytes: int) -> bytes:
    block = b"".join(
        (
            path[:100].ljust(100, b"\0"),
            _octal(entry.mode, 7),
            _octal(entry.uid, 7),
            _octal(entry.gid, 7),
            _octal(size_bytes, 11),
            _octal(entry.mtime_s, 11),
            b" " * 8,  # The checksum is computed with spaces in its own field.
            type_flag,
            entry.target[:100].ljust(100, b"\0"),
            b"ustar\x0000",  # magic and version
            bytes(64),  # user and group names
            _octal(0, 7),  # major device number
            _octal(0, 7),  # minor device number
            bytes(167),  # path prefix and padding
        )
    )
    checksum = b"%06o\0 " % sum(block)
    return block[:148] + checksum + block[156:]


def _octal(number: int, digits: int) -> bytes:
    # A number that does not fit is stored in the pax header, which takes precedence.
    return b"%0*o\0" % (digits, number if _fits(number, digits) else 0)


def _fits(number: int, digits: int) -> bool:
    return 0 <= number < 1 << (3 * digits)  # An octal digit holds three bits.


def _pax_record(key: bytes, value: bytes) -> bytes:
    rest = b" " + key + b"=" + value + b"\n"
    # A record starts with its length, which includes the digits of that length.
    length = len(rest)
    while len(b"%d" % length) + len(rest) != length:
        length = len(b"%d" % length) + len(rest)
    return b"%d" % length + rest


def _is_utf8(text: bytes) -> bool:
    try:
        text.decode()
    except UnicodeDecodeError:
        return False
    return True
