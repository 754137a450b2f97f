"""A ledger stored in etcd, so that a home node's records survive its host and another node can take them over.

Each row is one key under the home node's prefix. Every transaction is conditional on the lock holder (see `lock.py`)
and on the `tail`, a sequence number that it increments. A transaction therefore takes effect once and in order, even if
it is retried after a lost response or the network delivers a delayed copy.

A batch that is too large for one transaction uses a redo log. It is first staged in pieces. The transaction that writes
the last piece also records the batch in the tail, which makes it durable. The rows are written next, and the last of
those transactions deletes the staged pieces. An agent that opens the ledger first completes the batch in the tail and
deletes any other pieces, so a partial batch is never visible.

While etcd is unreachable, commits wait and are retried with backoff. `write_error` gives the reason.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from math import inf
from pathlib import Path

import msgspec
import trio

from node.base import logs
from node.ledger.etcd.client import (
    BAD_REQUEST,
    RESOURCE_EXHAUSTED,
    Body,
    EtcdClient,
    EtcdError,
    delete,
    get,
    get_first,
    is_value,
    put,
    transact,
)
from node.ledger.etcd.lock import ACQUIRE_TIMEOUT_S, LEASE_S, AgentLockFile, LockHolder, RecordLock, taken_error
from node.ledger.etcd.reading import Tail, read_rows, read_tail, scan
from node.ledger.etcd.transactions import (
    GROUP_WRITES,
    OPERATIONS_MAX,
    WHOLE,
    Write,
    last_changes,
    pack,
    plan_transactions,
    read_part_key,
    row_key,
    unpack,
)
from node.ledger.group_commit import GroupCommit
from node.ledger.protocol import Content, LedgerCorrupt, LedgerElsewhere, LedgerError, RowSearch
from scheduler.model.actions import Change, Put

BACKOFF_MIN_S = 0.1
BACKOFF_MAX_S = 5.0
CLOSE_GRACE_S = 5.0

log = logs.get("ledger")


def home_prefix(prefix: str, cluster: str, home: str) -> str:
    """Return the prefix of all keys of a home node."""
    return f"{prefix.rstrip('/')}/{cluster}/homes/{home}/"


class EtcdLedger:
    """A `Ledger` in etcd. Create it with `open`, and keep `run` running while it is in use."""

    def __init__(
        self, etcd: EtcdClient, prefix: str, lock: RecordLock, instance: AgentLockFile, timeout_s: float
    ) -> None:
        self._etcd = etcd
        self._prefix = prefix
        self._lock = lock
        self._instance = instance
        self._tail_key = f"{prefix}tail".encode()
        self._tail = Tail()
        self._split_rows: set[tuple[str, str]] = set()
        """The rows that may be split into parts. An extra entry only costs a needless delete."""
        self._deadline_s = trio.current_time() + timeout_s
        self._group = GroupCommit(self._write)
        self._open = True
        self._waits_for_space = False
        self._running = trio.CancelScope()
        self.write_error = ""
        """The reason why etcd is not accepting writes, or "" if the last attempt succeeded."""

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
        """Lock and open the ledger under `prefix`.

        `path` is this agent's local lock file, and `node` is the node that it runs on. Raises LedgerLocked while
        another agent holds the ledger, and LedgerError if etcd is unreachable. With `failover`, raises LedgerElsewhere
        if etcd does not have the home node's records.
        """
        instance = AgentLockFile(path)
        lock = RecordLock(etcd, prefix, LockHolder(token=instance.token, node=node, stand_in=failover), lease_s)
        ledger = cls(etcd, prefix, lock, instance, timeout_s)
        ledger._waits_for_space = not failover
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
        """Whether this ledger is the authoritative record and not a copy."""
        return not self._tail.copy

    async def set_authoritative(self, *, authoritative: bool) -> None:
        """Mark this ledger as authoritative or as a copy. No commit may be in progress."""
        await self._transact([], pending=0, copy=not authoritative)

    async def clear(self) -> None:
        """Delete all rows of a copy. No commit may be in progress."""
        # "0" follows "/" in ASCII, so each range covers all keys with that prefix.
        await self._transact([Write(b"rows/", end=b"rows0"), Write(b"parts/", end=b"parts0")], pending=0)
        self._split_rows = set()

    @property
    def held_until_s(self) -> float:
        """The local time until which no other agent can acquire this ledger."""
        return self._lock.until_s

    def follow_renewals(self, on_renewed: Callable[[], None]) -> None:
        """Call `on_renewed` whenever `held_until_s` changes."""
        self._lock.on_renewed = on_renewed

    async def load(self) -> Content:
        """Read all rows. See `Ledger.load`."""
        tables, split_rows = await self._retry(lambda: read_rows(self._etcd, self._prefix))
        self._split_rows |= split_rows
        return tables

    async def commit(self, changes: Sequence[Change]) -> None:
        """Make the changes durable. See `Ledger.commit`."""
        await self._group.commit(changes)

    async def run(self) -> None:
        """Renew the lock until cancelled or, after a failover, until the home node reclaims it.

        Raises LedgerTaken if another agent acquires the lock.
        """
        try:
            with self._running:
                await self._lock.renew_forever(self._set_write_error, lambda: bool(self.write_error))
        except LedgerError as error:
            self._group.fail(error)
            raise

    async def close(self) -> None:
        """Finish the pending commits if etcd responds soon, and release the lock."""
        self._deadline_s = trio.current_time() + CLOSE_GRACE_S
        self._waits_for_space = False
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

    # --- Rows that move between ledgers. They must be small enough not to be split.

    @property
    def holder(self) -> bytes:
        return self._lock.stored

    async def take_row(self, row: Put, home: str, holder: bytes) -> bool:
        """Move a row from another home's ledger into this one, and return whether this ledger has it now.

        The row moves only if it is unchanged and `holder` still holds that ledger. No commit may be in progress.
        """
        source = self._prefix_of(home)
        name = row_key(row.table, row.key)
        target = self._prefix.encode() + name
        stored = WHOLE + row.value
        conditions = [is_value(source + b"holder", holder), is_value(source + name, stored)]
        return await self._change_row(target, conditions, [delete(source + name), put(target, stored)])

    async def replace_row(self, row: Put, old_value: bytes) -> bool:
        """Store a row if it still has `old_value`, and return whether it exists. No commit may be in progress."""
        target = self._prefix.encode() + row_key(row.table, row.key)
        return await self._change_row(target, [is_value(target, WHOLE + old_value)], [put(target, WHOLE + row.value)])

    async def _change_row(self, key: bytes, conditions: Sequence[Body], operations: Sequence[Body]) -> bool:
        # The tail advances even if the nested conditions fail, so a delayed copy of the request has no effect.
        nested = {"requestTxn": {"compare": conditions, "success": operations}}
        await self._execute([nested], pending=0)
        _, (value,) = await self._retry(lambda: transact(self._etcd, [], [get(key)]))
        return value is not None

    async def search_row(self, table: str, key: str, homes: Sequence[str], *, is_prefix: bool = False) -> RowSearch:
        """Search the ledgers of other homes for a row, or for any row with a key prefix. May raise EtcdError."""
        search = RowSearch(with_row=[], undecided=[])
        has_lease = trio.current_time() < self.held_until_s
        lookups = ((get_first if is_prefix else get, row_key(table, key)), (get, b"holder"), (get, b"alive"))
        batch_size = OPERATIONS_MAX // len(lookups)
        for start in range(0, len(homes), batch_size):
            batch = homes[start : start + batch_size]
            reads = [read(self._prefix_of(home) + name) for home in batch for read, name in lookups]
            _, values = await transact(self._etcd, [], reads)
            for home, row, holder, alive in zip(batch, values[::3], values[1::3], values[2::3], strict=True):
                if row is not None:
                    search.with_row.append(home)
                # A home without a lease runs the same search before it adds the row, and finds this agent's lease.
                elif holder is None or alive is not None or not has_lease:
                    search.undecided.append(home)
        return search

    def _prefix_of(self, home: str) -> bytes:
        homes_prefix, _, _ = self._prefix.removesuffix("/").rpartition("/")
        return f"{homes_prefix}/{home}/".encode()

    # --- Transactions

    async def _write(self, changes: Sequence[Change]) -> None:
        """Make a batch durable atomically."""
        latest = last_changes(changes)
        split_rows = set(self._split_rows)
        planned = plan_transactions(latest, split_rows)
        if len(planned) > 1:
            await self._stage(pack(latest))
        await self._apply(planned)
        self._split_rows = split_rows

    async def _stage(self, pieces: Sequence[bytes]) -> None:
        """Stage a batch next to the rows. It is durable once the last piece is written."""
        for number, piece in enumerate(pieces):
            is_last = number == len(pieces) - 1
            await self._transact([Write(_pending_key(number), piece)], len(pieces) if is_last else 0)

    async def _apply(self, planned: Sequence[Sequence[Write]]) -> None:
        """Write the rows of a batch. If it was staged, the last transaction deletes the staged pieces."""
        for number, writes in enumerate(planned):
            is_last = number == len(planned) - 1
            staged = self._tail.pending if not is_last else 0
            clear = [_PENDING] if is_last and self._tail.pending else []
            await self._transact([*writes, *clear], staged)

    async def _transact(self, writes: Iterable[Write], pending: int, *, copy: bool | None = None) -> None:
        operations = list(map(self._operation, writes))
        if len(operations) > OPERATIONS_MAX:
            starts = range(0, len(operations), GROUP_WRITES)
            operations = [{"requestTxn": {"success": operations[start : start + GROUP_WRITES]}} for start in starts]
        await self._execute(operations, pending, copy=copy)

    async def _execute(self, operations: Sequence[Body], pending: int, *, copy: bool | None = None) -> None:
        """Execute one transaction exactly once and in order."""
        old_tail = self._tail
        new_tail = Tail(old_tail.sequence + 1, pending, old_tail.copy if copy is None else copy)
        on_success = [put(self._tail_key, new_tail.encoded()), *operations]
        conditions = [self._lock.condition, is_value(self._tail_key, old_tail.encoded())]
        reads = [self._lock.read_operation, get(self._tail_key)]
        succeeded, values = await self._retry(lambda: transact(self._etcd, conditions, on_success, reads))
        if not succeeded:
            holder, tail = values
            if holder != self._lock.stored:
                raise taken_error(holder)
            if tail != new_tail.encoded():
                raise LedgerCorrupt(
                    f"The ledger in etcd is inconsistent: its tail is {tail!r} instead of {old_tail.encoded()!r}."
                )
        # If the condition failed but the tail has advanced as expected, an earlier copy of the request succeeded.
        self._tail = new_tail
        self._set_write_error("")

    def _operation(self, write: Write) -> Body:
        key = self._prefix.encode() + write.key
        if write.value is not None:
            return put(key, write.value)
        return delete(key, self._prefix.encode() + write.end if write.end else b"")

    async def _recover(self) -> None:
        """Complete a batch that a previous agent committed, and delete the pieces of one that it did not."""
        self._tail = await self._first_tail()
        if self._tail.pending:
            pieces = [piece for _, piece in await scan(self._etcd, self._prefix, "pending/")][: self._tail.pending]
            self._split_rows = {read_part_key(name) for name, _ in await scan(self._etcd, self._prefix, "parts/")}
            try:
                changes = unpack(pieces)
            except msgspec.DecodeError as error:
                raise LedgerCorrupt(f"Cannot decode a staged batch of the ledger in etcd: {error}") from None
            log.info("completing a ledger commit that a previous agent left unfinished", changes=len(changes))
            await self._apply(plan_transactions(changes, self._split_rows))
        await self._transact([_PENDING], pending=0)

    async def _first_tail(self) -> Tail:
        """Return the ledger's tail. A ledger that does not exist yet is created as an empty copy."""
        create_tail = put(self._tail_key, Tail(copy=True).encoded())
        conditions = [self._lock.condition, is_value(self._tail_key, None)]
        created, values = await transact(
            self._etcd, conditions, [create_tail], [self._lock.read_operation, get(self._tail_key)]
        )
        if created:
            return Tail(copy=True)
        holder, tail = values
        if holder != self._lock.stored or tail is None:
            raise taken_error(holder)
        return read_tail(tail)

    async def _require_record(self) -> None:
        """Raise LedgerElsewhere unless etcd has the home node's authoritative record."""
        _, (stored,) = await transact(self._etcd, [], [get(self._tail_key)])
        if stored is None or read_tail(stored).copy:
            raise LedgerElsewhere("The ledger of this home node is not in etcd.")

    # --- Retries

    async def _retry[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Retry `work` with exponential backoff until etcd responds.

        Raises LedgerError on a bad request or at the deadline. A node's own agent waits for a full etcd without one.
        """
        backoff_s = BACKOFF_MIN_S
        while True:
            try:
                result = await work()
            except EtcdError as error:
                # A full etcd accepts writes only after all members have restarted, and this agent may be the first.
                waits_for_space = error.code == RESOURCE_EXHAUSTED and self._waits_for_space
                has_timed_out = not waits_for_space and trio.current_time() + backoff_s > self._deadline_s
                if error.code == BAD_REQUEST or has_timed_out:
                    raise LedgerError(str(error)) from error
                self._set_write_error(str(error))
                await trio.sleep(backoff_s)
                backoff_s = min(BACKOFF_MAX_S, 2 * backoff_s)
            else:
                return result

    def _set_write_error(self, reason: str) -> None:
        """Record and log a change of the write error.

        Only a successful write clears it, because a full etcd still serves all other requests.
        """
        if reason and not self.write_error:
            log.error("cannot write to etcd; commits are waiting and new work is rejected", why=reason)
        elif self.write_error and not reason:
            log.info("etcd is accepting writes again")
        self.write_error = reason


_PENDING = Write(b"pending/", end=b"pending0")


def _pending_key(number: int) -> bytes:
    return b"pending/%06d" % number
