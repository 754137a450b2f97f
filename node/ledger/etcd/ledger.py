"""The ledger in etcd: a home's record outlives its machine, and another node can take it up.

One key per row below a prefix of the home. Every transaction is conditional on the record's holder (lock.py) and
on its `tail`, a number that it raises by one: so it takes effect once and in order, also when its answer is lost and it
is sent again, and also when the network delivers an old copy of it late.

A batch too large for one transaction is first written aside, piece by piece; the transaction that writes the last piece
also says so in the tail, and with that the batch is durable. Then its rows are written, and the last of these
transactions removes what was aside. An agent that opens the record first finishes the batch that the tail mentions, and
removes other pieces. So a batch is never seen half, as with a database's redo log.

While etcd is out of reach, commits wait and are tried again, ever more slowly; `away` says why.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from math import inf
from pathlib import Path
from typing import TypeVar

import msgspec
import trio

from node.base import logs
from node.ledger.etcd.client import (
    BAD_REQUEST,
    Body,
    EtcdClient,
    EtcdError,
    delete,
    get,
    is_value,
    put,
    transact,
)
from node.ledger.etcd.lock import ACQUIRE_TIMEOUT_S, LEASE_S, AgentLockFile, Holder, RecordLock, taken_error
from node.ledger.etcd.reading import Tail, read_rows, read_tail, scan
from node.ledger.etcd.transactions import (
    Write,
    last_changes,
    pack,
    plan_transactions,
    read_part_key,
    unpack,
)
from node.ledger.group_commit import GroupCommit
from node.ledger.protocol import Content, LedgerCorrupt, LedgerElsewhere, LedgerError
from scheduler.model.actions import Change

BACKOFF_MIN_S = 0.1
BACKOFF_MAX_S = 5.0
CLOSE_GRACE_S = 5.0

log = logs.get("ledger")
T = TypeVar("T")


def home_prefix(prefix: str, cluster: str, home: str) -> str:
    """Return what all keys of a home begin with."""
    return f"{prefix.rstrip('/')}/{cluster}/homes/{home}/"


class EtcdLedger:
    """A Ledger in etcd; made by `open`. `run` has to run beside it."""

    def __init__(
        self, etcd: EtcdClient, prefix: str, lock: RecordLock, instance: AgentLockFile, timeout_s: float
    ) -> None:
        self._etcd = etcd
        self._prefix = prefix
        self._lock = lock
        self._instance = instance
        self._tail_key = f"{prefix}tail".encode()
        self._tail = Tail()
        self._split_rows: set[tuple[str, str]] | None = None
        """The rows that are in parts; None until all were read."""
        self._deadline_s = trio.current_time() + timeout_s
        self._group = GroupCommit(self._write)
        self._open = True
        self._running = trio.CancelScope()
        self.write_error = ""
        """Why nothing can be written to etcd; "" where it can, as far as was tried."""

    @classmethod
    async def open(
        cls,
        etcd: EtcdClient,
        prefix: str,
        node: str,
        path: Path,
        *,
        failover: bool = False,
        timeout_s: float = ACQUIRE_TIMEOUT_S,
        lease_s: float = LEASE_S,
    ) -> EtcdLedger:
        """Hold the record below `prefix`; `path` is this agent's lock and memory of it, `node` where it runs.

        Raises LedgerLocked while another agent holds it, LedgerError when etcd is not reached; LedgerElsewhere for a
        stand-in where etcd does not have the home's record.
        """
        instance = AgentLockFile(path)
        lock = RecordLock(etcd, prefix, Holder(token=instance.token, node=node, stand_in=failover), lease_s)
        ledger = cls(etcd, prefix, lock, instance, timeout_s)
        try:
            if failover:
                await ledger._retry(ledger._require_record)
            await ledger._retry(lambda: lock.acquire(instance.previous_token, timeout_s))
            instance.save_token()
            await ledger._retry(ledger._recover)
        except BaseException:
            await ledger.close()
            raise
        ledger._deadline_s = inf
        return ledger

    @property
    def is_authoritative(self) -> bool:
        """Whether this is the home's record, and not a copy."""
        return not self._tail.copy

    async def set_authoritative(self, *, authoritative: bool) -> None:
        """Let this be the home's record from now on, or no longer. No commit may be on its way."""
        await self._transact([], 0, copy=not authoritative)

    async def clear(self) -> None:
        """Remove all rows of a copy. No commit may be on its way."""
        await self._transact([Write(b"rows/", end=b"rows0"), Write(b"parts/", end=b"parts0")], 0)
        self._split_rows = set()

    @property
    def held_until_s(self) -> float:
        """Before then, on this node's clock, nobody else can hold this record."""
        return self._lock.until_s

    async def load(self) -> Content:
        """Read everything; see Ledger.load."""
        tables, split_rows = await self._retry(lambda: read_rows(self._etcd, self._prefix))
        if self._split_rows is None:
            self._split_rows = split_rows
        return tables

    async def commit(self, changes: Sequence[Change]) -> None:
        """Make the changes durable; see Ledger.commit."""
        await self._group.commit(changes)

    async def run(self) -> None:
        """Keep the hold on the record until cancelled, or wanted back by the home that this agent stands in for.

        LedgerTaken when another agent has it.
        """
        try:
            with self._running:
                await self._lock.renew_forever(self._set_write_error, lambda: bool(self.write_error))
        except LedgerError as error:
            self._group.fail(error)
            raise

    async def close(self) -> None:
        """Finish what waits, if etcd is reached soon, and let go of the record."""
        self._deadline_s = trio.current_time() + CLOSE_GRACE_S
        with trio.CancelScope(shield=True):
            await self._group.close()
            if not self._open:
                return
            self._open = False
            self._running.cancel()
            try:
                await self._lock.release()
            except EtcdError as error:
                log.warning("cannot release the ledger lock in etcd; it expires with its lease", why=str(error))
            await self._etcd.close()
            self._instance.close()

    # --- transactions

    async def _write(self, changes: Sequence[Change]) -> None:
        """Make a batch durable, all or nothing."""
        latest = last_changes(changes)
        split_rows = set(self._split_rows or ())
        planned = plan_transactions(latest, split_rows)
        if len(planned) > 1:
            await self._stage(pack(latest))
        await self._apply(planned)
        self._split_rows = split_rows

    async def _stage(self, pieces: Sequence[bytes]) -> None:
        """Write a batch beside the rows. Once the last piece is there it is durable."""
        for number, piece in enumerate(pieces):
            last = number == len(pieces) - 1
            await self._transact([Write(_pending_key(number), piece)], len(pieces) if last else 0)

    async def _apply(self, planned: Sequence[Sequence[Write]]) -> None:
        """Write the rows of a batch; if it was put aside, the last transaction removes it there."""
        for number, writes in enumerate(planned):
            last = number == len(planned) - 1
            staged = self._tail.pending if not last else 0
            clear = [_PENDING] if last and self._tail.pending else []
            await self._transact([*writes, *clear], staged)

    async def _transact(self, writes: Iterable[Write], pending: int, *, copy: bool | None = None) -> None:
        """Carry out one transaction, once and in order."""
        before = self._tail
        after = Tail(before.sequence + 1, pending, before.copy if copy is None else copy)
        then = [put(self._tail_key, after.encoded()), *(self._operation(write) for write in writes)]
        conditions = [self._lock.condition, is_value(self._tail_key, before.encoded())]
        reads = [self._lock.read_operation, get(self._tail_key)]
        done, values = await self._retry(lambda: transact(self._etcd, conditions, then, reads))
        if not done and values[0] != self._lock.stored:
            raise taken_error(values[0])
        if not done and values[1] != after.encoded():
            raise LedgerCorrupt(
                f"The ledger in etcd is inconsistent: its tail is {values[1]!r} instead of {before.encoded()!r}."
            )
        # Not done, but the tail is where it should be: an earlier copy of the request came through.
        self._tail = after
        self._set_write_error("")

    def _operation(self, write: Write) -> Body:
        key = self._prefix.encode() + write.key
        if write.value is not None:
            return put(key, write.value)
        return delete(key, self._prefix.encode() + write.end if write.end else b"")

    async def _recover(self) -> None:
        """Finish the batch that an agent before left half written; remove what it left of one that never counted."""
        self._tail = await self._first_tail()
        if self._tail.pending:
            pieces = [piece for _, piece in await scan(self._etcd, self._prefix, "pending/")][: self._tail.pending]
            self._split_rows = {read_part_key(name) for name, _ in await scan(self._etcd, self._prefix, "parts/")}
            try:
                changes = unpack(pieces)
            except msgspec.DecodeError as error:
                raise LedgerCorrupt(f"Cannot decode a staged batch of the ledger in etcd: {error}") from None
            log.info("completing a batch that a previous agent left unfinished", changes=len(changes))
            await self._apply(plan_transactions(changes, self._split_rows))
        await self._transact([_PENDING], 0)

    async def _first_tail(self) -> Tail:
        """Return the record's tail; where nothing was ever kept of the home is a copy of nothing."""
        first = put(self._tail_key, Tail(copy=True).encoded())
        conditions = [self._lock.condition, is_value(self._tail_key, None)]
        done, values = await transact(self._etcd, conditions, [first], [self._lock.read_operation, get(self._tail_key)])
        if done:
            return Tail(copy=True)
        if values[0] != self._lock.stored or values[1] is None:
            raise taken_error(values[0])
        return read_tail(values[1])

    async def _require_record(self) -> None:
        """LedgerElsewhere unless the home's record is here."""
        _, (stored,) = await transact(self._etcd, [], [get(self._tail_key)])
        if stored is None or read_tail(stored).copy:
            raise LedgerElsewhere("The ledger of this home node is not in etcd.")

    # --- reading, and patience

    async def _retry(self, work: Callable[[], Awaitable[T]]) -> T:
        """Try until etcd answers, with longer and longer pauses; LedgerError once patience has run out."""
        backoff_s = BACKOFF_MIN_S
        while True:
            try:
                result = await work()
            except EtcdError as error:
                if error.code == BAD_REQUEST or trio.current_time() + backoff_s > self._deadline_s:
                    raise LedgerError(str(error)) from error
                self._set_write_error(str(error))
                await trio.sleep(backoff_s)
                backoff_s = min(BACKOFF_MAX_S, 2 * backoff_s)
            else:
                return result

    def _set_write_error(self, reason: str) -> None:
        """Only a write that succeeded ends it: an etcd without space answers everything else."""
        if reason and not self.write_error:
            log.error("cannot write to etcd; commits are waiting and new work is rejected", why=reason)
        elif self.write_error and not reason:
            log.info("etcd is accepting writes again")
        self.write_error = reason


_PENDING = Write(b"pending/", end=b"pending0")


def _pending_key(number: int) -> bytes:
    return b"pending/%06d" % number
