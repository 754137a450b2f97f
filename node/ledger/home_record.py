"""A home's record: in the file on its host or in etcd, and its way from one to the other while jobs run.

What would be lost with the host anyway (which containers it has) stays in the file. An agent that takes up a home's
record elsewhere finds none of it, and a crash between the two commits is as if home and node, which agree by messages,
were on two machines.

etcd alone says whether it has the record, and one transaction changes that (`EtcdLedger.set_record`): so there is
exactly one at any moment. The file's row `place/etcd` says that etcd has to be asked. A move copies the rows while
commits go on, and what these changed meanwhile in a short pause at the end:

    to etcd      copy | pause: the rest; the row `place/etcd`; etcd has the record | rows leave the file
    to the file  copy | pause: the rest; etcd has it no longer; the row goes       | rows leave etcd

Whoever is cut off in between finds the record whole where it counts. What lies elsewhere is a copy, and is removed
before the next move.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from math import inf
from typing import TYPE_CHECKING, Protocol, TypeAlias

import msgspec
import trio

from node.base import logs
from node.base.errors import DiskFull, LedgerUnreachable, NodeError
from node.ledger.etcd.client import EtcdAccess, EtcdClient
from node.ledger.group_commit import GroupCommit
from node.ledger.origin import LedgerOrigin
from node.ledger.protocol import Content, Ledger, LedgerClosed, LedgerCorrupt, LedgerError, LedgerTaken
from node.ledger.sqlite.ledger import SqliteLedger
from node.ledger.sqlite.space_reserve import SpaceReserve
from scheduler.core.records import HOST_LOCAL_TABLES, JOBS, META, TASKS, TIMELINES, parse_task_key
from scheduler.home.job_ids import last_sequence, stored_timelines
from scheduler.model.actions import Change, Delete, Put

if TYPE_CHECKING:
    from pathlib import Path

    from node.ledger.etcd.ledger import EtcdLedger

LOCATION_TABLE, ETCD = "place", "etcd"
FILE_ROWS, ETCD_ROWS = 5_000, 100
"""How many rows are copied at once: what holds up other commits for milliseconds only."""
FINAL_ROWS_MAX = 100
"""With so few rows left to copy, commits are held up for them."""
ROUNDS_MAX = 50
RETRY_S = 5.0

OpenEtcd: TypeAlias = "Callable[[EtcdAccess], Awaitable[EtcdLedger]]"

log = logs.get("ledger")


class RecordLocator(Protocol):
    """Says where the record belongs. Accesses with the same `cluster` lead to one etcd; None is the file."""

    @property
    def etcd(self) -> EtcdAccess | None:
        """Where it belongs now."""
        ...

    async def wait_for_move(self, current: EtcdAccess | None) -> EtcdAccess | None:
        """Return once it belongs elsewhere than there."""
        ...

    def client(self) -> EtcdClient:
        """Return a client of the etcd where it belongs. LedgerError."""
        ...

    def mark_stored(self, etcd: EtcdAccess | None) -> None:
        """Hear that the whole record is there, and nowhere else."""
        ...


class HomeRecord:
    """The Ledger of a home; made by `open`. `run` has to run beside it."""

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
        """The last changes of rows since a move began to copy them."""
        self._write_lock = trio.Lock()
        self._group = GroupCommit(self._write)
        self._interrupted = False
        self._may_move = trio.Event()
        self.moved = trio.Event()
        """Set with the next move."""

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
        """Find the record. LedgerError, also where it is lost, unless one `accept_loss`."""
        record = cls(file, reserve, locator, open_etcd, failover=failover)
        try:
            await record._find(accept_loss)
        except BaseException:
            await record.close()
            raise
        if not failover:
            locator.mark_stored(record._access)
        return record

    # --- as a ledger

    async def load(self) -> Content:
        """Read everything; see Ledger.load."""
        rows = self._preloaded if self._preloaded is not None else await self._file.load()
        self._preloaded = None
        if self._etcd is not None:
            rows = {**await self._etcd.load(), **{name: rows[name] for name in HOST_LOCAL_TABLES & rows.keys()}}
        return {name: table for name, table in rows.items() if name != LOCATION_TABLE}

    async def commit(self, changes: Sequence[Change]) -> None:
        """Make the changes durable; see Ledger.commit."""
        self._preloaded = None
        if self._etcd is None and self._changed is None and self._group.idle:
            await self._file.commit(changes)  # as nearly always: no second queue
        else:
            await self._group.commit(changes)

    async def close(self) -> None:
        """Finish what waits, and let go of both places."""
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

    # --- where it is

    @property
    def in_etcd(self) -> bool:
        """Whether the record is in etcd."""
        return self._etcd is not None

    @property
    def location_text(self) -> str:
        """Where the record is, for people."""
        return f"etcd at {', '.join(self._access.urls)}" if self._access is not None else "its data directory"

    @property
    def held_until_s(self) -> float:
        """Before then, on this node's clock, nobody else can hold the record."""
        return self._etcd.held_until_s if self._etcd is not None else inf

    def write_error(self) -> NodeError | None:
        """Return why it takes nothing just now."""
        if self._etcd is not None and self._etcd.write_error:
            return LedgerUnreachable(f"This node's ledger is not accepting writes: {self._etcd.write_error}.")
        return DiskFull("The disk of this node is full.") if self._reserve.waiting else None

    async def copy(self, path: Path, backup_origin: LedgerOrigin) -> None:
        """Write a backup of what is in the file. LedgerError."""
        await self._file.copy(path, backup_origin)

    async def _find(self, accept_loss: bool) -> None:
        self._preloaded = await self._file.load()
        stored = self._preloaded.get(LOCATION_TABLE, {}).get(ETCD)
        former = None if stored is None else msgspec.json.decode(stored, type=EtcdAccess)
        in_file = bool(_rows(self._preloaded))
        await self._find_in_etcd(former, is_new=not in_file and former is None)
        if self._etcd is not None and self._access is not None:
            if in_file and former is None:
                await self._etcd.commit(rows_to_merge(await self._etcd.load(), self._preloaded))
            if stored != _location_row(self._access).value:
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
                self._etcd, self._access = etcd, access
                return
            await etcd.close()

    # --- moving

    async def run(self) -> None:
        """Hold the record, and bring it where it belongs, until cancelled; a stand-in's stays where it is, until the
        home wants it back. LedgerTaken when another agent has it.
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
        """What a start finds out about the record is known, and written down."""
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
            self._etcd, self._access = etcd, access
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
        self.moved.set()
        self.moved = trio.Event()

    async def _copy(self, source: Ledger, target: Ledger, batch_rows: int) -> None:
        """Copy all rows, and then what changed meanwhile, until little is left."""
        self._changed = {}
        await source.commit([])  # What was on its way is in what is read.
        changes: Sequence[Change] = _rows(await source.load())
        for _ in range(ROUNDS_MAX):
            for first in range(0, len(changes), batch_rows):
                await target.commit(changes[first : first + batch_rows])
            if len(self._changed) <= FINAL_ROWS_MAX:
                return
            changes, self._changed = tuple(self._changed.values()), {}

    @asynccontextmanager
    async def _pause(self) -> AsyncIterator[Sequence[Change]]:
        """Hold up commits, and give what is left to copy. After an error in here nobody knows where the record is until
        an agent starts again, so nothing more is written.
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
        """Remove what the file has of a record that is elsewhere."""
        left = [Delete(row.table, row.key) for row in _rows(await self._file.load())]
        for first in range(0, len(left), FILE_ROWS):
            await self._file.commit(left[first : first + FILE_ROWS])


