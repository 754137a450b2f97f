"""Maps that are replicated to all nodes. For each key the newest entry wins, regardless of arrival order.

Every node stores the whole map in a file. A change is sent to all nodes at once, and the whole map is sent to each node
that comes up, unless the digests show that it is equal. An entry's version is the writer's clock in milliseconds,
raised above the previous version if necessary.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Generic, TypeVar

import msgspec
import trio

from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.base.errors import Busy, PeerError
from node.base.host.durable_file import write_durably
from node.base.host.errors import HostError
from node.peers.replication import SYNC_TIMEOUT_S, Replication
from node.peers.rpc import Peers
from scheduler.core.replicated_map import ReplicatedMap

VERSION_MAX = 1 << 53
TOMBSTONE_TTL_S = 366 * 86_400.0
"""A host that was off for longer can restore a removed entry. That includes permissions, so the time is generous."""
EXPIRY_INTERVAL_S = 3_600.0
DIGEST_ENTRIES_MIN = 32
"""A smaller map is sent at once, which costs less than a second call."""

log = logs.get("peers")


E = TypeVar("E", bound=msgspec.Struct)


def encode(entries: Iterable[msgspec.Struct]) -> bytes:
    return msgspec.msgpack.encode(list(entries))


class SharedMap(ReplicatedMap[E]):
    """One node's replica of a map. Changes apply in memory at once, and `persist` makes them durable.

    `decode` parses the output of `encode`, dropping implausible entries, and raises ValueError for anything else.
    `rank` returns an entry's version and a tiebreaker. Entries for which `is_tombstone` is true expire.
    The constructor raises HostError if the file is damaged.
    """

    def __init__(
        self,
        path: Path,
        decode: Callable[[bytes], list[E]],
        key: Callable[[E], str],
        rank: Callable[[E], tuple[int, object]],
        is_tombstone: Callable[[E], bool] = lambda entry: False,
    ) -> None:
        super().__init__(key, rank, lambda each: rank(each)[0] / 1000 + TOMBSTONE_TTL_S if is_tombstone(each) else 0.0)
        self.decode = decode
        self._path = path
        self._persisted = True
        self._write_lock = trio.Lock()
        try:
            self.store_newer(sorted(decode(path.read_bytes()), key=rank))
        except FileNotFoundError:
            pass
        except ValueError as error:
            raise HostError(f"{path} is damaged ({error}). Delete it; the other nodes have a copy.") from None

    def sorted_entries(self) -> list[E]:
        """Return all entries in order of their keys, so that equal maps have equal encodings."""
        return [self._entries[key] for key in sorted(self._entries)]

    def merge(self, entries: Iterable[E]) -> list[E]:
        """Apply the entries that are newer than the stored ones, and return the newest of each key."""
        newer = {self.key(entry): entry for entry in self.store_newer(entries)}
        self._persisted = self._persisted and not newer
        return list(newer.values())

    def discard(self, key: str) -> None:
        super().discard(key)
        self._persisted = False

    def assign(self, entry: E) -> E:
        """Store an entry, raising its version above the current one if necessary. Return the stored entry."""
        current = self._entries.get(self.key(entry))
        version = max(self._rank(entry)[0], self._rank(current)[0] + 1 if current else 0)
        entry = msgspec.structs.replace(entry, version=version)
        self.merge([entry])
        return entry

    async def put(self, entry: E, *, keep_on_error: bool = False) -> E:
        """Store an entry with the current time as its version, and persist the map.

        Raises OSError if the write fails. The change is then undone, unless `keep_on_error` is true.
        """
        current = self._entries.get(key := self.key(entry))
        entry = self.assign(msgspec.structs.replace(entry, version=int(time.time() * 1000)))
        try:
            await self.persist()
        except OSError:
            if not keep_on_error and self._entries.get(key) is entry:
                self.discard(key)
                self.store_newer([] if current is None else [current])
            raise
        return entry

    async def persist(self) -> None:
        """Write the map to disk in a thread if it has changed. Raises OSError on failure."""
        async with self._write_lock:
            if not self._persisted:
                self._persisted = True
                try:
                    await trio.to_thread.run_sync(write_durably, self._path, encode(self._entries.values()))
                except BaseException:
                    self._persisted = False
                    raise


async def _ignore_merge(former: object, entry: object) -> None:
    """Do nothing. This is the default callback for merged entries."""


class MapExchange(Replication, Generic[E]):
    """Synchronizes a `SharedMap` between nodes through one RPC method.

    `alive` returns the other reachable nodes. `on_merged` is called with the previous and the new entry for each merged
    change.
    """

    def __init__(
        self,
        shared: SharedMap[E],
        method: str,
        peers: Peers,
        alive: Callable[[], Iterable[str]],
        on_merged: Callable[[E | None, E], Awaitable[None]] = _ignore_merge,
    ) -> None:
        super().__init__(
            method,
            peers,
            alive,
            lambda: encode(shared.sorted_entries()),
            lambda data: self.apply(shared.decode(data)),
        )
        self._map = shared
        self._on_merged = on_merged
        peers.register(f"{method}.digest", self._on_digest)

    async def sync_with(self, node: str) -> bool:
        """Exchange the whole map with a node unless it has the same one, and return whether the node responded."""
        if len(self._map.entries()) >= DIGEST_ENTRIES_MIN:
            with suppress(PeerError, Busy):  # Earlier releases refuse the call. The full exchange reports errors.
                digest = await self._peers.call(node, f"{self._method}.digest", b"", SYNC_TIMEOUT_S)
                if digest == self._map.replica_digest:
                    self._unconfirmed.discard(node)
                    return True
        return await super().sync_with(node)

    async def _on_digest(self, _sender: str, _payload: bytes) -> bytes:
        return self._map.replica_digest

    async def retry_forever(self) -> None:
        """Repeat failed exchanges and drop expired tombstones, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(super().retry_forever)
            while True:
                await aligned_sleep(EXPIRY_INTERVAL_S)
                if self._map.drop_expired(time.time()):
                    await self.apply(())

    async def broadcast(self, *entries: E) -> None:
        """Send entries to all live nodes, and merge the full maps that they return."""
        await self.send_to_all(encode(entries))

    async def apply(self, entries: Iterable[E]) -> None:
        """Merge the newer entries and persist them. A failed write is only logged."""
        former = {self._map.key(entry): entry for entry in self._map.entries()}
        newer = self._map.merge(entries)
        try:
            await self._map.persist()
        except OSError as error:
            log.error("cannot write replicated data to disk", data=self._method, why=str(error))
        for entry in newer:
            await self._on_merged(former.get(self._map.key(entry)), entry)
