"""The default ledger: one SQLite file in WAL mode with synchronous=FULL, written in batches by one thread at a time.

With these settings SQLite syncs the log before a commit returns (sqlite.org/pragma.html#pragma_synchronous).

This module orders the commits and handles a full disk. `database_file.py` accesses the file, and `lock.py` manages its
lock and watermark.
"""

import os
import sqlite3
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import NamedTuple, cast

import trio

from node.base import logs
from node.ledger.group_commit import GroupCommit
from node.ledger.origin import LedgerOrigin, origin
from node.ledger.protocol import Content, LedgerError, LedgerFull
from node.ledger.sqlite import database_file
from node.ledger.sqlite.database_file import FileStatus
from node.ledger.sqlite.lock import LedgerLock, Watermark
from node.ledger.sqlite.space_reserve import SpaceReserve
from node.ledger.sqlite.write_ahead_log import WalReader
from scheduler.model.actions import Change

FULL_RETRY_S = 1.0

log = logs.get("ledger")


class _FileState(NamedTuple):
    """The attributes of a file that change when another program replaces or writes it."""

    inode: int = 0
    size: int = 0
    written_ns: int = 0


class FileWatch:
    """Detects outside changes to files that only this agent may write.

    An open file still accepts writes after it is deleted, moved or overwritten, but those writes are gone at the next
    start. No commit is therefore acknowledged once the files have been touched. All calls block.
    """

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


class SqliteLedger:
    """A `Ledger` in one SQLite file. Create it with `open`."""

    def __init__(
        self,
        path: Path,
        connection: sqlite3.Connection,
        lock: LedgerLock,
        unsynced: frozenset[str],
        reserve: SpaceReserve | None,
    ) -> None:
        self._path = path
        self._reserve = reserve
        self._closing = False
        self._unsynced = unsynced
        self._connection: sqlite3.Connection | None = connection
        self._lock = lock
        self._log = WalReader(database_file.log_path(path))
        self._next_number = database_file.next_number(connection)
        self._files = FileWatch(path, database_file.log_path(path))
        self._limiter = _FastLimiter()
        self._group = GroupCommit(self._write)

    @classmethod
    async def open(
        cls,
        path: Path,
        unsynced: frozenset[str] = frozenset(),
        reserve: SpaceReserve | None = None,
        *,
        used: bool = False,
    ) -> SqliteLedger:
        """Open or create the ledger at `path`, whose directory must exist.

        A commit that changes only `unsynced` tables is written but not synced. It survives kill -9. After a power loss
        the ledger is at some earlier commit, no older than the last synced one.

        With `reserve`, commits on a full disk use the reserve and then wait. Without it, a full disk is an error.
        `used` means that a ledger is known to have existed here, so the file must be present.

        Raises LedgerLocked if another agent has the ledger, and LedgerCorrupt if it is damaged, lacks commits or is
        from a newer version.
        """
        lock = LedgerLock(path)
        try:
            connection = await _in_thread(path, _FastLimiter(), lambda: _open_checked(path, lock, used, reserve))
        except BaseException:
            lock.close()
            raise
        return cls(path, connection, lock, unsynced, reserve)

    async def load(self) -> Content:
        """Read all rows. See `Ledger.load`."""
        return await self._run_exclusive(lambda: database_file.read_all(self._open_connection(), self._path))

    async def commit(self, changes: Sequence[Change]) -> None:
        """Make the changes durable. See `Ledger.commit`."""
        await self._group.commit(changes)

    async def copy(self, path: Path, backup_origin: LedgerOrigin) -> None:
        """Copy the current ledger to a new file. Commits wait meanwhile. May raise LedgerError."""
        await self._run_exclusive(lambda: database_file.copy(self._open_connection(), path))
        await _in_thread(path, _FastLimiter(), lambda: _mark_origin(path, backup_origin))

    async def require_version(self, version: int) -> None:
        """Make agents that do not support a cluster version refuse to open the file. May raise LedgerError.

        Every agent opens this file first, even if its jobs are in etcd, so this protects the whole data directory.
        """
        await self._run_exclusive(lambda: self._write_version(version))

    def _write_version(self, version: int) -> None:
        self._files.check()
        try:
            database_file.require_version(self._open_connection(), version)
        finally:
            self._files.renew()

    async def close(self) -> None:
        """Finish the pending commits, checkpoint the write-ahead log and release the lock."""
        self._closing = True
        with trio.CancelScope(shield=True):
            await self._group.close()
            await self._run_exclusive(self._close)

    def _close(self) -> None:
        if self._connection is None:
            return
        connection, self._connection = self._connection, None
        try:
            self._checkpoint_and_close(connection)
        finally:
            self._lock.close()

    def _checkpoint_and_close(self, connection: sqlite3.Connection) -> None:
        """Checkpoint the log and close the connection.

        The watermark must stop referring to the log before the log is deleted. Otherwise a crash here would look like
        damage.
        """
        self._log.close()
        if self._lock.watermark is not None:
            self._lock.sync_watermark(Watermark(self._lock.watermark.changes))
        database_file.close_cleanly(connection)
        self._lock.save_watermark(Watermark(database_file.read_change_counter(self._path)))

    async def _write(self, changes: Sequence[Change]) -> None:
        synced = any(change.table not in self._unsynced for change in changes)
        while True:
            try:
                await self._run_exclusive(lambda: self._commit_batch(changes, synced))
            except LedgerFull:
                if self._reserve is None or self._closing:
                    raise
                await self._wait_for_space(self._reserve)
            else:
                return self._clear_waiting()

    def _commit_batch(self, changes: Sequence[Change], synced: bool) -> None:
        self._files.check()
        try:
            self._commit_and_record(changes, synced)
        finally:
            self._files.renew()

    def _commit_and_record(self, changes: Sequence[Change], synced: bool) -> None:
        database_file.write_batch(self._open_connection(), changes, self._next_number, synced)
        self._next_number += len(changes)
        if synced and self._lock.watermark is not None:
            position = self._log.position()
            if position.salts != self._lock.watermark.log.salts:
                database_file.bump_change_counter(self._open_connection())
                position = self._log.position()
            change_counter = max(self._lock.watermark.changes, self._log.changes_before)
            self._lock.save_watermark(
                Watermark(change_counter, database_file.last_row(self._open_connection()), position)
            )

    async def _wait_for_space(self, reserve: SpaceReserve) -> None:
        """Release reserved space or wait, after a commit was rolled back because the disk is full."""
        if not reserve.release_step():
            if not reserve.waiting:
                log.error("no space left for the ledger; commits are waiting", path=str(self._path))
            reserve.waiting = True
            await trio.sleep(FULL_RETRY_S)

    def _clear_waiting(self) -> None:
        if self._reserve is not None and self._reserve.waiting:
            self._reserve.waiting = False
            log.info("the ledger has space again", path=str(self._path))

    def _open_connection(self) -> sqlite3.Connection:
        if self._connection is None:
            raise LedgerError(f"The ledger {self._path} is closed.")
        return self._connection

    async def _run_exclusive[T](self, work: Callable[[], T]) -> T:
        """Run blocking work on the connection, in one thread at a time."""
        return await _in_thread(self._path, self._limiter, work)


