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
    EtcdError,
    EtcdGateway,
    delete,
    get,
    is_value,
    put,
    transact,
)
from node.ledger.etcd.lock import LEASE_S, PATIENCE_S, Holder, Instance, RecordLock, taken_by
from node.ledger.etcd.reading import Tail, read_rows, read_tail, scan
from node.ledger.etcd.transactions import (
    Write,
    groups,
    last_changes,
    pack,
    read_part_key,
    unpack,
)
from node.ledger.group_commit import GroupCommit
from node.ledger.protocol import Content, LedgerCorrupt, LedgerElsewhere, LedgerError
from scheduler.model.actions import Change

PAUSE_FIRST_S = 0.1
PAUSE_MAX_S = 5.0
CLOSE_GRACE_S = 5.0

log = logs.get("ledger")
T = TypeVar("T")


def home_prefix(prefix: str, cluster: str, home: str) -> str:
    """Return what all keys of a home begin with."""
    return f"{prefix.rstrip('/')}/{cluster}/homes/{home}/"


class EtcdLedger:
    """A Ledger in etcd; made by `open`. `run` has to run beside it."""

    def __init__(self, etcd: EtcdGateway, prefix: str, hold: RecordLock, instance: Instance, patience_s: float) -> None:
        self._etcd = etcd
        self._prefix = prefix
        self._hold = hold
        self._instance = instance
        self._tail_key = f"{prefix}tail".encode()
        self._tail = Tail()
        self._parted: set[tuple[str, str]] | None = None
        """The rows that are in parts; None until all were read."""
        self._deadline_s = trio.current_time() + patience_s
        self._group = GroupCommit(self._write)
        self._open = True
        self._running = trio.CancelScope()
        self.away = ""
        """Why nothing can be written to etcd; "" where it can, as far as was tried."""

    @classmethod
    async def open(
        cls,
        etcd: EtcdGateway,
        prefix: str,
        node: str,
        path: Path,
        *,
        stand_in: bool = False,
        patience_s: float = PATIENCE_S,
        lease_s: float = LEASE_S,
    ) -> EtcdLedger:
        """Hold the record below `prefix`; `path` is this agent's lock and memory of it, `node` where it runs.

        Raises LedgerLocked while another agent holds it, LedgerError when etcd is not reached; LedgerElsewhere for a
        stand-in where etcd does not have the home's record.
        """
        instance = Instance(path)
        hold = RecordLock(etcd, prefix, Holder(token=instance.token, node=node, stand_in=stand_in), lease_s)
        ledger = cls(etcd, prefix, hold, instance, patience_s)
        try:
            if stand_in:
                await ledger._insist(ledger._look_for_it)
            await ledger._insist(lambda: hold.take(instance.before, patience_s))
            instance.remember()
            await ledger._insist(ledger._recover)
        except BaseException:
            await ledger.close()
            raise
        ledger._deadline_s = inf
        return ledger

    @property
    def has_record(self) -> bool:
        """Whether this is the home's record, and not a copy."""
        return not self._tail.copy

    async def set_record(self, *, here: bool) -> None:
        """Let this be the home's record from now on, or no longer. No commit may be on its way."""
        await self._step([], 0, copy=not here)

    async def clear(self) -> None:
        """Remove all rows of a copy. No commit may be on its way."""
        await self._step([Write(b"rows/", end=b"rows0"), Write(b"parts/", end=b"parts0")], 0)
        self._parted = set()

    @property
    def held_until_s(self) -> float:
        """Before then, on this node's clock, nobody else can hold this record."""
        return self._hold.until_s

    async def load(self) -> Content:
        """Read everything; see Ledger.load."""
        tables, parted = await self._insist(lambda: read_rows(self._etcd, self._prefix))
        if self._parted is None:
            self._parted = parted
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
                await self._hold.keep(self._note, lambda: bool(self.away))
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
                await self._hold.release()
            except EtcdError as error:
                log.warning("cannot release the ledger lock in etcd; it expires with its lease", why=str(error))
            await self._etcd.close()
            self._instance.close()

    # --- transactions

    async def _write(self, changes: Sequence[Change]) -> None:
        """Make a batch durable, all or nothing."""
        kept = last_changes(changes)
        parted = set(self._parted or ())
        planned = groups(kept, parted)
        if len(planned) > 1:
            await self._put_aside(pack(kept))
        await self._carry_out(planned)
        self._parted = parted

    async def _put_aside(self, pieces: Sequence[bytes]) -> None:
        """Write a batch beside the rows. Once the last piece is there it is durable."""
        for number, piece in enumerate(pieces):
            last = number == len(pieces) - 1
            await self._step([Write(_pending_key(number), piece)], len(pieces) if last else 0)

    async def _carry_out(self, planned: Sequence[Sequence[Write]]) -> None:
        """Write the rows of a batch; if it was put aside, the last transaction removes it there."""
        for number, writes in enumerate(planned):
            last = number == len(planned) - 1
            aside = self._tail.pending if not last else 0
            clear = [_PENDING] if last and self._tail.pending else []
            await self._step([*writes, *clear], aside)

    async def _step(self, writes: Iterable[Write], pending: int, *, copy: bool | None = None) -> None:
        """Carry out one transaction, once and in order."""
        before = self._tail
        after = Tail(before.sequence + 1, pending, before.copy if copy is None else copy)
        then = [put(self._tail_key, after.encoded()), *(self._operation(write) for write in writes)]
        conditions = [self._hold.condition, is_value(self._tail_key, before.encoded())]
        asked = [self._hold.question, get(self._tail_key)]
        done, values = await self._insist(lambda: transact(self._etcd, conditions, then, asked))
        if not done and values[0] != self._hold.stored:
            raise taken_by(values[0])
        if not done and values[1] != after.encoded():
            raise LedgerCorrupt(
                f"The ledger in etcd is inconsistent: its tail is {values[1]!r} instead of {before.encoded()!r}."
            )
        # Not done, but the tail is where it should be: an earlier copy of the request came through.
        self._tail = after
        self._note("")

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
            self._parted = {read_part_key(name) for name, _ in await scan(self._etcd, self._prefix, "parts/")}
            try:
                changes = unpack(pieces)
            except msgspec.DecodeError as error:
                raise LedgerCorrupt(f"Cannot decode a staged batch of the ledger in etcd: {error}") from None
            log.info("completing a batch that a previous agent left unfinished", changes=len(changes))
            await self._carry_out(groups(changes, self._parted))
        await self._step([_PENDING], 0)

    async def _first_tail(self) -> Tail:
        """Return the record's tail; where nothing was ever kept of the home is a copy of nothing."""
        first = put(self._tail_key, Tail(copy=True).encoded())
        conditions = [self._hold.condition, is_value(self._tail_key, None)]
        done, values = await transact(self._etcd, conditions, [first], [self._hold.question, get(self._tail_key)])
        if done:
            return Tail(copy=True)
        if values[0] != self._hold.stored or values[1] is None:
            raise taken_by(values[0])
        return read_tail(values[1])

    async def _look_for_it(self) -> None:
        """LedgerElsewhere unless the home's record is here."""
        _, (stored,) = await transact(self._etcd, [], [get(self._tail_key)])
        if stored is None or read_tail(stored).copy:
            raise LedgerElsewhere("The ledger of this home node is not in etcd.")

    # --- reading, and patience

    async def _insist(self, work: Callable[[], Awaitable[T]]) -> T:
        """Try until etcd answers, with longer and longer pauses; LedgerError once patience has run out."""
        pause_s = PAUSE_FIRST_S
        while True:
            try:
                answer = await work()
            except EtcdError as error:
                if error.code == BAD_REQUEST or trio.current_time() + pause_s > self._deadline_s:
                    raise LedgerError(str(error)) from error
                self._note(str(error))
                await trio.sleep(pause_s)
                pause_s = min(PAUSE_MAX_S, 2 * pause_s)
            else:
                return answer

    def _note(self, why: str) -> None:
        """Only a write that succeeded ends it: an etcd without space answers everything else."""
        if why and not self.away:
            log.error("cannot write to etcd; commits are waiting and new work is rejected", why=why)
        elif self.away and not why:
            log.info("etcd is accepting writes again")
        self.away = why


_PENDING = Write(b"pending/", end=b"pending0")


def _pending_key(number: int) -> bytes:
    return b"pending/%06d" % number
