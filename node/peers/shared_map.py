"""Maps that are the same on all nodes: of each key the newest entry wins, in whatever order nodes hear of them.

Every node keeps the whole map in a file of its own. A change is told to all others at once, and everything to each node
that appears. An entry's version is the clock of the node that wrote it, in milliseconds, raised above what that knew.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Generic, TypeVar

import msgspec
import trio

from node.base import logs
from node.base.errors import Busy, PeerError
from node.base.host.durable_file import write_durably
from node.base.host.errors import HostError
from node.peers.rpc import Peers, call_all

SYNC_TIMEOUT_S = 2.0
VERSION_MAX = 1 << 53

log = logs.get("peers")


E = TypeVar("E", bound=msgspec.Struct)


def encode(entries: Iterable[msgspec.Struct]) -> bytes:
    return msgspec.msgpack.encode(list(entries))


class SharedMap(Generic[E]):
    """One node's copy. Changes are in memory at once; `keep` makes them durable, in a thread.

    `decode` reads what `encode` wrote, less what no node would say; ValueError for anything else. `rank`: an entry's
    version, and what decides between two of the same one. HostError for a damaged file.
    """

    def __init__(
        self,
        path: Path,
        decode: Callable[[bytes], list[E]],
        key: Callable[[E], str],
        rank: Callable[[E], tuple[int, object]],
    ) -> None:
        self.decode = decode
        self.key = key
        self._rank = rank
        self._path = path
        self._entries: dict[str, E] = {}
        self._persisted = True
        self._write_lock = trio.Lock()
        try:
            self._entries = {key(entry): entry for entry in sorted(decode(path.read_bytes()), key=rank)}
        except FileNotFoundError:
            pass
        except ValueError as error:
            raise HostError(f"{path} is damaged ({error}). Delete it; the other nodes have a copy.") from None

    def entries(self) -> list[E]:
        """Return everything that is known, removed keys included."""
        return list(self._entries.values())

    def merge(self, entries: Iterable[E]) -> list[E]:
        """Take over what is newer; return those entries."""
        newer: dict[str, E] = {}
        for entry in entries:
            current = self._entries.get(key := self.key(entry))
            if current is None or self._rank(entry) > self._rank(current):
                self._entries[key] = newer[key] = entry
        self._persisted = self._persisted and not newer
        return list(newer.values())

    def assign(self, entry: E) -> E:
        """Have an entry replace what is known, whatever its version; return it with its new one."""
        current = self._entries.get(self.key(entry))
        version = max(self._rank(entry)[0], self._rank(current)[0] + 1 if current else 0)
        entry = msgspec.structs.replace(entry, version=version)
        self.merge([entry])
        return entry

    async def put(self, entry: E, *, keep_on_error: bool = False) -> E:
        """`assign` with the time as version, durably. OSError with nothing changed, or changed `for_now`."""
        current = self._entries.get(key := self.key(entry))
        entry = self.assign(msgspec.structs.replace(entry, version=int(time.time() * 1000)))
        try:
            await self.persist()
        except OSError:
            if not keep_on_error and self._entries.get(key) is entry:
                del self._entries[key]
                self._entries |= {key: current} if current is not None else {}
            raise
        return entry

    async def persist(self) -> None:
        """Make what is known now durable, if it is not; OSError."""
        async with self._write_lock:
            if not self._persisted:
                self._persisted = True
                try:
                    await trio.to_thread.run_sync(write_durably, self._path, encode(self._entries.values()))
                except BaseException:
                    self._persisted = False
                    raise


async def _ignore_merge(former: object, entry: object) -> None:
    """What most maps do with news."""


class MapExchange(Generic[E]):
    """Keeps a map the same on all nodes by calls of one method. `alive` names the others that can be asked; `took` is
    called with each entry that came from one of them, and what it replaces."""

    def __init__(
        self,
        shared: SharedMap[E],
        method: str,
        peers: Peers,
        alive: Callable[[], Iterable[str]],
        on_merged: Callable[[E | None, E], Awaitable[None]] = _ignore_merge,
    ) -> None:
        self._map = shared
        self._method = method
        self._peers = peers
        self._alive = alive
        self._on_merged = on_merged
        peers.register(method, self._on_entries)

    async def broadcast(self, *entries: E) -> None:
        """Tell all nodes these entries, and take over what they answer with: all that they know."""
        await call_all(self._alive(), lambda node: self._exchange(node, entries))

    async def sync_with(self, node: str) -> bool:
        """Exchange everything with a node that appeared; return whether it responded."""
        return await self._exchange(node, self._map.entries())

    async def _exchange(self, node: str, entries: Iterable[E]) -> bool:
        try:
            response = await self._peers.call(node, self._method, encode(entries), SYNC_TIMEOUT_S)
            await self.apply(self._map.decode(response))
        except (PeerError, Busy, ValueError) as error:  # it is told again when it comes up the next time
            log.info("cannot synchronize a shared map with a node", what=self._method, node=node, why=str(error))
            return False
        return True

    async def _on_entries(self, sender: str, payload: bytes) -> bytes:
        await self.apply(self._map.decode(payload))
        return encode(self._map.entries())

    async def apply(self, entries: Iterable[E]) -> None:
        """Take over what is newer, as far as the disk lets us durably."""
        former = {self._map.key(entry): entry for entry in self._map.entries()}
        newer = self._map.merge(entries)
        try:
            await self._map.persist()
        except OSError as error:
            log.error("cannot write a shared map", what=self._method, why=str(error))
        for entry in newer:
            await self._on_merged(former.get(self._map.key(entry)), entry)
