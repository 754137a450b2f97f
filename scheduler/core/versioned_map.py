"""The replicated map for entries that are stored in the ledger, such as settings, services and schedules.

If two nodes have different versions of an entry, the higher (version, author) wins. The map has a size limit.
"""

from collections.abc import Iterable
from typing import Any, Protocol

from scheduler.core.replicated_map import ReplicatedMap

TOMBSTONE_TTL_S = 30 * 86_400.0
VERSION_STEP = 1_000
"""The least amount by which a user's change raises a version. Amendments raise it by less, so they lose to it."""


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


def version_key(entry: VersionedEntry) -> tuple[int, int]:
    """Return the key that orders two entries with the same name. The higher key wins."""
    return entry.version, entry.author


def next_version(old: VersionedEntry | None, unix_s: float) -> int:
    """Return the version for a change: above the locally known version, and at least the time in milliseconds.

    The time bound matters for a node that has lost its ledger. Its change must win even against entries that it has not
    received yet.
    """
    lowest_version = old.version + VERSION_STEP if old is not None else 1
    return max(lowest_version, int(unix_s * 1000))


class VersionedMap[E: VersionedEntry](ReplicatedMap[E]):
    """The local replica of a map with at most `entries_max` entries."""

    def __init__(self, entries_max: int) -> None:
        super().__init__(
            key=lambda entry: entry.name, rank=version_key, expiry_unix_s=lambda entry: entry.forget_unix_s
        )
        self._entries_max = entries_max

    @property
    def empty(self) -> bool:
        return not self._entries

    @property
    def full(self) -> bool:
        """Whether the map rejects new names."""
        return len(self._entries) >= self._entries_max

    def version_for(self, name: str, unix_s: float) -> int:
        """Return the version number for a new change to `name`, which is higher than that of its current entry.

        If the map is full, a new name also gets a higher version than the oldest tombstone, so that it can evict it.
        """
        old = self._entries.get(name)
        oldest = self._oldest_tombstone() if self.full else None
        lowest_version = 0
        if old is None and oldest is not None:
            lowest_version = oldest.version + 1
        return max(next_version(old, unix_s), lowest_version)

    def evict_tombstone(self, entry: E) -> str:
        """If the map is full, evict the oldest tombstone, provided that it is older than `entry`.

        Return the evicted name, or "" if nothing was evicted. A node that missed the removal can restore the evicted
        entry.
        """
        if not self.full or entry.name in self._entries:
            return ""
        oldest = self._oldest_tombstone()
        if oldest is None or version_key(oldest) >= version_key(entry):
            return ""
        self.discard(oldest.name)
        return oldest.name

    def _oldest_tombstone(self) -> E | None:
        return min((entry for entry in self._entries.values() if entry.value is None), key=version_key, default=None)

    def accepts(self, entry: E) -> bool:
        """Return whether an entry from another node is valid. Subclasses can override this method."""
        return True

    def merge(self, entries: Iterable[E], unix_s: float) -> list[E]:
        """Merge entries into the map, and return those that were newer than the local ones."""

        def is_allowed(entry: E) -> bool:
            has_space = entry.name in self._entries or not self.full
            is_expired = 0 < entry.forget_unix_s < unix_s
            return not is_expired and self.accepts(entry) and has_space

        return self.store_newer(entries, is_allowed)

    @property
    def digest(self) -> bytes:
        """The replica's digest, which nodes gossip."""
        return self.replica_digest