def _rows(content: Content) -> list[Put]:
    """Return the rows of the record itself, without those of the host and of the place."""
    local_tables = {*HOST_LOCAL_TABLES, LOCATION_TABLE}
    return [
        Put(name, key, row) for name, table in content.items() if name not in local_tables for key, row in table.items()
    ]


def _location_row(access: EtcdAccess) -> Put:
    """Where etcd is. The password is asked of the configuration again."""
    return Put(LOCATION_TABLE, ETCD, msgspec.json.encode(msgspec.structs.replace(access, password="")))


def is_same_location(first: EtcdAccess | None, second: EtcdAccess | None) -> bool:
    """Whether two accesses lead to one place."""
    return (first.cluster if first else None) == (second.cluster if second else None)


def rows_to_merge(record: Content, since: Content) -> list[Put]:
    """Return what a record lacks of the jobs taken `since`: those whose ids are above all that it gave out.

    A host that lost its disk, and could ask nobody for its record, has served alone until it found that. Anything else
    is an older copy of the record itself.
    """
    last = last_sequence(record)
    known = stored_timelines(record)
    new = [each for each in stored_timelines(since) if each.first > last and each not in known]
    jobs = {key for key in since.get(JOBS, {}) if any(each.covers(int(key)) for each in new)}
    if not jobs:
        return []
    ended = [msgspec.structs.replace(each, last=each.last or last) for each in known]
    return [
        *(Put(JOBS, key, since[JOBS][key]) for key in jobs),
        *(Put(TASKS, key, row) for key, row in since.get(TASKS, {}).items() if str(parse_task_key(key)[0]) in jobs),
        Put(META, TIMELINES, msgspec.json.encode([*new, *ended])),
    ]
