"""Stream backups of this node's ledger while the agent is running."""

import os
import sqlite3
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import closing
from pathlib import Path

import trio

from node.base.errors import Conflict, DiskFull
from node.ledger.origin import LedgerOrigin, origin
from node.ledger.protocol import LedgerCorrupt, LedgerFull
from node.ledger.row_check import check_rows
from node.ledger.sqlite import database_file

CHUNK_BYTES = 1 << 20
type CopyLedger = Callable[[Path, LedgerOrigin], Awaitable[None]]


class LedgerBackups:
    """Creates ledger backups, one at a time.

    Each copy is written to the data directory and is unlinked before it is streamed.
    """

    def __init__(self, copy: CopyLedger, path: Path, home: str, cluster: str) -> None:
        """Set up backups. `copy` must write a copy of the ledger to a new file at `path`."""
        self._copy = copy
        self._path = path
        self._home = home
        self._cluster = cluster
        self._path.unlink(missing_ok=True)  # left by an agent killed during a backup
        self._lock = trio.Lock()

    async def make(self, *, verify: bool = False) -> AsyncGenerator[bytes]:
        """Copy the current ledger and return a stream of its bytes. Raises DiskFull or LedgerError on failure.

        With `verify`, a damaged row raises Conflict.
        """
        async with self._lock:
            try:
                await self._copy(self._path, origin("backup", self._home, self._cluster))
                if verify:
                    await trio.to_thread.run_sync(_verify, self._path)
                file_fd = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC)
            except LedgerFull:
                raise DiskFull(
                    "Cannot back up the ledger: this node's disk has no space for a temporary copy."
                ) from None
            finally:
                self._path.unlink(missing_ok=True)
        return _chunks(file_fd)


def _verify(path: Path) -> None:
    try:
        with closing(database_file.connect_to_copy(path)) as connection:
            rows = database_file.read_all(connection, path)
        check_rows(rows, "its copy")
    except LedgerCorrupt as error:
        raise Conflict(f"Cannot back up the ledger. {error}") from None
    except (sqlite3.Error, OSError) as error:
        raise database_file.to_ledger_error(path, error) from error


async def _chunks(file_fd: int) -> AsyncGenerator[bytes]:
    try:
        while chunk := await trio.to_thread.run_sync(os.read, file_fd, CHUNK_BYTES):
            yield chunk
    finally:
        os.close(file_fd)
