"""Read sparse files from tar archives, in all formats that GNU tar has used.

A sparse map lists the offsets of a file's data. It is stored in the header and the following blocks (type S), in pax
records (formats 0.0 and 0.1), or before the data (format 1.0). See "Storing Sparse Files" in the GNU tar manual.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import islice

from node.containers.images.archive.entries import format_name
from node.containers.images.archive.tar_header import (
    SPARSE_MAJOR,
    SPARSE_MAP,
    SPARSE_SIZES,
    numeric_attribute,
    parse_number,
)
from node.containers.images.errors import ArchiveError

SEGMENTS_MAX = 100_000
_ZEROS = bytes(256 * 1024)

Segment = tuple[int, int]
"""The offset and length of a data region in the file, in bytes."""
NextBlock = Callable[[], bytes]


def is_sparse(type_flag: bytes, attributes: dict[bytes, bytes]) -> bool:
    """Return whether a header describes a sparse file, whose size differs from the size of its data in the tar."""
    return type_flag == b"S" or SPARSE_MAP in attributes or SPARSE_MAJOR in attributes


def size_of(block: bytes, attributes: dict[bytes, bytes], name: bytes) -> int:
    key = next((key for key in SPARSE_SIZES if key in attributes), SPARSE_SIZES[0])
    return numeric_attribute(attributes, key, block[483:495], name)


def read_old_map(block: bytes, next_block: NextBlock, name: bytes) -> list[Segment]:
    """Read the sparse map from a type S header and its continuation blocks."""
    fields, more = block[386:482], block[482]
    numbers = list(_fields(fields, name))
    while more:
        block = next_block()
        more = block[504]
        numbers += _fields(block[:504], name)
        _check_count(len(numbers) // 2, name)
    return _pairs(numbers)


def _fields(text: bytes, name: bytes) -> Iterator[int]:
    for start in range(0, len(text), 24):
        if text[start]:  # unused slots are empty
            yield parse_number(text[start : start + 12], "sparse map", name)
            yield parse_number(text[start + 12 : start + 24], "sparse map", name)


def read_pax_map(attributes: dict[bytes, bytes], next_block: NextBlock, name: bytes) -> list[Segment]:
    """Read the sparse map from the pax records or from the beginning of the data."""
    if SPARSE_MAP in attributes:
        words = attributes[SPARSE_MAP].split(b",")
        _check_count(len(words) // 2, name)
        return _pairs([_decimal(word, name) for word in words if word])
    numbers = (_decimal(line, name) for line in _lines(next_block, name))
    _check_count(segments := next(numbers), name)
    return _pairs(list(islice(numbers, 2 * segments)))


def _lines(next_block: NextBlock, name: bytes) -> Iterator[bytes]:
    rest = b""
    while True:
        *lines, rest = (rest + next_block()).split(b"\n")
        yield from lines
        _decimal(rest or b"0", name)


def _decimal(word: bytes, name: bytes) -> int:
    if not word.isdigit() or len(word) > 20:
        raise ArchiveError(f"The sparse map of {format_name(name)} is damaged.")
    return int(word)


def _check_count(segments: int, name: bytes) -> None:
    if segments > SEGMENTS_MAX:
        raise ArchiveError(f"The sparse file {format_name(name)} has more than {SEGMENTS_MAX} segments.")


def _pairs(numbers: Sequence[int]) -> list[Segment]:
    return list(zip(numbers[::2], numbers[1::2], strict=False))


def expand(
    segments: Sequence[Segment], size_bytes: int, data: Callable[[int], Iterator[bytes]], name: bytes
) -> Iterator[bytes]:
    """Yield a sparse file's content, with zeros for its holes. `data(n)` yields the next n bytes of the tar."""
    position = 0
    for offset, length in (*segments, (size_bytes, 0)):
        if offset < position or offset + length > size_bytes:
            raise ArchiveError(
                f"The sparse map of {format_name(name)} does not match the file's size of {size_bytes} bytes."
            )
        yield from _zeros(offset - position)
        yield from data(length)
        position = offset + length


def _zeros(count: int) -> Iterator[bytes]:
    while count > 0:
        yield _ZEROS[:count]
        count -= len(_ZEROS)
