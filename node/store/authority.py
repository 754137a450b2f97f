"""Keep a node's replica and etcd in step, in a highly available cluster (see cluster/store/quorum.py)."""

import random
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

import trio

from cluster.store import heartbeat, quorum
from cluster.store.quorum import Change, Outcome, Result, Step, Steps
from cluster.store.replica import Record
from node.base import logs
from node.store.cache import Cache
from scheduler.core.versioned_map import TOMBSTONE_TTL_S

RECONCILE_INTERVAL_S = 5.0
"""The average interval between two comparisons with etcd in the whole cluster. Repair spreads what one node finds."""
HORIZON_S = TOMBSTONE_TTL_S / 2
"""The absence after which a replica adopts etcd's state. The scheduler's tombstones have the shortest life."""
CATCH_UP_TIMEOUT_S = 10.0

log = logs.get("store")


class Quorum(Protocol):
    """The records in etcd. No method raises an error if etcd is unavailable."""

    failure: str
    """The reason for the latest failure."""

    @property
    def is_enabled(self) -> bool:
        """Whether the cluster is highly available."""
        ...

    async def wait_until_enabled(self) -> None: ...

    async def execute(self, step: Step) -> Result: ...

    async def read_all(self) -> dict[str, Record] | None:
        """Return all records by key, or None if etcd is unavailable."""
        ...

    async def close(self) -> None: ...


class Authority:
    """Runs the protocols that involve etcd. `node_count` returns the number of reachable nodes.

    `adopted` is set when the replica has discarded objects that were removed during its absence.
    """

    def __init__(self, cache: Cache, etcd: Quorum, node_count: Callable[[], int], adopted: trio.Event) -> None:
        self.etcd = etcd
        self._adopted = adopted
        self._cache = cache
        self._node_count = node_count
        self._own_guards: dict[str, Record] = {}

    async def commit(self, changes: Sequence[Change]) -> Outcome:
        return await self._drive(quorum.commit(changes, self._cache.merge, self._own_guards, time.time()))

    async def promote(self, keys: Iterable[str]) -> bool:
        """Write the replica's records of some keys to etcd, and return whether a quorum has all of them."""
        return await self.catch_up() and await self._promote(keys)

    async def catch_up(self) -> bool:
        """Return whether the replica may pass records on. After a long absence, compare it with etcd first."""
        if not heartbeat.is_overdue(self._cache.replica, time.time(), HORIZON_S):
            return True
        with trio.move_on_after(CATCH_UP_TIMEOUT_S):
            return await self.reconcile()
        return False

    async def _promote(self, keys: Iterable[str]) -> bool:
        replica = self._cache.replica
        for batch in quorum.batches(keys, replica):
            outcome = await self._drive(quorum.promote(batch, replica, self._cache.merge, time.time()))
            if outcome != Outcome.COMMITTED:
                return False
        return True

    async def fetch(self) -> Sequence[str] | None:
        """Merge etcd's records, and return the keys for which etcd is outdated. Return None if it is unavailable."""
        local_records = self._cache.replica.records()  # Later records are on their way to etcd, or came from it.
        stored = await self.etcd.read_all()
        if stored is None:
            return None
        removed = heartbeat.removed_keys(self._cache.replica, stored, HORIZON_S)
        if removed:
            log.warning("discarding the objects that were removed during this host's absence", count=len(removed))
            self._cache.discard(removed)
            self._adopted.set()
        self._cache.merge(stored.values())
        outdated = quorum.outdated_keys(stored, local_records, time.time())
        return sorted(outdated, key=lambda key: key == heartbeat.KEY)  # The heartbeat states that etcd is complete.

    async def reconcile(self) -> bool:
        """Give etcd and the replica each other's newer records, and return whether that succeeded."""
        outdated = await self.fetch()
        if outdated is None or not await self._promote(outdated):
            return False
        renewed = heartbeat.renewed(self._cache.replica, time.time(), HORIZON_S)
        if renewed is None:
            return True
        self._cache.merge([renewed])
        return await self._promote([heartbeat.KEY])

    async def run(self) -> None:
        """Reconcile periodically while the cluster is highly available, until cancelled."""
        try:
            while True:
                await self.etcd.wait_until_enabled()
                succeeded = await self.reconcile()
                factor = self._node_count() if succeeded else 1  # All nodes share the interval.
                await trio.sleep(random.uniform(0.5, 1.5) * RECONCILE_INTERVAL_S * factor)
        finally:
            with trio.CancelScope(shield=True):
                await self.etcd.close()

    async def _drive(self, steps: Steps) -> Outcome:
        try:
            step = next(steps)
            while True:
                step = steps.send(await self.etcd.execute(step))
        except StopIteration as finished:
            outcome: Outcome = finished.value
            return outcome
