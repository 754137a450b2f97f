"""The lock on a ledger's file. The lock file also records how far the ledger was written, and outlives the agent.

One agent at a time has a ledger; the kernel lets go of the lock whatever way that agent dies. In the second line of the
lock's file stands what the ledger held when the last commit was acknowledged. It is written after the commit and not
synced: after kill -9 it is exact, after a power loss it may be behind the ledger, but never ahead. Agents of the first
release only write their process number and remove that line: then nothing is known.
"""

from __future__ import annotations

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
    """What a ledger's file held at least.

    `changes`: the change counter in its header, which only grows; `last_row`: the number of its newest row; `log`:
    where its log ended, without frames when the ledger was closed.
    """

    changes: int
    last_row: int = 0
    log: LogPosition = LogPosition()


class LedgerLock:
    """The right to open one ledger, until `close`."""

    def __init__(self, ledger: Path) -> None:
        """LedgerLocked if another agent has it, LedgerError if there can't be a lock."""
        path = ledger.with_name(ledger.name + ".lock")
        try:
            # Python's descriptors are closed on exec, so no container's supervisor inherits the lock.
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
        """None: nothing is known."""
        with suppress(OSError):  # The disk may be full. The lock works all the same, as this text is only for people.
            os.pwrite(self._fd, f"{os.getpid():<{_HOLDER_BYTES - 1}}\n".encode(), 0)

    def save_watermark(self, watermark: Watermark) -> None:
        """Write down what the ledger holds. On a full disk the former record may stay, which only expects less."""
        with suppress(OSError):
            os.pwrite(self._fd, _format_watermark(watermark), _HOLDER_BYTES)
            self.watermark = watermark

    def sync_watermark(self, watermark: Watermark) -> None:
        """Write down less than before, and sync it; where that can't be, nothing is known any more. OSError."""
        try:
            os.pwrite(self._fd, _format_watermark(watermark), _HOLDER_BYTES)
            os.fsync(self._fd)
            self.watermark = watermark
        except OSError:
            os.truncate(self._fd, 0)
            self.watermark = None

    def close(self) -> None:
        """Let others have the ledger."""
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
