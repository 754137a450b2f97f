"""Reserves some space for the ledger, so that on a full disk it can still record what frees space again.

A commit that finds no space gets some of the reserve, so that jobs can still be cancelled or end, which removes
containers and their files. The reserve is bounded, so new work is only taken while `is_whole`. When all of it is used,
commits wait for space (`waiting`), and go on by themselves: an agent that ended would only lose its memory. Does not
know what is committed, or what fills the disk.
"""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from pathlib import Path

RESERVE_BYTES = 4 << 20
STEP_BYTES = 128 << 10
"""The part of the reserve that is freed at a time. It is used at once, as other programs could take free space."""


class SpaceReserve:
    """A file of zeros. Blocking calls of some microseconds."""

    def __init__(self, path: Path, size_bytes: int = RESERVE_BYTES) -> None:
        self._path = path
        self._size_bytes = size_bytes
        self.waiting = False
        """Whether a commit waits for space although the reserve is used up."""

    def is_intact(self) -> bool:
        return self._remaining_bytes() == self._size_bytes

    def release_step(self) -> bool:
        """Free a step of it for the next commit; False: nothing is left. Raises OSError."""
        left = self._remaining_bytes()
        if left:
            try:
                os.truncate(self._path, max(0, left - STEP_BYTES))
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                    raise
                # A full file system that copies on write (btrfs) shortens no file, but removes one.
                self._path.unlink()
        return left > 0

    def refill(self) -> bool:
        """Set aside what is missing, all or nothing; False: the disk has no room for it."""
        left = self._remaining_bytes()
        if left == self._size_bytes:
            return True
        try:
            descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        except OSError:
            return False
        try:
            os.posix_fallocate(descriptor, 0, self._size_bytes)
        except OSError:
            with suppress(OSError):
                os.ftruncate(descriptor, left)
            return False
        finally:
            os.close(descriptor)
        return True

    def test_write(self) -> None:
        """Write a zero over a zero, as a test of the disk; raises OSError where it refuses writes."""
        if self._remaining_bytes():
            descriptor = os.open(self._path, os.O_WRONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
            try:
                os.pwrite(descriptor, b"\0", 0)
            finally:
                os.close(descriptor)

    def _remaining_bytes(self) -> int:
        try:
            return self._path.stat().st_size
        except FileNotFoundError:
            return 0
