"""The scheduler's tables of cluster objects: settings, services and schedules.

The store for cluster objects replicates them (docs/internals/store.md). A table receives the store's changes as events,
and also writes them to the ledger, so that a ledger describes its work completely. A scheduler changes an object in one
of two ways:

- A user's request results in a `Proposal`, which changes nothing until the store has committed it.
- A controller's change applies at once. It is committed to the ledger together with the decisions that it records,
  and is then passed to the store.
"""

from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from scheduler.core.effects import Effects
from scheduler.core.records import Rows, read_table
from scheduler.core.versioned_map import VersionedEntry, VersionedMap
from scheduler.migrations.rows import FORMAT
from scheduler.migrations.specs import upgrade
from scheduler.model.actions import ShareObjects, StoredObject
from scheduler.settings.shared import Component, Shared


class Proposal(msgspec.Struct, frozen=True):
    """A change that a user has requested and that has passed all checks.

    `entry` is None if the request changes nothing. `answer` returns the response once the change has been applied.
    """

    table: ObjectTable[Any]
    entry: Any
    answer: Callable[[float], object] = lambda now: None


class ObjectTable[E: VersionedEntry](Component):
    """The entries of one kind. `changed` collects the keys of changed entries until its consumer clears it."""

    def __init__(self, shared: Shared, name: str, entry_type: type[E], entries: VersionedMap[E]) -> None:
        super().__init__(shared)
        self.name = name
        self.map = entries
        self.changed: dict[str, None] = {}
        self._entry_type = entry_type
        self._decode = msgspec.msgpack.Decoder(entry_type).decode
        self._timers.handle(**{name: self.on_timer})  # Each table has a timer with its own name.

    def restore(self, fx: Effects, rows: Rows) -> None:
        """Load the ledger's entries, and pass them to the store, which may lack them after a crash or a restore."""
        self.share(fx, read_table(rows, self.name, self._entry_type).values(), announce=False)
        self._timers.set((self.name, None), fx.now + self._config.settings_interval_s)

    def on_stored(self, fx: Effects, values: Iterable[bytes]) -> None:
        """Merge encoded entries from the store. Raises msgspec.DecodeError, with nothing changed, for a bad one."""
        stored: list[Any] = [self._decode(value) for value in values]
        entries = upgrade(stored)
        self.merge(fx, entries)
        if entries is not stored and self._cluster_version.allows(FORMAT):
            # Rewrite the old forms. Every node derives the same successor, which loses to any real change.
            changed = (new for new, old in zip(entries, stored, strict=True) if new is not old)
            self.share(fx, (msgspec.structs.replace(new, version=new.version + 1) for new in changed), announce=False)

    def on_timer(self, fx: Effects) -> None:
        """Discard the expired entries."""
        for key in self.map.drop_expired(self._wall.unix_s(fx.now)):
            fx.delete(self.name, key)
            self.changed[key] = None
        self._timers.set((self.name, None), fx.now + self._config.settings_interval_s)

    def apply(self, fx: Effects, entry: E) -> None:
        """Apply an entry that this node has written, and pass it to the store."""
        self.share(fx, [entry], announce=True)

    def share(self, fx: Effects, entries: Iterable[E], *, announce: bool) -> None:
        """Merge entries, and pass the newer ones to the store."""
        newer = self.merge(fx, list(entries))
        if newer:
            fx.act(ShareObjects(tuple(self.stored_form(fx, entry) for entry in newer), announce))

    def stored_form(self, fx: Effects, entry: E) -> StoredObject:
        key = f"{self.name}/{entry.name}"
        return StoredObject(key, entry.version, entry.author, self._row(fx, entry), entry.forget_unix_s)

    def merge(self, fx: Effects, entries: list[E]) -> list[E]:
        for entry in entries:
            evicted_key = self.map.evict_tombstone(entry)
            if evicted_key:
                fx.delete(self.name, evicted_key)
        newer = self.map.merge(entries, self._wall.unix_s(fx.now))
        for entry in newer:
            fx.put(self.name, entry.name, self._row(fx, entry))
            self.changed[entry.name] = None
        return newer

    def _row(self, fx: Effects, entry: E) -> bytes:
        return fx.row(entry)
