"""A replicated map: when two nodes have different versions of an entry, the higher version wins.

A last-writer-wins map (Shapiro et al. 2011). A removed entry stays for a while as one without a value, so that an older
copy can't bring it back. Pure: the owner sends the entries to other nodes.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Any, Generic, Protocol, TypeVar

TOMBSTONE_TTL_S = 30 * 86_400.0


class VersionedEntry(Protocol):
    """One entry. Without a value it was removed; it may be forgotten after `forget_unix_s`, if that is not 0."""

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
    """Return the key by which two entries of a name are compared: the higher wins."""
    return entry.version, entry.author


def next_version(old: VersionedEntry | None, unix_s: float) -> int:
    """Return the version of a change made now: above the one known here, and no lower than the time in seconds.

    A node that has just lost its ledger may not know an entry that others have, and its change is the newer one.
    """
    return max(old.version + 1 if old is not None else 1, int(unix_s))


class VersionedMap(Generic[E]):
    """All entries known here, `entries_max` at most."""

    def __init__(self, entries_max: int) -> None:
        self._entries: dict[str, E] = {}
        self._entries_max = entries_max
        self._digest = b""

    def entries(self) -> list[E]:
        """Return all entries, removed ones included."""
        return list(self._entries.values())

    def entry(self, name: str) -> E | None:
        """Return an entry, also one that was removed; None where there never was one."""
        return self._entries.get(name)

    @property
    def full(self) -> bool:
        """Whether no further name is taken."""
        return len(self._entries) >= self._entries_max

    def version_for(self, name: str, unix_s: float) -> int:
        """Return the version of a change made now; where the map is full that of a new name is above the oldest removed
        one's, whose place it takes."""
        old, oldest = self._entries.get(name), self._oldest_tombstone() if self.full else None
        return max(next_version(old, unix_s), oldest.version + 1 if old is None and oldest is not None else 0)

    def evict_tombstone(self, entry: E) -> str:
        """Have a full map forget the removed entry that changed first, if that was before this one; return its name, ""
        for none. A node that was away meanwhile may bring that entry back."""
        oldest = self._oldest_tombstone() if self.full and entry.name not in self._entries else None
        if oldest is None or version_key(oldest) >= version_key(entry):
            return ""
        del self._entries[oldest.name]
        return oldest.name

    def _oldest_tombstone(self) -> E | None:
        return min((each for each in self._entries.values() if each.value is None), key=version_key, default=None)

    def accepts(self, entry: E) -> bool:
        """Whether an entry of another node makes sense here."""
        return True

    def merge(self, entries: Iterable[E], unix_s: float) -> list[E]:
        """Merge entries, and return those that were newer than the known ones."""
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
        """Drop removed entries whose time is over; return their names."""
        names = [name for name, each in self._entries.items() if 0 < each.forget_unix_s < unix_s]
        for name in names:
            del self._entries[name]
        self._digest = b""
        return names

    @property
    def digest(self) -> bytes:
        """Eight bytes that differ whenever two maps differ."""
        if not self._digest:
            lines = [f"{name} {version_key(self._entries[name])}" for name in sorted(self._entries)]
            self._digest = hashlib.blake2b("\n".join(lines).encode(), digest_size=8).digest()
        return self._digest
