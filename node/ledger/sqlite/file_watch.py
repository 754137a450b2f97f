"""Check before each commit that no other program has touched the ledger's files.

An open file still accepts writes after it is deleted, moved or overwritten, but those writes are gone at the next
start. No commit is therefore acknowledged once the files have been touched. All calls block.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

from node.ledger.protocol import LedgerError


class _FileState(NamedTuple):
    """The attributes of a file that change when another program replaces or writes it."""

    inode: int = 0
    size: int = 0
    written_ns: int = 0


class FileWatch:
    """Detects outside changes to files that only this agent may write."""

    def __init__(self, *paths: Path) -> None:
        self._paths = paths
        self._expected = self._stat_all()

    def _stat_all(self) -> tuple[_FileState, ...]:
        return tuple(map(_file_state, self._paths))

    def check(self) -> None:
        """Raise LedgerError if a file has changed since the last `renew`."""
        for path, before, now in zip(self._paths, self._expected, self._stat_all(), strict=True):
            if now != before:
                if not now.inode:
                    how = "removed"
                else:
                    how = "replaced" if now.inode != before.inode else "modified"
                raise LedgerError(
                    f"{path} was {how} while the agent was running, so the ledger accepts no more writes. "
                    "Stop the agent before you change its files."
                )

    def renew(self) -> None:
        """Record the current state of the files after this agent has written them."""
        self._expected = self._stat_all()


def _file_state(path: Path) -> _FileState:
    try:
        status = os.stat(path)
    except FileNotFoundError:
        return _FileState()
    return _FileState(status.st_ino, status.st_size, status.st_mtime_ns)
