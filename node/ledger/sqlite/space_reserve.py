"""Reserve disk space for the ledger, so that it can still record the operations that free space on a full disk.

A commit that finds the disk full gets part of the reserve. Jobs can then still finish or be cancelled, which removes
their containers and files. The reserve is limited, so new work is accepted only while `is_intact` returns true.

Once the reserve is exhausted, commits wait for space (`waiting`) and resume automatically. Exiting would only lose the
agent's in-memory state.
"""

import errno
import os
from contextlib import suppress
from pathlib import Path

from node.host.durable_file import closing_fd

RESERVE_BYTES = 4 << 20
STEP_BYTES = 128 << 10
"""The amount released at a time. It is used immediately, because other programs could take the free space."""


class SpaceReserve:
    """A file of zeros that reserves disk space. Its methods block for a few microseconds."""

    def __init__(self, path: Path, size_bytes: int = RESERVE_BYTES) -> None:
        self._path = path
        self._size_bytes = size_bytes
        self.waiting = False
        """Whether a commit is waiting for space because the reserve is exhausted."""

    def is_intact(self) -> bool:
        return self._remaining_bytes() == self._size_bytes

    def release_step(self) -> bool:
        """Release one step of the reserve for the next commit. Return False if none is left. May raise OSError."""
        remaining_bytes = self._remaining_bytes()
        if remaining_bytes:
            try:
                os.truncate(self._path, max(0, remaining_bytes - STEP_BYTES))
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                    raise
                # A full copy-on-write file system (btrfs) cannot truncate a file, but can delete it.
                self._path.unlink()
        return remaining_bytes > 0

    def refill(self) -> bool:
        """Restore the reserve to its full size, or leave it unchanged and return False if the disk lacks space."""
        remaining_bytes = self._remaining_bytes()
        if remaining_bytes == self._size_bytes:
            return True
        try:
            descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        except OSError:
            return False
        try:
            os.posix_fallocate(descriptor, 0, self._size_bytes)
        except OSError:
            with suppress(OSError):
                os.ftruncate(descriptor, remaining_bytes)
            return False
        finally:
            os.close(descriptor)
        return True

    def test_write(self) -> None:
        """Test the disk by overwriting one zero byte. Raises OSError if it rejects the write."""
        if self._remaining_bytes():
            with closing_fd(os.open(self._path, os.O_WRONLY | os.O_CLOEXEC | os.O_NOFOLLOW)) as descriptor:
                os.pwrite(descriptor, b"\0", 0)

    def _remaining_bytes(self) -> int:
        try:
            return self._path.stat().st_size
        except FileNotFoundError:
            return 0
