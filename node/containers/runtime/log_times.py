"""Look up when a container wrote its output, to add timestamps to lines and to find recent output.

Each segment of a stream (see logs.py) has an index file, such as `times.stdout` or `times.stdout.OFFSET`. It holds
pairs of 8-byte integers: a stream offset, and the Unix time in ms at which the offset was reached.

The supervisor writes one time mark per second, or one per 128 bytes. It writes none if all output appears within the
first second. Output without marks gets the modification time of its file.
"""

import os
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from itertools import takewhile
from operator import attrgetter
from pathlib import Path
from struct import Struct
from typing import NamedTuple, Protocol

from node.base.log_streams import LINE_BYTES_MAX, Stream
from node.containers.runtime.logs import list_segments, read_log, times_path
from node.host.durable_file import closing_fd

TIME_MARK = Struct("=qq")
READ_BYTES = 1 << 16

_offset = attrgetter("offset")
_unix_ms = attrgetter("unix_ms")


class TimeMark(NamedTuple):
    """Records that the output from `offset` on was written at `unix_ms`, or up to a second later."""

    offset: int
    unix_ms: int


class TimeMarks(Protocol):
    """The time marks of one segment, in order."""

    def __len__(self) -> int: ...
    def __getitem__(self, position: int, /) -> TimeMark: ...


class _TimeMarkFile:
    """Reads time marks on demand, because a file can hold a quarter of a million of them."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._count = os.fstat(descriptor).st_size // TIME_MARK.size

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, position: int, /) -> TimeMark:
        return TimeMark(*TIME_MARK.unpack(os.pread(self._descriptor, TIME_MARK.size, position * TIME_MARK.size)))


@contextmanager
def _open_marks(segment: Path, first: int) -> Iterator[TimeMarks]:
    try:
        descriptor = os.open(times_path(segment), os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        if segment.exists():
            yield [TimeMark(first, segment.stat().st_mtime_ns // 1_000_000)]
        else:
            yield []
        return
    with closing_fd(descriptor):
        yield _TimeMarkFile(descriptor)


def time_marks_between(directory: Path, stream: Stream, start: int, end: int) -> list[TimeMark]:
    """Return the time marks for a byte range of a stream, including the last mark before the range."""
    between: list[TimeMark] = []
    for first, length, path in list_segments(directory, stream):
        if first < end and start < first + length:
            with _open_marks(path, first) as marks:
                position = max(0, bisect_right(marks, start, key=_offset) - 1)
                later_marks = (marks[index] for index in range(position, len(marks)))
                between += takewhile(lambda mark: mark.offset < end, later_marks)
    return between


def offset_since(directory: Path, stream: Stream, unix_ms: int) -> int:
    """Return the offset of the first line written at or after `unix_ms`, or the end of the stream if there is none."""
    end = 0
    for first, length, path in list_segments(directory, stream):
        end = first + length
        with _open_marks(path, first) as marks:
            position = bisect_right(marks, unix_ms - 1, key=_unix_ms)
            if position < len(marks):
                return _line_at(directory, stream, marks[position].offset)
    return end


def _line_at(directory: Path, stream: Stream, offset: int) -> int:
    """Return the offset of the first line that starts at or after `offset`. A time mark can fall inside a line."""
    before = read_log(directory, stream, max(0, offset - 1), LINE_BYTES_MAX)
    if offset == 0 or before.offset != offset - 1 or b"\n" not in before.data:
        return offset
    return before.offset + before.data.find(b"\n") + 1


def offset_of_last(directory: Path, stream: Stream, lines: int) -> int:
    """Return the offset of the last `lines` lines, or of as many of them as are still stored."""
    segments = list_segments(directory, stream)
    if not segments:
        return 0
    last_start, last_length, _ = segments[-1]
    end = last_start + last_length
    if not lines:
        return end
    remaining = lines
    offset = end
    for first, length, _ in reversed(segments):
        if first + length < offset:
            return offset  # the output in the gap was dropped
        while offset > first:
            begin = max(first, offset - READ_BYTES)
            data = read_log(directory, stream, begin, offset - begin).data
            position = len(data)
            if offset == end and data.endswith(b"\n"):
                position -= 1  # The final newline starts no line.
            while (position := data.rfind(b"\n", 0, position)) >= 0:
                remaining -= 1
                if not remaining:
                    return begin + position + 1
            offset = begin
    return offset


def add_timestamps(
    data: bytes, offset: int, marks: Sequence[TimeMark], bytes_max: int, *, last: bool
) -> tuple[bytes, int]:
    """Prefix each line with its timestamp, and return the result and the number of bytes of `data` consumed.

    At least one line is returned if there is one, even beyond `bytes_max`. An incomplete line is held back, unless it
    is very long or `last` is true.
    """
    lines: list[bytes] = []
    used = 0
    size = 0
    while used < len(data) and (not lines or size < bytes_max):
        newline = data.find(b"\n", used, used + LINE_BYTES_MAX)
        end = newline + 1 if newline >= 0 else min(len(data), used + LINE_BYTES_MAX)
        line = data[used:end]
        if not line.endswith(b"\n"):
            if len(line) < LINE_BYTES_MAX and not last:
                break
            line += b"\n"
        position = max(0, bisect_right(marks, offset + used, key=_offset) - 1)
        unix_ms = marks[position].unix_ms if marks else 0
        lines.append(_format_timestamp(unix_ms) + line)
        used = end
        size += len(lines[-1])
    return b"".join(lines), used


def _format_timestamp(unix_ms: int) -> bytes:
    timestamp = datetime.fromtimestamp(unix_ms / 1000, UTC)
    return f"{timestamp:%Y-%m-%dT%H:%M:%S}.{unix_ms % 1000:03d}Z ".encode()
