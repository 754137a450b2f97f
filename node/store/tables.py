"""Typed access to one kind of cluster object.

HOSTS = Kind("hosts", Host)
hosts = Table(store, HOSTS)
hosts.get("n1")
await hosts.update("n1", lambda host: replace(host, retired=True))
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar

import msgspec

from cluster.store.replica import Record, encode, successor
from node.base import logs
from node.store.store import Receipt, Store

V = TypeVar("V")

log = logs.get("store")


@dataclass(frozen=True)
class Kind(Generic[V]):
    """A kind of object. `name` has no slash, and is part of the stored format. msgspec must support `type`."""

    name: str
    type: type[V]


class Table(Generic[V]):
    """The objects of one kind, by name. Reads use the local replica."""

    def __init__(self, store: Store, kind: Kind[V]) -> None:
        self._store = store
        self._kind = kind.name
        self._decode = msgspec.msgpack.Decoder(kind.type).decode
        self._values: dict[str, V] = {}
        self._listeners: list[Callable[[Mapping[str, V | None]], None]] = []
        store.cache.subscribe(kind.name, self._on_records)

    def get(self, name: str) -> V | None:
        return self._values.get(name)

    def items(self) -> list[tuple[str, V]]:
        """Return the names and values, sorted by name."""
        return [(name, self._values[name]) for name in sorted(self._values)]

    def subscribe(self, listener: Callable[[Mapping[str, V | None]], None]) -> None:
        """Call `listener` with all objects now, and with the changed ones later. A removed object's value is None."""
        self._listeners.append(listener)
        listener(dict(self._values))

    async def update(self, name: str, change: Callable[[V | None], V | None], *, announce: bool = True) -> Receipt:
        """Replace an object with the result of `change`, which may be called again. None stands for no object.

        An equal result writes nothing. See `Store.update` for `announce` and the errors.
        """

        def decide() -> Record | None:
            current = self.get(name)
            return None if (value := change(current)) == current else self._successor(name, value)

        return await self._store.update(f"{self._kind}/{name}", decide, announce=announce)

    def offer_soon(self, name: str, value: V | None, *, announce: bool = False) -> None:
        """Set an object at once, and replicate it in the background.

        This overwrites concurrent changes, so it suits only an object that has one writer.
        """
        if value != self.get(name):
            self._store.offer_soon([self._successor(name, value)], announce=announce)

    async def send(self, name: str) -> None:
        """Send an offered object to all reachable nodes, and wait for their responses."""
        if (record := self._store.cache.replica.get(f"{self._kind}/{name}")) is not None:
            await self._store.offer([record])

    def _successor(self, name: str, value: V | None) -> Record:
        key = f"{self._kind}/{name}"
        return successor(key, self._store.cache.replica.get(key), b"" if value is None else encode(value), time.time())

    def _on_records(self, records: Sequence[Record], _expired: Sequence[str]) -> None:
        changes: dict[str, V | None] = {}
        for record in records:
            try:
                changes[record.name] = self._decode(record.value) if record.value else None
            except msgspec.DecodeError as error:
                log.error("cannot decode a cluster object; ignoring it", key=record.key, why=str(error))
        for name, value in changes.items():
            if value is None:
                self._values.pop(name, None)
            else:
                self._values[name] = value
        for listener in self._listeners if changes else ():
            listener(changes)
