"""The replicated last-writer-wins map (Shapiro et al. 2011) behind all cluster-wide definitions.

Of two entries with the same key, the one with the higher rank wins, so replicas that have received the same entries
agree. A removed entry remains as a tombstone until it expires, so that an older copy cannot restore it. Replicas
compare digests to find out whether they differ.

The map performs no I/O.
"""

import hashlib
from collections.abc import Callable, Iterable


class ReplicatedMap[E]:
    """One replica.

    `rank` returns an entry's version and a tiebreaker.
    `expiry_unix_s` returns the time after which an entry can be discarded, or 0 if it is permanent.
    """

    def __init__(
        self, key: Callable[[E], str], rank: Callable[[E], tuple[int, object]], expiry_unix_s: Callable[[E], float]
    ) -> None:
        self.key = key
        self._rank = rank
        self._expiry_unix_s = expiry_unix_s
        self._entries: dict[str, E] = {}
        self._digest = b""

    def entries(self) -> list[E]:
        """Return all entries, including tombstones."""
        return list(self._entries.values())

    def entry(self, key: str) -> E | None:
        """Return an entry, which can be a tombstone, or None if the key is unknown."""
        return self._entries.get(key)

    def store_newer(self, entries: Iterable[E], accepts: Callable[[E], bool] = lambda entry: True) -> list[E]:
        """Store and return the entries that outrank the stored ones and that `accepts` allows."""
        newer = []
        for entry in entries:
            key = self.key(entry)
            current = self._entries.get(key)
            is_newer = current is None or self._rank(entry) > self._rank(current)
            if is_newer and accepts(entry):
                self._entries[key] = entry
                self._digest = b""
                newer.append(entry)
        return newer

    def discard(self, key: str) -> None:
        """Remove an entry from this replica without leaving a tombstone."""
        del self._entries[key]
        self._digest = b""

    def drop_expired(self, unix_s: float) -> list[str]:
        """Discard the expired entries and return their keys."""
        keys = [key for key, entry in self._entries.items() if 0 < self._expiry_unix_s(entry) < unix_s]
        for key in keys:
            self.discard(key)
        return keys

    @property
    def replica_digest(self) -> bytes:
        """An eight-byte hash of the keys and ranks."""
        if not self._digest:
            lines = [f"{key} {self._rank(self._entries[key])}" for key in sorted(self._entries)]
            self._digest = hashlib.blake2b("\n".join(lines).encode(), digest_size=8).digest()
        return self._digest
