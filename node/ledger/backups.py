"""Makes backups of this node's ledger while the agent works, as a stream of bytes. One at a time."""

from __future__ import annotations

import os
from collections.abc import AsyncGenerator, Awaitable, Callable
from pathlib import Path
from typing import TypeAlias

import trio

from node.base.errors import DiskFull
from node.ledger.origin import LedgerOrigin, origin
from node.ledger.protocol import LedgerFull

CHUNK_BYTES = 1 << 20
CopyLedger: TypeAlias = Callable[[Path, LedgerOrigin], Awaitable[None]]


class LedgerBackups:
    """Makes them; a copy lies in the data directory for as long as it is being written, and has no name after."""

    def __init__(self, copy: CopyLedger, path: Path, home: str, cluster: str) -> None:
        """`copy` writes a new file at `path`."""
        self._copy = copy
        self._path = path
        self._home = home
        self._cluster = cluster
        self._path.unlink(missing_ok=True)  # an agent was killed while it made one
        self._lock = trio.Lock()

    async def make(self) -> AsyncGenerator[bytes, None]:
        """Copy the ledger as it is now, and return its bytes. DiskFull, LedgerError."""
        async with self._lock:
            try:
                await self._copy(self._path, origin("backup", self._home, self._cluster))
                file_fd = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC)
            except LedgerFull:
                raise DiskFull(
                    "Cannot back up the ledger: this node's disk has no space for a temporary copy."
                ) from None
            finally:
                self._path.unlink(missing_ok=True)
        return _chunks(file_fd)


async def _chunks(file_fd: int) -> AsyncGenerator[bytes, None]:
    try:
        while chunk := await trio.to_thread.run_sync(os.read, file_fd, CHUNK_BYTES):
            yield chunk
    finally:
        os.close(file_fd)
