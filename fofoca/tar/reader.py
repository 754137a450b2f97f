"""Read a tar stream sequentially, in bounded memory. Supports ustar, pax and GNU long names.

The reader yields unvalidated members and does not access the file system. Python's `tarfile` is unsuitable: it reads
extended headers of any length into memory, treats a damaged header as the end, and takes seven times as long for a
small member. The type flags L, K, S, V and D are GNU extensions.
"""

from collections.abc import Iterator
from typing import Protocol

from fofoca.tar import sparse
from fofoca.tar.header import (
    ACL,
    CONFIG_RECORD,
    SPARSE_NAME,
    XATTR,
    billionths,
    checksum_matches,
    name_of,
    numeric_attribute,
    parse_number,
    pax_records,
)
from fofoca.tar.members import ArchiveMember, EntryKind, NotATar, TarError, format_name

BLOCK_BYTES = 512
CHUNK_BYTES = 256 * 1024
EXTENDED_HEADER_BYTES_MAX = 1024 * 1024
EXTENDED_HEADERS_IN_A_ROW_MAX = 16
RECORDS_MAX = 10_000
GLOBAL_RECORDS_MAX = 32
"""Limits on the pax records that the reader retains. Only extended attributes can reach them."""

VOLUME_LABEL = b"V"
LISTED_DIRECTORY = b"D"
"""The type flags of a `tar --label` header and of a `tar --listed-incremental` directory, whose data lists its
children.
"""

# The positions of the fields in a header block.
_MODE = slice(100, 108)
_UID = slice(108, 116)
_GID = slice(116, 124)
_SIZE = slice(124, 136)
_MTIME = slice(136, 148)
_TYPE_FLAG = slice(156, 157)
_LINK_NAME = slice(157, 257)
_DEVICE_MAJOR = slice(329, 337)
_DEVICE_MINOR = slice(337, 345)

_KINDS = {
    b"0": EntryKind.FILE,
    b"\0": EntryKind.FILE,
    b"7": EntryKind.FILE,
    b"S": EntryKind.FILE,
    b"1": EntryKind.HARD_LINK,
    b"2": EntryKind.SYMLINK,
    b"3": EntryKind.CHARACTER_DEVICE,
    b"4": EntryKind.BLOCK_DEVICE,
    b"5": EntryKind.DIRECTORY,
    LISTED_DIRECTORY: EntryKind.DIRECTORY,
    b"6": EntryKind.FIFO,
}


def _padding_bytes(size_bytes: int) -> int:
    """Return the number of bytes from the end of an entry's data to the next block boundary."""
    return -size_bytes % BLOCK_BYTES


class ByteSource(Protocol):
    """A source of bytes that returns a short read only at the end of its data."""

    def read(self, size: int, /) -> bytes:
        """Return the next `size` bytes."""
        ...


