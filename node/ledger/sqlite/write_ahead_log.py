"""Read SQLite's write-ahead log to detect damaged or missing commits at its end.

SQLite stops reading a log at the first frame with a bad checksum, and silently drops all later commits. That is correct
for a commit that was interrupted by a crash, but wrong for a damaged log. To distinguish the two, the ledger records
the log's position after each commit and verifies it before SQLite opens the log.

This module never writes. The format is described at sqlite.org/fileformat2.html#the_write_ahead_log.
"""

import os
import struct
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

HEADER_BYTES = 32
FRAME_HEADER_BYTES = 24
FRAMES_READ = 4
"""Number of frames per read, which is enough for most commits."""
NO_SALTS = bytes(8)
_NO_COMMIT = bytes(4)
_FIRST_PAGE = (1).to_bytes(4)

_HEADER_PAGE_SIZE = slice(8, 12)
_HEADER_SALTS = slice(16, 24)
_HEADER_CHECKED = slice(0, 24)  # the bytes that the checksum covers
_HEADER_CHECKSUM = slice(24, 32)

_FRAME_PAGE_NUMBER = slice(0, 4)
_FRAME_COMMIT = slice(4, 8)
_FRAME_CHECKED = slice(0, 8)  # the bytes that the checksum covers, besides the page
_FRAME_SALTS = slice(8, 16)
_FRAME_CHECKSUM = slice(16, 24)
_CHANGES = slice(FRAME_HEADER_BYTES + 24, FRAME_HEADER_BYTES + 28)  # the change counter, in a frame of the first page


class LogPosition(NamedTuple):
    """The end of a log's last commit, and a checksum of everything before it.

    `salts` changes whenever SQLite restarts the log from the beginning. Its first four bytes are a counter.
    """

    salts: bytes = NO_SALTS
    frames: int = 0
    commits: int = 0
    checksum: int = 0

    def may_follow(self, earlier: LogPosition) -> bool:
        """Return whether this is a later log, which SQLite starts only after it has checkpointed all of the earlier
        one.
        """
        steps = int.from_bytes(self.salts[:4]) - int.from_bytes(earlier.salts[:4])
        return self.salts != NO_SALTS and 0 < steps % 2**32 < 2**31  # The counter wraps around.


class WalReader:
    """Reads the write-ahead log of one ledger incrementally."""

    def __init__(self, path: Path) -> None:
        """Create a reader for the log at `path`, which need not exist yet."""
        self._path = path
        self._fd = -1
        self._end = LogPosition()
        self._changes = 0
        self.changes_before = 0
        """The change counter at the end of the previous log, all of which SQLite had checkpointed before starting this
        one.
        """

    def position(self, frames_max: int | None = None) -> LogPosition:
        """Return the end of the last commit within the first `frames_max` frames, reading only new data.

        May raise OSError.
        """
        if self._fd < 0:
            try:
                self._fd = os.open(self._path, os.O_RDONLY | os.O_NOFOLLOW)
            except FileNotFoundError:
                return self._end
        header = os.pread(self._fd, HEADER_BYTES, 0)
        if not _is_header(header):
            return LogPosition()
        if header[_HEADER_SALTS] != self._end.salts:
            self._end = LogPosition(header[_HEADER_SALTS], checksum=crc32(header))
            self.changes_before = self._changes
        self._read_new_frames(FRAME_HEADER_BYTES + int.from_bytes(header[_HEADER_PAGE_SIZE]), frames_max)
        return self._end

    def _read_new_frames(self, frame_bytes: int, frames_max: int | None) -> None:
        salts, frames, commits, checksum = self._end
        while True:
            chunk = os.pread(self._fd, FRAMES_READ * frame_bytes, HEADER_BYTES + frames * frame_bytes)
            for start in range(0, len(chunk) - frame_bytes + 1, frame_bytes):
                frame = chunk[start : start + frame_bytes]
                if frame[_FRAME_SALTS] != salts or frames == frames_max:
                    return
                frames = frames + 1
                checksum = crc32(frame, checksum)
                if frame[_FRAME_PAGE_NUMBER] == _FIRST_PAGE:
                    self._changes = int.from_bytes(frame[_CHANGES])
                if frame[_FRAME_COMMIT] != _NO_COMMIT:  # frames after the last commit were rolled back
                    commits += 1
                    self._end = LogPosition(salts, frames, commits, checksum)
            if len(chunk) < FRAMES_READ * frame_bytes:
                return

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def is_intact(path: Path) -> bool:
    """Return whether a log is valid and ends with a commit, as the log of a copied ledger does."""
    data = path.read_bytes()
    header = data[:HEADER_BYTES]
    ends_with_commit = False
    frame_bytes = FRAME_HEADER_BYTES + int.from_bytes(header[_HEADER_PAGE_SIZE])
    if not _is_header(header) or (len(data) - HEADER_BYTES) % frame_bytes:
        return False
    sums = struct.unpack(">2I", header[_HEADER_CHECKSUM])
    for start in range(HEADER_BYTES, len(data), frame_bytes):
        frame = data[start : start + frame_bytes]
        if frame[_FRAME_SALTS] != header[_HEADER_SALTS]:  # left over from an earlier log
            break
        sums = _wal_checksum(header, frame[_FRAME_CHECKED] + frame[FRAME_HEADER_BYTES:], sums)
        if struct.unpack(">2I", frame[_FRAME_CHECKSUM]) != sums:
            return False
        ends_with_commit = frame[_FRAME_COMMIT] != _NO_COMMIT
    return ends_with_commit


def _is_header(data: bytes) -> bool:
    if len(data) != HEADER_BYTES:
        return False
    return struct.unpack(">2I", data[_HEADER_CHECKSUM]) == _wal_checksum(data, data[_HEADER_CHECKED], sums=(0, 0))


def _wal_checksum(header: bytes, data: bytes, sums: tuple[int, int]) -> tuple[int, int]:
    """Continue SQLite's checksum `sums` over `data`."""
    byte_order = ">" if header[3:4] == b"\x83" else "<"  # The magic number's last byte selects it.
    first, second = sums
    for even_word, odd_word in struct.iter_unpack(f"{byte_order}2I", data):
        first = (first + even_word + second) & 0xFFFFFFFF
        second = (second + odd_word + first) & 0xFFFFFFFF
    return first, second
