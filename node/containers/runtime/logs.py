"""Reads a container's output, which its supervisor keeps as a head and a sliding tail.

    stdout           the head: bytes 0 .. size
    stdout.OFFSET    segments of the tail, at most two, each beginning at OFFSET of the stream

    times.STREAM     when it was written, a file for each segment: log_times.py

    reader.STREAM    who reads it and wants it whole: the offset up to which it was read, and until when (ms of
                     CLOCK_BOOTTIME) the writer waits for the rest to be read, rather than have it dropped

What lay between was dropped (or lost to a full disk). Offsets are the stream's own, so a reader that asks on from
where it stopped either gets the next byte or learns, from the chunk's offset, how much it missed.
"""

from __future__ import annotations

import os
import shutil
import time
from contextlib import suppress
from pathlib import Path

from node.containers.runtime.protocol import STREAMS, LogChunk, Stream

SCANS_MAX = 100
"""How often to look again if the tail keeps moving."""


def read_log(directory: Path, stream: Stream, offset: int, bytes_max: int) -> LogChunk:
    """The first kept bytes at or after offset, of one segment. Empty data: nothing more so far."""
    segments = list_segments(directory, stream)
    size = max((start + length for start, length, _ in segments), default=0)
    for index, (start, length, path) in enumerate(segments):
        if offset < start + length:
            begin = max(start, offset)
            data = _read(path, begin - start, min(bytes_max, start + length - begin))
            refused = offset < start and not (index == 1 and _has_rotated(segments))
            return LogChunk(begin, data, max(size, begin + len(data)), refused)
    return LogChunk(min(max(offset, 0), size), b"", size)


def await_reader(directory: Path, stream: Stream, offset: int, wait_s: float) -> None:
    """Have the writer wait for a while instead of dropping output from this offset on."""
    until_ms = int((time.clock_gettime(time.CLOCK_BOOTTIME) + wait_s) * 1000)
    descriptor = os.open(directory / f"reader.{stream}", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        os.write(descriptor, b"%020d %020d" % (offset, until_ms))  # of constant length: it may be read meanwhile
    finally:
        os.close(descriptor)


def link_logs(directory: Path, target: Path) -> int:
    """Link all output into another directory; return its size in bytes."""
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
    except OSError:  # another file system, or one without links
        shutil.copy2(path, target / path.name)


def times_path(segment: Path) -> Path:
    return segment.with_name(f"times.{segment.name}")


def list_segments(directory: Path, stream: Stream) -> list[tuple[int, int, Path]]:
    """Return (offset of the first byte, bytes, file) of each segment, in order."""
    for _ in range(SCANS_MAX):
        segments, complete = _scan_segments(directory, stream)
        if complete:
            break
    return sorted(segments)


def _scan_segments(directory: Path, stream: Stream) -> tuple[list[tuple[int, int, Path]], bool]:
    """Return the segments, and whether they are complete: the tail may have moved on to a new file meanwhile."""
    segments, complete = [], True
    for entry in os.scandir(directory):
        name, _, start = entry.name.partition(".")
        if name == stream and (start.isdigit() or not start):
            try:
                segments.append((int(start or 0), entry.stat().st_size, Path(entry.path)))
            except FileNotFoundError:
                complete = False
    return segments, complete


def _has_rotated(segments: list[tuple[int, int, Path]]) -> bool:
    """Whether the tail has moved on from the head: then the head is full, twice as long as what moves."""
    return len(segments) == 3 and segments[0][1] >= 2 * segments[1][1]


def _read(path: Path, offset: int, count: int) -> bytes:
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return b""
    try:
        return os.pread(descriptor, max(0, count), offset)
    finally:
        os.close(descriptor)
