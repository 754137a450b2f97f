"""Typed access to one kind of cluster object.

HOSTS = Kind("hosts", Host)
hosts = Table(store, HOSTS)
hosts.get("n1")
await hosts.update("n1", lambda host: replace(host, retired=True))
await store.commit(hosts.change("n1", retire), hosts.change("n2", retire))
"""

import time
from collections.abc import Callable, Iterable, Mapping, Sequence

from cluster.store.quorum import Change
from cluster.store.replica import Record
from node.security.secret_box import SecretBox
from node.store.kinds import Kind, with_fields
from node.store.store import Receipt, Store

__all__ = ["Kind", "Table"]


class Table[V]:
    """The objects of one kind, by name. Reads use the local replica. A kind with encrypted fields needs their `box`."""

    def __init__(self, store: Store, kind: Kind[V], box: SecretBox | None = None) -> None:
        assert (box is not None) == bool(kind.encrypted), "pass a box exactly if the kind declares encrypted fields"
        self.store = store
        self.kind = kind
        self.box = box
        self._values: dict[str, V] = {}
        self._listeners: list[Callable[[Mapping[str, V | None]], None]] = []
        self._watchers: list[Callable[[V | None, V], None]] = []
        store.tables[kind.name] = self
        store.cache.subscribe(kind.name, self._on_records)

    def get(self, name: str) -> V | None:
        return self._values.get(name)

    def is_empty(self) -> bool:
        return not self._values

    def items(self) -> list[tuple[str, V]]:
        """Return the names and values, sorted by name."""
        return [(name, self._values[name]) for name in sorted(self._values)]

    def entries(self) -> list[V]:
        """Return the values in no particular order."""
        return list(self._values.values())

    def subscribe(self, listener: Callable[[Mapping[str, V | None]], None]) -> None:
        """Call `listener` with all objects now, and with the changed ones later. A removed object's value is None."""
        self._listeners.append(listener)
        self._deliver(listener, self._values)

    def watch(self, watcher: Callable[[V | None, V], None]) -> None:
        """Call `watcher` with the former and the new value whenever an object gets a new value."""
        self._watchers.append(watcher)

    def change(self, name: str, change: Callable[[V | None], V | None], *, reads_kind: bool = False) -> Change:
        """Return the replacement of an object with the result of `change`, for `Store.commit`.

        None stands for no object, and an equal result writes nothing. `change` may be called again. Set `reads_kind` if
        it checks other objects of this kind, for example against a limit.
        """

        def decide() -> Record | None:
            current = self.get(name)
            value = change(current)
            if value == current:
                return None
            return self._successor(name, value)

        return Change(self.kind.key(name), decide, reads_kind)

    async def update(self, name: str, change: Callable[[V | None], V | None], *, announce: bool = True) -> Receipt:
        """Commit a single `change`. See `Store.commit` for `announce` and the errors."""
        return await self.store.commit(self.change(name, change), announce=announce)

    def offer_soon(self, name: str, value: V | None, *, announce: bool = False) -> None:
        """Set an object at once, and replicate it in the background.

        This overwrites concurrent changes, so it suits only an object that has one writer.
        """
        if value != self.get(name):
            self.store.offer_soon([self._successor(name, value)], announce=announce)

    async def send(self, name: str) -> None:
        """Send an offered object to all reachable nodes, and wait for their responses."""
        record = self.store.cache.replica.get(self.kind.key(name))
        if record is not None:
            await self.store.offer([record])

    # --- Entries that contain their name and version

    async def put(self, entry: V, *, frees_space: bool = False) -> Receipt:
        """Store an entry with a new version. See `Store.commit`."""
        assert self.kind.own_version is not None
        change = self.change(self.kind.own_version.name_of(entry), lambda _: with_fields(entry, version=0))
        return await self.store.commit(change, frees_space=frees_space)

    async def offer(self, entries: Iterable[V]) -> Receipt:
        """Apply amendments at once, and replicate them. See `Store.offer`."""
        return await self.store.offer([self.kind.record(entry) for entry in entries])

    def merge(self, entries: Iterable[V]) -> None:
        """Apply the newer ones among entries that this node has received or derived. They spread by repair."""
        self.store.offer_soon(map(self.kind.record, entries), announce=False)

    # --- Records

    def _successor(self, name: str, value: V | None) -> Record:
        if value is not None:
            value = self.kind.reencrypted(value, self.box)  # The primary key may have changed since the encryption.
        current = self.store.cache.replica.get(self.kind.key(name))
        return self.kind.successor(name, current, value, time.time())

    def _on_records(self, records: Sequence[Record], expired: Sequence[str]) -> None:
        # If a record is invalid, this raises before anything has changed, and the cache delivers them one by one.
        changes = {record.name: self.kind.decode(record) for record in records}
        for name in expired:
            self._values.pop(name, None)
        replacements = []
        for name, value in changes.items():
            if value is None:
                self._values.pop(name, None)
            else:
                replacements.append((name, self._values.get(name), value))
                self._values[name] = value
        for watcher in self._watchers:
            for name, former, value in replacements:
                with self.store.cache.isolating(self.kind.key(name)):
                    watcher(former, value)
        if changes:
            for listener in self._listeners:
                self._deliver(listener, changes)

    def _deliver(self, listener: Callable[[Mapping[str, V | None]], None], changes: Mapping[str, V | None]) -> None:
        by_key = {self.kind.key(name): (name, value) for name, value in changes.items()}
        self.store.cache.deliver(by_key, lambda items: listener(dict(items)))
