"""The store for cluster objects. Reads come from the local replica, so they work without a quorum.

There are two ways to write:

- `commit` runs a transaction for a user's request. It is applied only once it is durable, and a refusal has no effect.
  With high availability, durable means that a quorum of etcd has it. Otherwise it is on this node's disk.
- `offer` records a fact that is already true, such as a controller's progress, or that must take effect even without a
  quorum, such as a revocation. It is applied at once and becomes durable as soon as possible.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Protocol
from weakref import WeakValueDictionary

import trio

from cluster.store.quorum import Change, Outcome, decide_all, guards_of
from cluster.store.repair import split
from cluster.store.replica import Record
from node.base.errors import Busy, Conflict, DiskFull, LedgerUnreachable, OutcomeUnknown
from node.peers.changes import stop_if_late
from node.peers.fan_out import call_all
from node.peers.rpc import Peers
from node.security.secret_box import SecretBox
from node.store.authority import Authority, Quorum
from node.store.cache import Cache
from node.store.exchange import SEND_TIMEOUT_S, Exchange
from node.store.kinds import Kind

REFRESH_PEERS = 3
RETRY_S = 1.0


class Receipt(NamedTuple):
    """The result of a write.

    `unconfirmed`: the reachable nodes that did not confirm it. They receive it later.
    `not_durable`: the reason why an offered record is not durable yet, or "".
    """

    unconfirmed: Sequence[str] = ()
    not_durable: str = ""


class OpenTable(Protocol):
    """The part of a `Table` that `maintenance.py` uses."""

    kind: Kind[Any]
    box: SecretBox | None

    def items(self) -> Sequence[tuple[str, Any]]: ...


class Store:
    """One node's access to the cluster objects. Keep `run` running. The constructor blocks, and may raise HostError.

    `path` is the replica's file, or None to keep it in memory. `alive` returns the other reachable nodes. `etcd` is
    None for a node that never uses etcd.
    """

    def __init__(
        self, path: Path | None, peers: Peers, alive: Callable[[], Iterable[str]], etcd: Quorum | None = None
    ) -> None:
        self.cache = Cache(path)
        self.exchange = Exchange(self.cache, peers, alive, self._catch_up)
        self.adopted = trio.Event()
        """Set when the replica has discarded removed objects. Listeners still have them, so the agent must restart."""
        self.tables: dict[str, OpenTable] = {}
        """The open tables, by the name of their kind."""
        self._quorum_failures = 0
        self._alive = alive
        if etcd is None:
            self._authority = None
        else:
            self._authority = Authority(self.cache, etcd, lambda: 1 + len(list(alive())), self.adopted)
        self._locks: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()
        self._unsent: dict[str, None] = {}
        self._unpromoted: dict[str, None] = {}
        self._offered = trio.Event()

    @property
    def has_quorum_writes(self) -> bool:
        """Whether changes are committed to etcd, which makes each `commit` atomic in the whole cluster."""
        return self._active_authority() is not None

    async def commit(self, *changes: Change, announce: bool = True, frees_space: bool = False) -> Receipt:
        """Make all of the changes or none. Their keys must differ, and etcd limits their number to about 120.

        With `announce`, all reachable nodes have the change on return. Otherwise it spreads within seconds, at less
        cost. `frees_space` permits a removal on a full disk, which then becomes durable when space is available.

        Raises LedgerUnreachable, DiskFull, Busy or an error of `decide` if nothing was changed, and OutcomeUnknown if
        the change may still take effect.
        """
        keys = [*(change.key for change in changes), *guards_of(changes)]
        assert len(set(keys)) == len(keys), "a transaction can change each object only once"
        checked = [change._replace(decide=partial(self._decide_newer, change)) for change in changes]
        failures_before = self._quorum_failures
        async with AsyncExitStack() as locks:
            for key in sorted(keys):  # One order for all transactions prevents deadlocks.
                await locks.enter_async_context(self._locks.setdefault(key, trio.Lock()))
            await stop_if_late()
            authority = self._active_authority()
            if authority is None:
                changed = await self._commit_locally(list(decide_all(checked).values()), frees_space=frees_space)
            elif self._quorum_failures != failures_before:
                raise _no_quorum(authority)  # Otherwise the timeouts of all waiting requests would add up.
            else:
                changed = await self._commit_to_etcd(authority, checked)
        if changed and announce:
            return Receipt(await self._send(keys))
        return Receipt()

    def _decide_newer(self, change: Change) -> Record | None:
        record = change.decide()
        if record is not None and not record.outranks(self.cache.replica.get(change.key)):
            raise Conflict(
                "Cannot make the change: the stored version is from the future. Check the clocks of all hosts."
            )
        return record

    def offer_soon(self, records: Iterable[Record], *, announce: bool = True) -> None:
        """Apply records, and replicate the newer ones in the background."""
        keys = dict.fromkeys(record.key for record in self.cache.merge(records))
        if keys:
            self._unpromoted |= keys
            if announce:
                self._unsent |= keys
            self._offered.set()

    async def offer(self, records: Sequence[Record]) -> Receipt:
        """Apply records and replicate them. If they cannot be made durable now, that is retried in the background."""
        keys = [record.key for record in records]
        self.offer_soon(records, announce=False)
        failure = await self.cache.save()
        unconfirmed = await self._send(keys)
        authority = self._active_authority()
        if authority is not None:
            reason = "" if await authority.promote(keys) else _describe_no_quorum(authority)
        else:
            is_on_a_disk = not failure or len(unconfirmed) < len(list(self._alive()))
            reason = "" if is_on_a_disk else f"this node cannot write to its disk ({failure})"
        return Receipt(unconfirmed, reason)

    async def confirm_current(self, timeout_s: float) -> bool:
        """Fetch all committed changes. Return False if they are committed to etcd, and no quorum has responded."""
        authority = self._active_authority()
        if authority is None:
            return True
        with trio.move_on_after(timeout_s):
            return await authority.fetch() is not None
        return False

    async def refresh(self, peers: Sequence[str] = ()) -> bool:
        """Fetch the changes that this node may have missed. Return False if sources exist and none responded.

        `peers` are the sources for an agent that is still starting, and therefore lists no node as reachable.
        """
        if self.has_quorum_writes and await self.confirm_current(SEND_TIMEOUT_S):
            return True
        digests = self.exchange.digests
        nodes = list(peers or self._alive())
        sources = dict.fromkeys((*digests.differing(self.cache.replica.digest, nodes), *nodes))
        responses = await call_all(list(sources)[:REFRESH_PEERS], self._refresh_from)
        return any(responses.values()) or not responses

    async def run(self, publish: Callable[[str, bytes | None], None]) -> None:
        """Replicate until cancelled. `publish` gossips a key's value, or deletes the key if given None."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.cache.run)
            nursery.start_soon(self.exchange.run, publish)
            if self._authority is not None:
                nursery.start_soon(self._authority.run)
            promoting = trio.Lock()
            while True:
                await self._offered.wait()
                self._offered = trio.Event()
                keys = list(self._unsent)
                self._unsent = {}
                nursery.start_soon(self._send, keys)
                if not promoting.statistics().tasks_waiting:  # A waiting task will also promote these offers.
                    nursery.start_soon(self._promote_offers, promoting)

    def _active_authority(self) -> Authority | None:
        if self._authority is not None and self._authority.etcd.is_enabled:
            return self._authority
        return None

    async def _catch_up(self) -> bool:
        authority = self._active_authority()
        return authority is None or await authority.catch_up()

    async def _commit_to_etcd(self, authority: Authority, changes: Sequence[Change]) -> bool:
        outcome = await authority.commit(changes)
        if outcome is Outcome.NO_QUORUM:
            self._quorum_failures += 1
            raise _no_quorum(authority)
        if outcome is Outcome.CONTENDED:
            raise Busy("Cannot make the change: other requests keep changing the same object. Try again.")
        if outcome is Outcome.UNKNOWN:
            raise OutcomeUnknown(
                f"The change was sent to etcd, but was not confirmed ({authority.etcd.failure}). It may or may not "
                "have taken effect. Check its result before you repeat it."
            )
        await self.cache.save()
        return outcome is Outcome.COMMITTED

    async def _commit_locally(self, records: Sequence[Record], *, frees_space: bool) -> bool:
        if not records:
            return False
        try:
            await self.cache.commit(records)
        except OSError as error:
            if not frees_space:
                raise DiskFull(
                    f"Cannot store the change on this node ({error.strerror or error}). Nothing was changed. "
                    "Free some disk space, or try another node."
                ) from None
            self.cache.merge(records)
        return True

    async def _promote_offers(self, lock: trio.Lock) -> None:
        async with lock:
            while self._unpromoted:
                keys, self._unpromoted = self._unpromoted, {}
                authority = self._active_authority()
                if authority is not None and not await authority.promote(keys):
                    self._unpromoted |= keys
                    await trio.sleep(RETRY_S)

    async def _send(self, keys: Iterable[str]) -> list[str]:
        """Send the current records of some keys to all reachable nodes, and return those that did not confirm."""
        if not await self._catch_up():  # This can discard some of the records.
            return sorted(self._alive())
        records = list(filter(None, map(self.cache.replica.get, keys)))
        messages = list(split(records))

        async def send_to(node: str) -> bool:
            return all([await self.exchange.send(node, message) for message in messages])

        confirmed = await call_all(self._alive() if records else (), send_to)
        return sorted(node for node, has_them in confirmed.items() if not has_them)

    async def _refresh_from(self, node: str) -> bool:
        return await self.exchange.repair_with(node, SEND_TIMEOUT_S)


def _describe_no_quorum(authority: Authority) -> str:
    return f"this node cannot reach a quorum of etcd ({authority.etcd.failure})"


def _no_quorum(authority: Authority) -> LedgerUnreachable:
    return LedgerUnreachable(
        f"Cannot make the change: {_describe_no_quorum(authority)}. Nothing was changed. "
        "Try another node, or run `fofoca cluster` to check the members."
    )
