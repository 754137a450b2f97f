"""Access to the kinds of objects whose entries carry their own version and can be tombstones.

Nodes compare and exchange such entries outside the store too, for example when they move a volume. Use `tables.py` for
a new kind of object.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import msgspec

from cluster.store.replica import TOMBSTONE_TTL_S, Record, next_version
from node.base import logs
from node.store.store import Receipt, Store

VERSION_MAX = 1 << 53

E = TypeVar("E", bound=msgspec.Struct)

log = logs.get("store")


def encode(entries: Iterable[msgspec.Struct]) -> bytes:
    return msgspec.msgpack.encode(list(entries))


def version_of(entry: Any) -> int:
    """Return an entry's version, or 0 for None."""
    return entry.version if entry is not None else 0


@dataclass(frozen=True)
class EntryKind(Generic[E]):
    """A kind of object whose struct has a field `version`.

    `decode` parses the output of `encode`, drops invalid entries, and raises ValueError for anything else.
    `lifetime_s` returns how long after its version an entry expires, or 0 if it is permanent.
    `revision` orders the entries of one version.
    """

    name: str
    decode: Callable[[bytes], list[E]]
    key: Callable[[E], str]
    lifetime_s: Callable[[E], float]
    revision: Callable[[E], int] = lambda entry: 0

    def record(self, entry: E) -> Record:
        version, lifetime_s = version_of(entry), self.lifetime_s(entry)
        expires_unix_s = version / 1000 + lifetime_s if lifetime_s else 0.0
        return Record(f"{self.name}/{self.key(entry)}", version, self.revision(entry), encode([entry]), expires_unix_s)

    def read_list(self, data: bytes) -> list[Record]:
        """Return the records of an encoded list of entries. Raises ValueError if it is malformed."""
        return [self.record(each) for each in self.decode(data)]


def tombstone_lifetime_s(*, is_tombstone: bool) -> float:
    return TOMBSTONE_TTL_S if is_tombstone else 0.0


class Entries(Generic[E]):
    """The entries of one kind, including tombstones. Reads use the local replica."""

    def __init__(self, store: Store, kind: EntryKind[E]) -> None:
        self.store = store
        self._kind = kind
        self._entries: dict[str, E] = {}
        self._listeners: list[Callable[[E | None, E], None]] = []
        store.cache.subscribe(kind.name, self._on_records)

    def entries(self) -> list[E]:
        return list(self._entries.values())

    def entry(self, key: str) -> E | None:
        return self._entries.get(key)

    def subscribe(self, listener: Callable[[E | None, E], None]) -> None:
        """Call `listener` with the former and the new entry after each change."""
        self._listeners.append(listener)

    async def put(self, entry: E, check: Callable[[], object] = lambda: None, *, frees_space: bool = False) -> Receipt:
        """Store an entry with a new version, unless `check` raises an error. See `Store.update`."""

        def decide() -> E:
            check()
            return self.successor(entry)

        return await self.update(self._kind.key(entry), decide, frees_space=frees_space)

    def successor(self, entry: E) -> E:
        """Return an entry with a version above that of the stored one."""
        stored = self.entry(self._kind.key(entry))
        return msgspec.structs.replace(entry, version=next_version(version_of(stored), time.time()))

    async def update(self, key: str, decide: Callable[[], E | None], *, frees_space: bool = False) -> Receipt:
        """Store the entry that `decide` returns, which must have a higher version. See `Store.update`."""

        def to_record() -> Record | None:
            return None if (entry := decide()) is None else self._kind.record(entry)

        return await self.store.update(f"{self._kind.name}/{key}", to_record, frees_space=frees_space)

    async def offer(self, entries: Iterable[E]) -> Receipt:
        """Apply amendments at once, and replicate them. See `Store.offer`."""
        return await self.store.offer([self._kind.record(each) for each in entries])

    def merge(self, entries: Iterable[E]) -> None:
        """Apply the newer ones among entries that this node has received or derived. They spread by repair."""
        self.store.offer_soon(map(self._kind.record, entries), announce=False)

    def _on_records(self, records: Sequence[Record], expired: Sequence[str]) -> None:
        for key in expired:
            self._entries.pop(key, None)
        changes = []
        for record in records:
            try:
                (entry,) = self._kind.decode(record.value)
            except ValueError as error:
                log.error("cannot decode a cluster object; ignoring it", key=record.key, why=str(error))
            else:
                changes.append((self._entries.get(record.name), entry))
                self._entries[record.name] = entry
        for listener in self._listeners:
            for former, entry in changes:
                listener(former, entry)