class _FastLimiter:
    """A capacity limiter for one thread.

    Unlike trio's limiter, it does not yield to the event loop when it is free, which would delay every commit of a
    single client.
    """

    def __init__(self) -> None:
        self._limiter = trio.CapacityLimiter(1)

    async def acquire_on_behalf_of(self, borrower: object) -> None:
        """Acquire the limiter, waiting only if it is taken."""
        try:
            self._limiter.acquire_on_behalf_of_nowait(borrower)
        except trio.WouldBlock:
            await self._limiter.acquire_on_behalf_of(borrower)

    def release_on_behalf_of(self, borrower: object) -> None:
        self._limiter.release_on_behalf_of(borrower)


def _open_checked(path: Path, lock: LedgerLock, used: bool, reserve: SpaceReserve | None) -> sqlite3.Connection:
    status = database_file.check_before_opening(path, lock.watermark, used)
    if status is FileStatus.OLDER_BESIDE_LOG:
        database_file.set_log_aside(path)
    if status is not FileStatus.AS_LEFT:
        log.warning(
            "the ledger is older than the one this node last wrote; treating it as a manually restored backup",
            path=str(path),
        )
    changes = database_file.read_change_counter(path, durable=True)
    connection = _connect(path, reserve)
    if status is not FileStatus.AS_LEFT:
        database_file.mark_origin(connection, origin("older file"))
    if lock.watermark is None:
        database_file.update_checksums(connection)
    if lock.watermark is not None and status is FileStatus.AS_LEFT:
        watermark = lock.watermark
    else:
        watermark = Watermark(changes=0)
    lock.save_watermark(watermark._replace(changes=changes))
    return connection


def _connect(path: Path, reserve: SpaceReserve | None) -> sqlite3.Connection:
    """Connect to the file, releasing reserved space if the write-ahead log needs it."""
    while True:
        try:
            return database_file.connect(path)
        except sqlite3.Error as error:
            if not database_file.is_full(path, error) or reserve is None or not reserve.release_step():
                raise


def _mark_origin(path: Path, backup_origin: LedgerOrigin) -> None:
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        database_file.mark_origin(connection, backup_origin)


async def _in_thread[T](path: Path, limiter: _FastLimiter, work: Callable[[], T]) -> T:
    """Run blocking work to completion even if the caller is cancelled. SQLite and OS errors become ledger errors."""
    try:
        return await trio.to_thread.run_sync(work, limiter=cast(trio.CapacityLimiter, limiter))
    except (sqlite3.Error, OSError) as error:
        raise database_file.to_ledger_error(path, error) from error
