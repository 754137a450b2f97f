"""Checks before each commit that a ledger's files are still those that this agent writes.

Files that are removed, moved or written over while they are open go on taking writes, and nothing of these is there
after the next start. So no commit is acknowledged any more once another program has touched them. Blocks.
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
    """Watches files that only this agent may write."""

    def __init__(self, *paths: Path) -> None:
        self._paths = paths
        self._expected = self._stat_all()

    def _stat_all(self) -> tuple[_FileState, ...]:
        return tuple(map(_file_state, self._paths))

    def check(self) -> None:
        """Raise LedgerError if a file is not as it was left."""
        for path, before, now in zip(self._paths, self._expected, self._stat_all(), strict=True):
            if now != before:
                how = "removed" if not now.inode else "replaced" if now.inode != before.inode else "modified"
                raise LedgerError(
                    f"{path} was {how} while the agent was running, so the ledger accepts no more writes. "
                    "Stop the agent before you change its files."
                )

    def renew(self) -> None:
        """They were written here."""
        self._expected = self._stat_all()


def _file_state(path: Path) -> _FileState:
    try:
        status = os.stat(path)
    except FileNotFoundError:
        return _FileState()
    return _FileState(status.st_ino, status.st_size, status.st_mtime_ns)
