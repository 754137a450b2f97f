"""Read a container's output, which its supervisor stores as a head and a sliding tail.

    stdout         The head, starting at byte 0. That of a batch task grows within a quota.
    stdout.OFFSET  Up to two tail segments, each starting at OFFSET in the stream.
    times.STREAM   The write times, one file per segment (see log_times.py).
    reader.STREAM  The offset that readers have consumed, and a deadline in ms of
                   CLOCK_BOOTTIME. Until then, the writer blocks instead of dropping
                   unread output.

Output between the head and the tail was dropped, or lost because the disk was full. Offsets refer to the whole stream.
A reader that continues where it stopped therefore either gets the next byte, or sees from the chunk's offset how much
it missed.
"""

import os
import shutil
import time
from contextlib import suppress
from pathlib import Path

from node.base.log_streams import STREAMS, Stream
from node.containers.runtime.protocol import LogChunk

SCANS_MAX = 100
"""The maximum number of directory scans while the tail keeps rotating."""


def read_log(directory: Path, stream: Stream, offset: int, bytes_max: int) -> LogChunk:
    """Return the first stored bytes at or after `offset`, from a single segment.

    Empty data means no more output yet.
    """
    segments = list_segments(directory, stream)
    size = max((start + length for start, length, _ in segments), default=0)
    for index, (start, length, path) in enumerate(segments):
        if offset < start + length:
            begin = max(start, offset)
            data = _read(path, begin - start, min(bytes_max, start + length - begin))
            follows_rotation = index == 1 and _has_rotated(segments)
            refused = offset < start and not follows_rotation  # Any other gap is due to a full disk.
            return LogChunk(begin, data, max(size, begin + len(data)), refused)
    return LogChunk(min(max(offset, 0), size), b"", size)


def await_reader(directory: Path, stream: Stream, offset: int, wait_s: float) -> None:
    """Make the writer block for up to `wait_s` seconds instead of dropping output after `offset`."""
    until_ms = int((time.clock_gettime(time.CLOCK_BOOTTIME) + wait_s) * 1000)
    descriptor = os.open(directory / f"reader.{stream}", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        os.write(descriptor, b"%020d %020d" % (offset, until_ms))  # fixed length, because it may be read concurrently
    finally:
        os.close(descriptor)


def link_logs(directory: Path, target: Path) -> int:
    """Hard-link or copy all output into `target`, and return its size in bytes."""
    size = 0
    for stream in STREAMS:
        for _, length, path in list_segments(directory, stream):
            size += length
            _link(path, target)
            with suppress(FileNotFoundError):
                _link(times_path(path), target)
    return size


def _link(path: Path, target: Path) -> None:
    try:
        os.link(path, target / path.name)
    except FileNotFoundError:
        raise
    except OSError:  # another file system, or no hard link support
        shutil.copy2(path, target / path.name)


def times_path(segment: Path) -> Path:
    return segment.with_name(f"times.{segment.name}")


def list_segments(directory: Path, stream: Stream) -> list[tuple[int, int, Path]]:
    """Return (start offset, length, path) for each segment of a stream, in order."""
    for _ in range(SCANS_MAX):
        segments, complete = _scan_segments(directory, stream)
        if complete:
            break
    return sorted(segments)


def _scan_segments(directory: Path, stream: Stream) -> tuple[list[tuple[int, int, Path]], bool]:
    """Return the segments and whether the list is complete. It is not if the tail rotated during the scan."""
    segments = []
    complete = True
    for entry in os.scandir(directory):
        name, _, start = entry.name.partition(".")
        if name == stream and (start.isdigit() or not start):
            try:
                segments.append((int(start or 0), entry.stat().st_size, Path(entry.path)))
            except FileNotFoundError:
                complete = False
    return segments, complete


def _has_rotated(segments: list[tuple[int, int, Path]]) -> bool:
    """Return whether the tail has rotated away from the head.

    In that case the head is full, at twice a segment's size or more.
    """
    if len(segments) != 3:  # the head and two tail segments
        return False
    head_length, tail_length, _ = (length for _, length, _ in segments)
    return head_length >= 2 * tail_length


def _read(path: Path, offset: int, count: int) -> bytes:
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return b""
    try:
        return os.pread(descriptor, max(0, count), offset)
    finally:
        os.close(descriptor)
