"""A home node's ledger, stored in a local file or in etcd, with live migration between the two.

Host-local tables, such as the list of containers, always stay in the file, because they are useless without the host.
An agent that takes over the ledger elsewhere does not see them. A crash between the two commits is equivalent to the
home and executor roles running on separate machines, and they reconcile by messages.

Exactly one store is authoritative at any time. etcd alone records whether it is, and a single transaction changes that
(`EtcdLedger.set_authoritative`). The file's row `place/etcd` means that etcd must be consulted.

A migration copies the rows while commits continue, then pauses commits briefly to copy the remaining changes:

    to etcd:  copy | pause: copy the rest, add `place/etcd`, make etcd authoritative    | clear the file
    to file:  copy | pause: copy the rest, make etcd a copy, delete `place/etcd`        | clear etcd

After a crash at any point, the authoritative store is complete. Rows in the other store are a copy, and are deleted
before the next migration.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from math import inf
from typing import Protocol
lazy from pathlib import Path

import msgspec
import trio

from node.base import logs
from node.base.errors import DiskFull, LedgerUnreachable, NodeError
from node.ledger.etcd.client import EtcdAccess, EtcdClient
from node.ledger.group_commit import GroupCommit
from node.ledger.origin import LedgerOrigin
from node.ledger.protocol import (
    Content,
    Ledger,
    LedgerClosed,
    LedgerCorrupt,
    LedgerError,
    LedgerTaken,
    RowChanged,
    RowSearch,
)
from node.ledger.sqlite.ledger import SqliteLedger
from node.ledger.sqlite.space_reserve import SpaceReserve
from scheduler.core.records import ENVIRONMENTS, HOST_LOCAL_TABLES, JOBS, META, TASKS, TIMELINES, parse_task_key
from scheduler.home.job_ids import last_sequence, stored_timelines
from scheduler.migrations.rows import converted
from scheduler.model.actions import Change, Delete, Put
lazy from node.ledger.etcd.ledger import EtcdLedger

LOCATION_TABLE = "place"
ETCD = "etcd"
FILE_ROWS = 5_000
ETCD_ROWS = 100
"""Number of rows copied per commit. It is small enough to delay other commits by only milliseconds."""
FINAL_ROWS_MAX = 100
"""Commits are paused once no more than this many changed rows remain to be copied."""
ROUNDS_MAX = 50
RETRY_S = 5.0

type OpenEtcd = Callable[[EtcdAccess], Awaitable[EtcdLedger]]

log = logs.get("ledger")


class RecordLocator(Protocol):
    """Decides where a ledger belongs.

    A location is an `EtcdAccess`, or None for the local file. Accesses with the same `cluster` refer to the same etcd.
    """

    @property
    def etcd(self) -> EtcdAccess | None:
        """The location where the ledger belongs now."""
        ...

    async def wait_for_move(self, current: EtcdAccess | None) -> EtcdAccess | None:
        """Wait until the ledger belongs somewhere other than `current`, and return the new location."""
        ...

    def client(self) -> EtcdClient:
        """Return a client for the etcd where the ledger belongs. May raise LedgerError."""
        ...

    def mark_stored(self, etcd: EtcdAccess | None) -> None:
        """Record that the whole ledger is now stored at `etcd` and nowhere else."""
        ...


class HomeRecord:
    """The `Ledger` of a home node. Create it with `open`, and keep `run` running while it is in use."""

    def __init__(
        self,
        file: SqliteLedger,
        reserve: SpaceReserve,
        locator: RecordLocator,
        open_etcd: OpenEtcd,
        *,
        failover: bool = False,
    ) -> None:
        self._failover = failover
        self._file = file
        self._reserve = reserve
        self._locator = locator
        self._open_etcd = open_etcd
        self._etcd: EtcdLedger | None = None
        self._access: EtcdAccess | None = None
        self._preloaded: Content | None = None
        self._changed: dict[tuple[str, str], Change] | None = None
        """The latest change of each row since the current migration began."""
        self._write_lock = trio.Lock()
        self._group = GroupCommit(self._write)
        self._interrupted = False
        self._may_move = trio.Event()
        self.hold_changed = trio.Event()
        """Set at the next change of `held_until_s`, which follows a renewal of the lease or a migration."""

    @classmethod
    async def open(
        cls,
        file: SqliteLedger,
        reserve: SpaceReserve,
        locator: RecordLocator,
        open_etcd: OpenEtcd,
        *,
        failover: bool = False,
        accept_loss: bool = False,
    ) -> HomeRecord:
        """Locate and open the ledger.

        Raises LedgerError on failure, or if the ledger is lost and `accept_loss` is false.
        """
        record = cls(file, reserve, locator, open_etcd, failover=failover)
        try:
            await record._find(accept_loss)
        except BaseException:
            await record.close()
            raise
        if not failover:
            locator.mark_stored(record._access)
        return record

    # --- Ledger interface

    async def load(self) -> Content:
        """Read all rows. See `Ledger.load`."""
        rows = self._preloaded if self._preloaded is not None else await self._file.load()
        self._preloaded = None
        if self._etcd is not None:
            etcd_rows = await self._etcd.load()
            local_rows = {name: rows[name] for name in HOST_LOCAL_TABLES & rows.keys()}
            rows = {**etcd_rows, **local_rows}
        return {name: table for name, table in rows.items() if name != LOCATION_TABLE}

    async def commit(self, changes: Sequence[Change]) -> None:
        """Make the changes durable. See `Ledger.commit`."""
        self._preloaded = None
        if self._etcd is None and self._changed is None and self._group.idle:
            await self._file.commit(changes)  # the usual case: skip the second queue
        else:
            await self._group.commit(changes)

    async def close(self) -> None:
        """Finish the pending commits, and close both stores."""
        with trio.CancelScope(shield=True):
            await self._group.close()
            try:
                if self._etcd is not None:
                    await self._etcd.close()
            finally:
                await self._file.close()

    async def _write(self, changes: Sequence[Change]) -> None:
        async with self._write_lock:
            portable = [change for change in changes if change.table not in HOST_LOCAL_TABLES]
            if self._etcd is None:
                await self._file.commit(changes)
            else:
                if portable:
                    await self._etcd.commit(portable)
                if len(portable) < len(changes):
                    await self._file.commit([change for change in changes if change.table in HOST_LOCAL_TABLES])
            if self._changed is not None:
                self._changed |= {(change.table, change.key): change for change in portable}

    # --- Rows that move between ledgers

    @property
    def etcd_holder(self) -> bytes:
        """The value by which etcd identifies this agent as the ledger's holder, or b"" if the ledger is in the file."""
        return b"" if self._etcd is None else self._etcd.holder

    async def take_row(self, row: Put, home: str, holder: bytes) -> None:
        """Move a row from another ledger in etcd to this one, if this one is in etcd too. May raise RowChanged."""
        async with self._between_commits() as etcd:
            is_missed = etcd is not None and not await etcd.take_row(row, home, holder)
        if is_missed:
            raise RowChanged(f"The ledger of {home} no longer offers {row.key}.")

    async def replace_row(self, row: Put, old_value: bytes) -> bool:
        """Replace a row unless another ledger has taken it, and return whether this ledger still has it."""
        async with self._between_commits() as etcd:
            return etcd is None or await etcd.replace_row(row, old_value)

    async def search_row(self, table: str, key: str, homes: Sequence[str], *, is_prefix: bool = False) -> RowSearch:
        """Search the ledgers of other homes for a row, or for any row with a key prefix. May raise LedgerError."""
        if self._etcd is None:
            return RowSearch(with_row=[], undecided=list(homes))
        return await self._etcd.search_row(table, key, homes, is_prefix=is_prefix)

    @asynccontextmanager
    async def _between_commits(self) -> AsyncIterator[EtcdLedger | None]:
        """Pause commits, and yield the ledger in etcd, or None if the ledger is in the file or is being migrated."""
        async with self._write_lock:
            try:
                yield self._etcd if self._changed is None else None
            except BaseException as error:
                # No commit may follow a transaction with an unknown outcome.
                self._group.fail(LedgerClosed(f"A transaction of the ledger was interrupted: {error!r}."))
                raise

    # --- Location

    @property
    def in_etcd(self) -> bool:
        """Whether the ledger is stored in etcd."""
        return self._etcd is not None

    @property
    def location_text(self) -> str:
        """A human-readable description of where the ledger is stored."""
        if self._access is None:
            return "its data directory"
        return f"etcd at {', '.join(self._access.urls)}"

    @property
    def held_until_s(self) -> float:
        """The local time until which no other agent can acquire the ledger."""
        return self._etcd.held_until_s if self._etcd is not None else inf

    def write_error(self) -> NodeError | None:
        """Return the error that currently blocks writes, or None."""
        if self._etcd is not None and self._etcd.write_error:
            return LedgerUnreachable(f"This node's ledger is not accepting writes: {self._etcd.write_error}.")
        if not self._reserve.waiting:
            return None
        return DiskFull("The disk of this node is full.")

    async def copy(self, path: Path, backup_origin: LedgerOrigin) -> None:
        """Write a backup of the local file to `path`. May raise LedgerError."""
        await self._file.copy(path, backup_origin)

    async def require_version(self, version: int) -> None:
        """See `SqliteLedger.require_version`."""
        await self._file.require_version(version)

    async def _find(self, accept_loss: bool) -> None:
        self._preloaded = await self._file.load()
        stored_location = self._preloaded.get(LOCATION_TABLE, {}).get(ETCD)
        former = None if stored_location is None else msgspec.json.decode(stored_location, type=EtcdAccess)
        in_file = bool(_rows(self._preloaded))
        await self._find_in_etcd(former, is_new=not in_file and former is None)
        if self._etcd is not None and self._access is not None:
            if in_file and former is None:
                await self._etcd.commit(rows_to_merge(await self._etcd.load(), converted(self._preloaded)))
            if stored_location != _location_row(self._access).value:
                await self._file.commit([_location_row(self._access)])
            if in_file:
                await self._clear_file()
        elif former is not None:
            if not in_file and not accept_loss:
                raise LedgerCorrupt(
                    f"This node's ledger is missing from etcd at {', '.join(former.urls)}. Restore an etcd snapshot, "
                    "or run `fofoca node repair --accept-loss` to continue without it. "
                    "Running containers are not affected."
                )
            await self._file.commit([Delete(LOCATION_TABLE, ETCD)])

    async def _find_in_etcd(self, former: EtcdAccess | None, *, is_new: bool) -> None:
        target = self._locator.etcd
        candidates = [target] if is_same_location(target, former) or former is None else [target, former]
        for access in filter(None, candidates):
            etcd = await self._open_etcd(access)
            if is_new and not etcd.is_authoritative:
                await etcd.set_authoritative(authoritative=True)
            if etcd.is_authoritative:
                etcd.follow_renewals(self._on_hold_changed)
                self._etcd = etcd
                self._access = access
                return
            await etcd.close()

    # --- Migration

    async def run(self) -> None:
        """Hold the ledger and migrate it to where it belongs, until cancelled.

        After a failover the ledger is not migrated, and this returns when the home node reclaims it. Raises LedgerTaken
        if another agent acquires it.
        """
        if self._failover and self._etcd is not None:
            return await self._etcd.run()
        async with trio.open_nursery() as nursery:
            if self._etcd is not None:
                nursery.start_soon(self._etcd.run)
            await self._may_move.wait()
            while True:
                target = await self._locator.wait_for_move(self._access)
                try:
                    if self._etcd is not None:
                        await self._move_to_file(self._etcd)
                    elif target is not None:
                        await self._move_to_etcd(target, nursery)
                except LedgerError as error:
                    if self._interrupted or isinstance(error, LedgerTaken):
                        raise
                    log.warning("cannot migrate the ledger yet", why=str(error))
                    await trio.sleep(RETRY_S)

    def allow_moves(self) -> None:
        """Allow migrations. Call this once the results of the startup checks have been committed."""
        self._may_move.set()

    async def _move_to_etcd(self, access: EtcdAccess, nursery: trio.Nursery) -> None:
        etcd = await self._open_etcd(access)
        if etcd.is_authoritative:
            await etcd.close()
            raise LedgerTaken(
                "Cannot move the ledger to etcd: etcd already has a ledger for this node, which the node has no "
                "record of."
            )
        try:
            nursery.start_soon(etcd.run)
            await etcd.clear()
            await self._copy(self._file, etcd, ETCD_ROWS)
        except BaseException:
            self._changed = None
            await etcd.close()
            raise
        async with self._pause() as remaining:
            await etcd.commit(remaining)
            await self._file.commit([_location_row(access)])
            etcd.follow_renewals(self._on_hold_changed)
            self._etcd = etcd
            self._access = access
            await etcd.set_authoritative(authoritative=True)
        self._on_moved()
        await self._clear_file()

    async def _move_to_file(self, etcd: EtcdLedger) -> None:
        try:
            await self._clear_file()
            await self._copy(etcd, self._file, FILE_ROWS)
        except BaseException:
            self._changed = None
            raise
        async with self._pause() as remaining:
            await self._file.commit(remaining)
            await etcd.set_authoritative(authoritative=False)
            self._etcd = self._access = None
            await self._file.commit([Delete(LOCATION_TABLE, ETCD)])
        self._on_moved()
        try:
            await etcd.clear()
        finally:
            await etcd.close()

    def _on_moved(self) -> None:
        log.info("ledger migrated", to=self.location_text)
        self._locator.mark_stored(self._access)
        self._on_hold_changed()

    def _on_hold_changed(self) -> None:
        self.hold_changed.set()
        self.hold_changed = trio.Event()

    async def _copy(self, source: Ledger, target: Ledger, batch_rows: int) -> None:
        """Copy all rows, then the rows that changed meanwhile, until few changes remain."""
        self._changed = {}
        await source.commit([])  # Wait for in-flight commits, so that the load includes them.
        changes: Sequence[Change] = _rows(await source.load())
        for _ in range(ROUNDS_MAX):
            for first in range(0, len(changes), batch_rows):
                await target.commit(changes[first : first + batch_rows])
            if len(self._changed) <= FINAL_ROWS_MAX:
                return
            changes = tuple(self._changed.values())
            self._changed = {}

    @asynccontextmanager
    async def _pause(self) -> AsyncIterator[Sequence[Change]]:
        """Pause commits, and yield the changes that remain to be copied.

        After an error in this context, the authoritative store is unknown until the agent restarts, so all further
        writes are rejected.
        """
        async with self._write_lock:
            assert self._changed is not None
            try:
                yield tuple(self._changed.values())
            except BaseException as error:
                self._interrupted = True
                self._group.fail(LedgerClosed(f"The ledger's migration was interrupted: {error!r}."))
                raise
            self._changed = None

    async def _clear_file(self) -> None:
        """Delete the file's copy of the ledger's rows, except for the host-local tables."""
        deletions = [Delete(row.table, row.key) for row in _rows(await self._file.load())]
        for first in range(0, len(deletions), FILE_ROWS):
            await self._file.commit(deletions[first : first + FILE_ROWS])


