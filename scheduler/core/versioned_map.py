"""A replicated last-writer-wins map (Shapiro et al. 2011).

If two nodes have different versions of an entry, the higher (version, author) wins. A removed entry remains as a
tombstone for some time, so that an older copy cannot restore it. The map performs no I/O, and its user sends the
entries to other nodes.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Any, Generic, Protocol, TypeVar

TOMBSTONE_TTL_S = 30 * 86_400.0


class VersionedEntry(Protocol):
    """An entry of the map. An entry without a value is a tombstone.

    The entry can be discarded after `forget_unix_s`, unless that is 0.
    """

    @property
    def name(self) -> str: ...
    @property
    def version(self) -> int: ...
    @property
    def author(self) -> int: ...
    @property
    def value(self) -> Any: ...
    @property
    def forget_unix_s(self) -> float: ...


E = TypeVar("E", bound=VersionedEntry)


def version_key(entry: VersionedEntry) -> tuple[int, int]:
    """Return the key that orders two entries with the same name. The higher key wins."""
    return entry.version, entry.author


def next_version(old: VersionedEntry | None, unix_s: float) -> int:
    """Return the version for a new change: above the locally known version, and at least the current Unix time.

    The time bound matters for a node that has lost its ledger. Its change must win even against entries that it has not
    received yet.
    """
    return max(old.version + 1 if old is not None else 1, int(unix_s))


class VersionedMap(Generic[E]):
    """The local replica of a map with at most `entries_max` entries."""

    def __init__(self, entries_max: int) -> None:
        self._entries: dict[str, E] = {}
        self._entries_max = entries_max
        self._digest = b""

    def entries(self) -> list[E]:
        """Return all entries, including tombstones."""
        return list(self._entries.values())

    def entry(self, name: str) -> E | None:
        """Return an entry, which can be a tombstone, or None if the name is unknown."""
        return self._entries.get(name)

    @property
    def full(self) -> bool:
        """Whether the map rejects new names."""
        return len(self._entries) >= self._entries_max

    def version_for(self, name: str, unix_s: float) -> int:
        """Return the version number for a new change to `name`, which is higher than that of its current entry.

        If the map is full, a new name also gets a higher version than the oldest tombstone, so that it can evict it.
        """
        old, oldest = self._entries.get(name), self._oldest_tombstone() if self.full else None
        return max(next_version(old, unix_s), oldest.version + 1 if old is None and oldest is not None else 0)

    def evict_tombstone(self, entry: E) -> str:
        """If the map is full, evict the oldest tombstone, provided that it is older than `entry`.

        Return the evicted name, or "" if nothing was evicted. A node that missed the removal can restore the evicted
        entry.
        """
        oldest = self._oldest_tombstone() if self.full and entry.name not in self._entries else None
        if oldest is None or version_key(oldest) >= version_key(entry):
            return ""
        del self._entries[oldest.name]
        return oldest.name

    def _oldest_tombstone(self) -> E | None:
        return min((each for each in self._entries.values() if each.value is None), key=version_key, default=None)

    def accepts(self, entry: E) -> bool:
        """Return whether an entry from another node is valid. Subclasses can override this method."""
        return True

    def merge(self, entries: Iterable[E], unix_s: float) -> list[E]:
        """Merge entries into the map, and return those that were newer than the local ones."""
        merged = []
        for entry in entries:
            old = self._entries.get(entry.name)
            stale = entry.forget_unix_s and entry.forget_unix_s < unix_s
            if stale or (old is not None and version_key(old) >= version_key(entry)) or not self.accepts(entry):
                continue
            if old is None and self.full:
                continue
            self._entries[entry.name] = entry
            merged.append(entry)
        self._digest = b""
        return merged

    def drop_expired(self, unix_s: float) -> list[str]:
        """Discard expired entries and return their names."""
        names = [name for name, each in self._entries.items() if 0 < each.forget_unix_s < unix_s]
        for name in names:
            del self._entries[name]
        self._digest = b""
        return names

    @property
    def digest(self) -> bytes:
        """An eight-byte hash of the names and versions, for comparing replicas."""
        if not self._digest:
            lines = [f"{name} {version_key(self._entries[name])}" for name in sorted(self._entries)]
            self._digest = hashlib.blake2b("\n".join(lines).encode(), digest_size=8).digest()
        return self._digest
