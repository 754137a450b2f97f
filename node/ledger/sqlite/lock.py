"""The lock on a ledger's file. The lock file also stores a watermark of how far the ledger was written.

Only one agent at a time can open a ledger, and the kernel releases the lock however that agent exits.

The second line of the lock file describes the ledger at the last acknowledged commit. It is written after the commit
and is not synced. It is therefore exact after kill -9, and may be behind the ledger after a power loss, but is never
ahead. Agents on the first release write only their process ID and remove that line, which leaves no watermark.
"""

import fcntl
import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from node.ledger.protocol import LedgerError, LedgerLocked
from node.ledger.sqlite.write_ahead_log import LogPosition

_HOLDER_BYTES = 32
_WATERMARK_BYTES = 128


class Watermark(NamedTuple):
    """The minimum that a ledger's files must contain."""

    changes: int
    """The change counter in the file's header, which only increases."""
    last_row: int = 0
    """The highest rowid."""
    log: LogPosition = LogPosition()
    """The end of the write-ahead log. It has no frames if the ledger was closed cleanly."""


class LedgerLock:
    """The exclusive right to open one ledger, until `close`."""

    def __init__(self, ledger: Path) -> None:
        """Acquire the lock. Raises LedgerLocked if another agent holds it, and LedgerError if it cannot be opened."""
        path = ledger.with_name(ledger.name + ".lock")
        try:
            # Python's descriptors are closed on exec, so container supervisors do not inherit the lock.
            self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        except OSError as error:
            raise LedgerError(f"Cannot open the ledger's lock file {path}: {error.strerror}.") from error
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = os.pread(self._fd, _HOLDER_BYTES, 0).decode(errors="replace").strip() or "unknown"
            os.close(self._fd)
            raise LedgerLocked(
                f"Cannot open {ledger}: another agent (process {holder}) is using this data directory. "
                "Stop it, or give this agent its own directory."
            ) from error
        self.watermark = _parse_watermark(os.pread(self._fd, _WATERMARK_BYTES, _HOLDER_BYTES))
        """The stored watermark, or None if there is none."""
        with suppress(OSError):  # The disk may be full. The process ID is only informational.
            os.pwrite(self._fd, f"{os.getpid():<{_HOLDER_BYTES - 1}}\n".encode(), 0)

    def save_watermark(self, watermark: Watermark) -> None:
        """Write the watermark without syncing. On a full disk the old one may remain, which only weakens the check."""
        with suppress(OSError):
            os.pwrite(self._fd, _format_watermark(watermark), _HOLDER_BYTES)
            self.watermark = watermark

    def sync_watermark(self, watermark: Watermark) -> None:
        """Write and sync a lower watermark, or clear the watermark if that fails. May raise OSError."""
        try:
            os.pwrite(self._fd, _format_watermark(watermark), _HOLDER_BYTES)
            os.fsync(self._fd)
            self.watermark = watermark
        except OSError:
            os.truncate(self._fd, 0)
            self.watermark = None

    def close(self) -> None:
        """Release the lock."""
        os.close(self._fd)


def _format_watermark(watermark: Watermark) -> bytes:
    log = watermark.log
    text = f"{watermark.changes} {watermark.last_row} {log.salts.hex()} {log.frames} {log.commits} {log.checksum}"
    return f"{text:<{_WATERMARK_BYTES - 1}}\n".encode()


def _parse_watermark(line: bytes) -> Watermark | None:
    try:
        changes, last_row, salts, frames, commits, checksum = line.decode("ascii").split()
        log = LogPosition(bytes.fromhex(salts), int(frames), int(commits), int(checksum))
        return Watermark(int(changes), int(last_row), log)
    except ValueError:
        return None