def _rows(content: Content) -> list[Put]:
    """Return the ledger's rows, excluding the host-local tables and the location row."""
    local_tables = {*HOST_LOCAL_TABLES, LOCATION_TABLE}
    return [
        Put(name, key, row) for name, table in content.items() if name not in local_tables for key, row in table.items()
    ]


def _location_row(access: EtcdAccess) -> Put:
    """Return the row that records the etcd location. It omits the password, which comes from the configuration."""
    return Put(LOCATION_TABLE, ETCD, msgspec.json.encode(msgspec.structs.replace(access, password="")))


def is_same_location(first: EtcdAccess | None, second: EtcdAccess | None) -> bool:
    """Return whether two locations refer to the same store."""
    first_cluster = first.cluster if first else None
    second_cluster = second.cluster if second else None
    return first_cluster == second_cluster


def rows_to_merge(record: Content, since: Content) -> list[Put]:
    """Return the rows that `record` lacks for jobs in `since` whose IDs are above all that `record` issued.

    Such jobs exist if a host lost its disk and served on its own before it found its ledger in etcd. Any other rows in
    `since` are an older copy of `record`.
    """
    last = last_sequence(record)
    known_timelines = stored_timelines(record)
    new_timelines = [
        timeline for timeline in stored_timelines(since) if timeline.first > last and timeline not in known_timelines
    ]
    jobs = {key for key in since.get(JOBS, {}) if any(timeline.covers(int(key)) for timeline in new_timelines)}
    if not jobs:
        return []
    closed_timelines = [msgspec.structs.replace(timeline, last=timeline.last or last) for timeline in known_timelines]
    return [
        *(Put(ENVIRONMENTS, key, row) for key, row in since.get(ENVIRONMENTS, {}).items()),
        *(Put(JOBS, key, since[JOBS][key]) for key in jobs),
        *(Put(TASKS, key, row) for key, row in since.get(TASKS, {}).items() if str(parse_task_key(key)[0]) in jobs),
        Put(META, TIMELINES, msgspec.json.encode([*new_timelines, *closed_timelines])),
    ]
