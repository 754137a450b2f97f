"""Read sparse files from tar archives, in all formats that GNU tar has used.

A sparse map lists the offsets of a file's data. It is stored in the header and the following blocks (type S), in pax
records (formats 0.0 and 0.1), or before the data (format 1.0). See "Storing Sparse Files" in the GNU tar manual.
"""

from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice

from fofoca.tar.header import SPARSE_MAJOR, SPARSE_MAP, SPARSE_SIZES, numeric_attribute, parse_number
from fofoca.tar.members import TarError, format_name

SEGMENTS_MAX = 1_000_000
"""The default limit on the data regions of one file. Each region takes 16 bytes of memory."""
_OFFSET_MAX = 2**63 - 1
_ZEROS = bytes(256 * 1024)

# The positions of the fields in a type S header and in its continuation blocks.
_HEADER_MAP = slice(386, 482)
_HEADER_HAS_MORE = 482
_HEADER_REAL_SIZE = slice(483, 495)
_CONTINUATION_MAP = slice(0, 504)
_CONTINUATION_HAS_MORE = 504

NextBlock = Callable[[], bytes]


def is_sparse(type_flag: bytes, attributes: dict[bytes, bytes]) -> bool:
    """Return whether a header describes a sparse file, whose size differs from the size of its data in the tar."""
    return type_flag == b"S" or SPARSE_MAP in attributes or SPARSE_MAJOR in attributes


def size_of(block: bytes, attributes: dict[bytes, bytes], name: bytes) -> int:
    key = next((key for key in SPARSE_SIZES if key in attributes), SPARSE_SIZES[0])
    return _checked(numeric_attribute(attributes, key, block[_HEADER_REAL_SIZE], name), name)


def read_old_map(block: bytes, next_block: NextBlock, name: bytes, segments_max: int) -> Sequence[int]:
    """Read alternating offsets and lengths from a type S header and its continuation blocks."""
    numbers = array("q", _fields(block[_HEADER_MAP], name))
    has_more = block[_HEADER_HAS_MORE]
    while has_more:
        block = next_block()
        has_more = block[_CONTINUATION_HAS_MORE]
        numbers.extend(_fields(block[_CONTINUATION_MAP], name))
        _check_count(len(numbers) // 2, name, segments_max)
    return numbers


def _fields(text: bytes, name: bytes) -> Iterator[int]:
    for start in range(0, len(text), 24):  # A slot has an offset and a length of 12 bytes each.
        if text[start]:  # unused slots are empty
            yield _checked(parse_number(text[start : start + 12], "sparse map", name), name)
            yield _checked(parse_number(text[start + 12 : start + 24], "sparse map", name), name)


def read_pax_map(
    attributes: dict[bytes, bytes], next_block: NextBlock, name: bytes, segments_max: int
) -> Sequence[int]:
    """Read alternating offsets and lengths from the pax records or from the beginning of the data."""
    if SPARSE_MAP in attributes:  # The size of an extended header already limits this map.
        return array("q", (_decimal(word, name) for word in attributes[SPARSE_MAP].split(b",") if word))
    numbers = (_decimal(line, name) for line in _lines(next_block, name))
    segments = next(numbers)
    _check_count(segments, name, segments_max)
    return array("q", islice(numbers, 2 * segments))


def _lines(next_block: NextBlock, name: bytes) -> Iterator[bytes]:
    rest = b""
    while True:
        *lines, rest = (rest + next_block()).split(b"\n")
        yield from lines
        _decimal(rest or b"0", name)  # Raises TarError before an incomplete line can grow without limit.


def _decimal(word: bytes, name: bytes) -> int:
    return _checked(int(word) if word.isdigit() and len(word) <= 20 else -1, name)


def _checked(number: int, name: bytes) -> int:
    if not 0 <= number <= _OFFSET_MAX:
        raise TarError(f"The sparse map of {format_name(name)} is damaged.")
    return number


def _check_count(segments: int, name: bytes, segments_max: int) -> None:
    if segments > segments_max:
        raise TarError(f"The sparse file {format_name(name)} has more than {segments_max} segments.")


def extents(
    numbers: Iterable[int], size_bytes: int, data: Callable[[int], Iterator[bytes]], name: bytes
) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and content of each chunk of a sparse file. `data(n)` yields the next n bytes of the tar."""
    position = 0
    remaining = iter(numbers)
    for offset, length in zip(remaining, remaining, strict=False):  # Takes two numbers at a time.
        if offset < position or offset + length > size_bytes:
            raise TarError(
                f"The sparse map of {format_name(name)} does not match the file's size of {size_bytes} bytes."
            )
        position = offset
        for chunk in data(length):
            yield position, chunk
            position += len(chunk)


def fill_holes(chunks: Iterable[tuple[int, bytes]], size_bytes: int) -> Iterator[bytes]:
    """Yield the content of a sparse file, given the result of `extents`, with zeros for its holes."""
    position = 0
    for offset, chunk in chunks:
        yield from _zeros(offset - position)
        yield chunk
        position = offset + len(chunk)
    yield from _zeros(size_bytes - position)


def _zeros(count: int) -> Iterator[bytes]:
    while count > 0:
        yield _ZEROS[:count]
        count -= len(_ZEROS)
