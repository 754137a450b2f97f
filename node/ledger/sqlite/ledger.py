"""The default ledger: one SQLite file, WAL, synchronous=FULL, one thread at a time writing batches.

Owns the order of its commits and what becomes of them on a full disk; database_file.py has the file, lock.py its
lock and what is known of it. With these settings SQLite syncs the log before a commit returns
(sqlite.org/pragma.html#pragma_synchronous).
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import TypeVar, cast

import trio

from node.base import logs
from node.ledger.group_commit import GroupCommit
from node.ledger.origin import Origin, origin
from node.ledger.protocol import Content, LedgerError, LedgerFull
from node.ledger.sqlite import database_file
from node.ledger.sqlite.database_file import Files
from node.ledger.sqlite.file_watch import FileWatch
from node.ledger.sqlite.lock import Known, LedgerLock
from node.ledger.sqlite.space_reserve import SpaceReserve
from node.ledger.sqlite.write_ahead_log import LogReader
from scheduler.model.actions import Change

FULL_RETRY_S = 1.0

log = logs.get("ledger")
T = TypeVar("T")


class SqliteLedger:
    """A Ledger in one file; made by `open`."""

    def __init__(
        self,
        path: Path,
        connection: sqlite3.Connection,
        lock: LedgerLock,
        unsynced: frozenset[str],
        spare: SpaceReserve | None,
    ) -> None:
        self._path = path
        self._spare = spare
        self._closing = False
        self._unsynced = unsynced
        self._connection: sqlite3.Connection | None = connection
        self._lock = lock
        self._log = LogReader(database_file.log_path(path))
        self._next_number = database_file.next_number(connection)
        self._files = FileWatch(path, database_file.log_path(path))
        self._turn = _Turn()
        self._group = GroupCommit(self._write)

    @classmethod
    async def open(
        cls,
        path: Path,
        unsynced: frozenset[str] = frozenset(),
        spare: SpaceReserve | None = None,
        *,
        used: bool = False,
    ) -> SqliteLedger:
        """Open or create the ledger at `path`, whose folder exists.

        A commit that only changes `unsynced` tables is written but not synced: it survives kill -9, and after a power
        loss the ledger is as it was after some earlier commit, at least the last synced one. With `spare`, a full disk
        makes commits take from there and then wait; without, it is an error. `used`: there was a ledger here for sure,
        so one must be there. Raises LedgerLocked if another agent has it, LedgerCorrupt if it is damaged, lacks commits
        or is of a newer version.
        """
        lock = LedgerLock(path)
        try:
            connection = await _in_thread(path, _Turn(), lambda: _opened(path, lock, used, spare))
        except BaseException:
            lock.close()
            raise
        return cls(path, connection, lock, unsynced, spare)

    async def load(self) -> Content:
        """Read everything; see Ledger.load."""
        return await self._alone(lambda: database_file.read_all(self._live(), self._path))

    async def commit(self, changes: Sequence[Change]) -> None:
        """Make the changes durable; see Ledger.commit."""
        await self._group.commit(changes)

    async def copy(self, path: Path, made: Origin) -> None:
        """Write a whole copy of the ledger as it is now to a new file; commits wait meanwhile. LedgerError."""
        await self._alone(lambda: database_file.copy(self._live(), path))
        await _in_thread(path, _Turn(), lambda: _marked(path, made))

    async def close(self) -> None:
        """Finish what waits, fold the write-ahead log into the file, release the lock."""
        self._closing = True
        with trio.CancelScope(shield=True):
            await self._group.close()
            await self._alone(self._close)

    def _close(self) -> None:
        if self._connection is None:
            return
        connection, self._connection = self._connection, None
        try:
            self._fold(connection)
        finally:
            self._lock.close()

    def _fold(self, connection: sqlite3.Connection) -> None:
        """Before the log is removed, the lock file must stop to mention it. Otherwise a crash here would look like
        damage.
        """
        self._log.close()
        if self._lock.known is not None:
            self._lock.remember_for_good(Known(self._lock.known.changes))
        database_file.close_in_order(connection)
        self._lock.remember(Known(database_file.read_changes(self._path)))

    async def _write(self, changes: Sequence[Change]) -> None:
        synced = any(change.table not in self._unsynced for change in changes)
        while True:
            try:
                await self._alone(lambda: self._commit_batch(changes, synced))
            except LedgerFull:
                if self._spare is None or self._closing:
                    raise
                await self._find_space(self._spare)
            else:
                return self._found_space()

    def _commit_batch(self, changes: Sequence[Change], synced: bool) -> None:
        self._files.check()
        try:
            self._commit_whole(changes, synced)
        finally:
            self._files.renew()

    def _commit_whole(self, changes: Sequence[Change], synced: bool) -> None:
        database_file.write_batch(self._live(), changes, self._next_number, synced)
        self._next_number += len(changes)
        if synced and self._lock.known is not None:
            log = self._log.position()
            if log.salts != self._lock.known.log.salts:
                database_file.count_change(self._live())
                log = self._log.position()
            counted = max(self._lock.known.changes, self._log.changes_before)
            self._lock.remember(Known(counted, database_file.last_row(self._live()), log))

    async def _find_space(self, spare: SpaceReserve) -> None:
        """After a commit that was taken back whole."""
        if not spare.give():
            if not spare.waiting:
                log.error("no space left for the ledger; commits are waiting", path=str(self._path))
            spare.waiting = True
            await trio.sleep(FULL_RETRY_S)

    def _found_space(self) -> None:
        if self._spare is not None and self._spare.waiting:
            self._spare.waiting = False
            log.info("the ledger has space again", path=str(self._path))

    def _live(self) -> sqlite3.Connection:
        if self._connection is None:
            raise LedgerError(f"The ledger {self._path} is closed.")
        return self._connection

    async def _alone(self, work: Callable[[], T]) -> T:
        """Run blocking work on the connection: one thread at a time."""
        return await _in_thread(self._path, self._turn, work)


class _Turn:
    """A limiter that allows one thread at a time. Unlike trio's own it does not wait for a turn of the event loop when
    it is free, which would delay every commit of a single client."""

    def __init__(self) -> None:
        self._limiter = trio.CapacityLimiter(1)

    async def acquire_on_behalf_of(self, borrower: object) -> None:
        """Take the turn, now or when it is free."""
        try:
            self._limiter.acquire_on_behalf_of_nowait(borrower)
        except trio.WouldBlock:
            await self._limiter.acquire_on_behalf_of(borrower)

    def release_on_behalf_of(self, borrower: object) -> None:
        """Give it to the next."""
        self._limiter.release_on_behalf_of(borrower)


def _opened(path: Path, lock: LedgerLock, used: bool, spare: SpaceReserve | None) -> sqlite3.Connection:
    files = database_file.check_before_opening(path, lock.known, used)
    if files is Files.OLDER_BESIDE_LOG:
        database_file.set_log_aside(path)
    if files is not Files.AS_LEFT:
        log.warning(
            "the ledger is older than the one this node last wrote; treating it as a manually restored backup",
            path=str(path),
        )
    changes = database_file.read_changes(path, durable=True)
    connection = _connected(path, spare)
    if files is not Files.AS_LEFT:
        database_file.mark(connection, origin("older file"))
    if lock.known is None:
        database_file.number_anew(connection)
    known = lock.known if lock.known is not None and files is Files.AS_LEFT else Known(0)
    lock.remember(known._replace(changes=changes))
    return connection


def _connected(path: Path, spare: SpaceReserve | None) -> sqlite3.Connection:
    """Its log takes some space already."""
    while True:
        try:
            return database_file.connect(path)
        except sqlite3.Error as error:
            if not database_file.is_full(path, error) or spare is None or not spare.give():
                raise


def _marked(path: Path, made: Origin) -> None:
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        database_file.mark(connection, made)


async def _in_thread(path: Path, turn: _Turn, work: Callable[[], T]) -> T:
    """Run blocking work to its end, also when the caller is cancelled meanwhile; SQLite's errors become ours."""
    try:
        return await trio.to_thread.run_sync(work, limiter=cast(trio.CapacityLimiter, turn))
    except (sqlite3.Error, OSError) as error:
        raise database_file.translated(path, error) from error