class TarReader:
    """Reads one archive in a single pass. Raises TarError if the archive is damaged or exceeds a limit.

    An archive without an end marker may be truncated. Only its digest can rule that out.
    """

    def __init__(
        self, source: ByteSource, *, needs_end_mark: bool = True, segments_max: int = sparse.SEGMENTS_MAX
    ) -> None:
        self._segments_max = segments_max
        self._source = source
        self._needs_end_mark = needs_end_mark
        self._unread_bytes = 0  # of the current member, including padding
        self._first = True
        self._global: dict[bytes, bytes] = {}

    @property
    def config(self) -> bytes:
        """The image configuration of a canonical tar, or b"" if there is none.

        Valid once all members have been read.
        """
        return self._global.get(CONFIG_RECORD, b"")

    def members(self) -> Iterator[ArchiveMember]:
        """Yield each member. A member's content can only be read before advancing to the next member."""
        while (block := self._next_header()) is not None:
            attributes: dict[bytes, bytes] = {}
            for _ in range(EXTENDED_HEADERS_IN_A_ROW_MAX):
                if block[_TYPE_FLAG] not in (b"x", b"X", b"g", b"L", b"K"):
                    break
                self._read_extended(block, attributes)
                next_block = self._next_header()
                if next_block is None:
                    raise TarError("The tar archive is damaged: it ends after an extended header.")
                block = next_block
            else:
                raise TarError(
                    f"The tar archive has more than {EXTENDED_HEADERS_IN_A_ROW_MAX} consecutive extended headers."
                )
            if block[_TYPE_FLAG] != VOLUME_LABEL:
                yield self._member(block, self._global | attributes)
        self._read_to_end()

    def _next_header(self) -> bytes | None:
        self._skip(self._unread_bytes)
        self._unread_bytes = 0
        block = self._source.read(BLOCK_BYTES)
        if not block and not self._needs_end_mark:
            return None
        is_end_mark = len(block) == BLOCK_BYTES and not block.strip(b"\0")
        if is_end_mark:
            return None
        if len(block) < BLOCK_BYTES or not checksum_matches(block):
            if self._first:
                raise NotATar("The input is not a tar archive.")
            if len(block) < BLOCK_BYTES:
                raise TarError("The tar archive is truncated: its end marker is missing.")
            raise TarError("The tar archive is damaged: a header has a wrong checksum.")
        self._first = False
        return block

    def _read_extended(self, block: bytes, attributes: dict[bytes, bytes]) -> None:
        size_bytes = parse_number(block[_SIZE], "size")
        if size_bytes < 0:
            raise TarError("The tar archive is damaged: an extended header has a negative size.")
        if size_bytes > EXTENDED_HEADER_BYTES_MAX:
            raise TarError(
                f"An extended tar header is too large ({size_bytes} bytes). "
                f"The limit is {EXTENDED_HEADER_BYTES_MAX} bytes."
            )
        text = self._read_exactly(size_bytes)
        self._unread_bytes = _padding_bytes(size_bytes)
        kind = block[_TYPE_FLAG]
        if kind == b"L":
            attributes[b"path"] = text.rstrip(b"\0")
        elif kind == b"K":
            attributes[b"linkpath"] = text.rstrip(b"\0")
        elif kind == b"g":
            self._global.update(pax_records(text))
        else:
            attributes.update(pax_records(text))
        if len(attributes) > RECORDS_MAX or len(self._global) > GLOBAL_RECORDS_MAX:
            raise TarError(
                f"The tar archive has too many extended attributes. The limits are {RECORDS_MAX} for one file, and "
                f"{GLOBAL_RECORDS_MAX} in global headers."
            )

    def _member(self, block: bytes, attributes: dict[bytes, bytes]) -> ArchiveMember:
        name = attributes.get(SPARSE_NAME) or attributes.get(b"path") or name_of(block)
        kind = _KINDS.get(block[_TYPE_FLAG])
        if kind is None:
            raise TarError(f"{format_name(name)} has the unsupported tar type {block[_TYPE_FLAG]!r}.")
        if kind is EntryKind.FILE and name.endswith(b"/"):
            kind = EntryKind.DIRECTORY  # old tar formats had no directory type
        member = ArchiveMember(
            name=name,
            kind=kind,
            mode=parse_number(block[_MODE], "mode", name) & 0o7777,
            uid=numeric_attribute(attributes, b"uid", block[_UID], name),
            gid=numeric_attribute(attributes, b"gid", block[_GID], name),
            mtime_ns=billionths(attributes, b"mtime", block[_MTIME], name),
            target=attributes.get(b"linkpath") or block[_LINK_NAME].partition(b"\0")[0],
            xattrs={key.removeprefix(XATTR): value for key, value in attributes.items() if key.startswith(XATTR)},
            has_text_acl=ACL in attributes,
        )
        if kind is EntryKind.FILE:
            self._begin_file(member, block, attributes)
        elif block[_TYPE_FLAG] == LISTED_DIRECTORY:
            size_bytes = parse_number(block[_SIZE], "size", name)
            self._unread_bytes = size_bytes + _padding_bytes(size_bytes)
        elif kind in (EntryKind.CHARACTER_DEVICE, EntryKind.BLOCK_DEVICE):
            member.device = (parse_number(block[_DEVICE_MAJOR], "device"), parse_number(block[_DEVICE_MINOR], "device"))
        return member

    def _begin_file(self, member: ArchiveMember, block: bytes, attributes: dict[bytes, bytes]) -> None:
        name = member.name
        data_bytes = numeric_attribute(attributes, b"size", block[_SIZE], name)
        if data_bytes < 0:
            raise TarError(f"{format_name(name)} has a negative size in its tar header.")
        if not sparse.is_sparse(block[_TYPE_FLAG], attributes):
            self._unread_bytes = data_bytes + _padding_bytes(data_bytes)
            member.size_bytes = data_bytes
            member.content = self._content(data_bytes)
            return
        if block[_TYPE_FLAG] == b"S":
            segments = sparse.read_old_map(block, lambda: self._read_exactly(BLOCK_BYTES), name, self._segments_max)
            self._unread_bytes = data_bytes + _padding_bytes(data_bytes)
        else:
            self._unread_bytes = data_bytes + _padding_bytes(data_bytes)
            segments = sparse.read_pax_map(attributes, self._next_data_block, name, self._segments_max)
        member.size_bytes = sparse.size_of(block, attributes, name)
        member.extents = sparse.extents(segments, member.size_bytes, self._content, name)
        member.content = sparse.fill_holes(member.extents, member.size_bytes)

    def _next_data_block(self) -> bytes:
        if self._unread_bytes < BLOCK_BYTES:
            raise TarError("The tar archive is damaged: a sparse map is incomplete.")
        self._unread_bytes -= BLOCK_BYTES
        return self._read_exactly(BLOCK_BYTES)

    def _content(self, size_bytes: int) -> Iterator[bytes]:
        while size_bytes > 0:
            chunk = self._read_exactly(min(size_bytes, CHUNK_BYTES))
            size_bytes -= len(chunk)
            self._unread_bytes -= len(chunk)
            yield chunk

    def _skip(self, size_bytes: int) -> None:
        while size_bytes > 0:
            size_bytes -= len(self._read_exactly(min(size_bytes, CHUNK_BYTES)))

    def _read_to_end(self) -> None:
        # Read to the end so that the decompressor verifies its checksum, which follows the tar data.
        while self._source.read(CHUNK_BYTES):
            pass

    def _read_exactly(self, size_bytes: int) -> bytes:
        content = self._source.read(size_bytes)
        if len(content) < size_bytes:
            raise TarError("The tar archive is truncated: it ends in the middle of an entry.")
        return content
