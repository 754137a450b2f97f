"""Reads SQLite's write-ahead log, to tell whether commits at its end are damaged or missing. Only reads.

When SQLite opens a log, it stops at the first frame whose checksum is wrong and drops every commit behind it without a
word. That is right for a commit that was being written when the agent died, and wrong for a log that was damaged. To
tell the two apart, the ledger notes the log's position after each commit, and checks it before SQLite opens the log.
The format: sqlite.org/fileformat2.html#the_write_ahead_log
"""

from __future__ import annotations

import os
import struct
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

HEADER_BYTES = 32
FRAME_HEADER_BYTES = 24
FRAMES_READ = 4
"""At once: as many as most commits have."""
NO_SALTS = bytes(8)
_NO_COMMIT = bytes(4)
_FIRST_PAGE = (1).to_bytes(4)
_CHANGES = slice(FRAME_HEADER_BYTES + 24, FRAME_HEADER_BYTES + 28)


class LogPosition(NamedTuple):
    """The end of a log's last commit, and a checksum of all before it.

    `salts` are drawn anew whenever SQLite begins at the top of the file again, the first four bytes by counting on.
    """

    salts: bytes = NO_SALTS
    frames: int = 0
    commits: int = 0
    checksum: int = 0

    def may_follow(self, earlier: LogPosition) -> bool:
        """Whether this is a later log, which SQLite begins when all of the earlier one is in the ledger's file."""
        steps = int.from_bytes(self.salts[:4]) - int.from_bytes(earlier.salts[:4])
        return self.salts != NO_SALTS and 0 < steps % 2**32 < 2**31


class LogReader:
    """The log of one ledger."""

    def __init__(self, path: Path) -> None:
        """`path`: of the log, which need not be there yet."""
        self._path = path
        self._fd = -1
        self._end = LogPosition()
        self._changes = 0
        self.changes_before = 0
        """The file's change counter at the end of the log before: SQLite began this one when all of that was in it."""

    def position(self, frames_max: int | None = None) -> LogPosition:
        """Return where the last commit ends, as far as there were `frames_max`; only what is new is read. OSError."""
        if self._fd < 0:
            try:
                self._fd = os.open(self._path, os.O_RDONLY | os.O_NOFOLLOW)
            except FileNotFoundError:
                return self._end
        header = os.pread(self._fd, HEADER_BYTES, 0)
        if not _is_header(header):
            return LogPosition()
        if header[16:24] != self._end.salts:
            self._end = LogPosition(header[16:24], checksum=crc32(header))
            self.changes_before = self._changes
        self._read_new_frames(FRAME_HEADER_BYTES + int.from_bytes(header[8:12]), frames_max)
        return self._end

    def _read_new_frames(self, frame_bytes: int, frames_max: int | None) -> None:
        salts, frames, commits, checksum = self._end
        while True:
            chunk = os.pread(self._fd, FRAMES_READ * frame_bytes, HEADER_BYTES + frames * frame_bytes)
            for start in range(0, len(chunk) - frame_bytes + 1, frame_bytes):
                frame = chunk[start : start + frame_bytes]
                if frame[8:16] != salts or frames == frames_max:
                    return
                frames, checksum = frames + 1, crc32(frame, checksum)
                if frame[:4] == _FIRST_PAGE:
                    self._changes = int.from_bytes(frame[_CHANGES])
                if frame[4:8] != _NO_COMMIT:  # what follows the last commit was taken back
                    commits += 1
                    self._end = LogPosition(salts, frames, commits, checksum)
            if len(chunk) < FRAMES_READ * frame_bytes:
                return

    def close(self) -> None:
        """Give the file back."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def is_intact(path: Path) -> bool:
    """Whether this is a log up to the end of some commit, as SQLite wrote it: the log of a ledger that was copied."""
    data = path.read_bytes()
    header, ended = data[:HEADER_BYTES], False
    frame_bytes = FRAME_HEADER_BYTES + int.from_bytes(header[8:12])
    if not _is_header(header) or (len(data) - HEADER_BYTES) % frame_bytes:
        return False
    sums = struct.unpack(">2I", header[24:])
    for start in range(HEADER_BYTES, len(data), frame_bytes):
        frame = data[start : start + frame_bytes]
        if frame[8:16] != header[16:24]:  # of an earlier log, which this one has not reached yet
            break
        sums = _wal_checksum(header, frame[:8] + frame[FRAME_HEADER_BYTES:], sums)
        if struct.unpack(">2I", frame[16:24]) != sums:
            return False
        ended = frame[4:8] != _NO_COMMIT
    return ended


def _is_header(data: bytes) -> bool:
    """Whether SQLite takes this for the beginning of a log."""
    return len(data) == HEADER_BYTES and struct.unpack(">2I", data[24:]) == _wal_checksum(data, data[:24], (0, 0))


def _wal_checksum(header: bytes, data: bytes, sums: tuple[int, int]) -> tuple[int, int]:
    """Go on with SQLite's checksum: word by word, crosswise."""
    byte_order = ">" if header[3:4] == b"\x83" else "<"
    first, second = sums
    for even_word, odd_word in struct.iter_unpack(f"{byte_order}2I", data):
        first = (first + even_word + second) & 0xFFFFFFFF
        second = (second + odd_word + first) & 0xFFFFFFFF
    return first, second
