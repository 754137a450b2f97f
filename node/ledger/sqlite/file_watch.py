"""Checks before each commit that a ledger's files are still those that this agent writes.

Files that are removed, moved or written over while they are open go on taking writes, and nothing of these is there
after the next start. So no commit is acknowledged any more once another program has touched them. Blocks.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

from node.ledger.protocol import LedgerError


class _Seen(NamedTuple):
    """The attributes of a file that change when another program replaces or writes it."""

    inode: int = 0
    size: int = 0
    written_ns: int = 0


class FileWatch:
    """Watches files that only this agent may write."""

    def __init__(self, *paths: Path) -> None:
        self._paths = paths
        self._seen = self._look()

    def _look(self) -> tuple[_Seen, ...]:
        return tuple(map(_seen, self._paths))

    def check(self) -> None:
        """Raise LedgerError if a file is not as it was left."""
        for path, before, now in zip(self._paths, self._seen, self._look(), strict=True):
            if now != before:
                how = "removed" if not now.inode else "replaced" if now.inode != before.inode else "modified"
                raise LedgerError(
                    f"{path} was {how} while the agent was running, so the ledger accepts no more writes. "
                    "Stop the agent before you change its files."
                )

    def renew(self) -> None:
        """They were written here."""
        self._seen = self._look()


def _seen(path: Path) -> _Seen:
    try:
        status = os.stat(path)
    except FileNotFoundError:
        return _Seen()
    return _Seen(status.st_ino, status.st_size, status.st_mtime_ns)
