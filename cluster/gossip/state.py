"""The versioned key-value state that each node publishes. Only the owning node writes its keys.

This follows Scuttlebutt (van Renesse, Dumitriu, Gough, Thomas 2008). An owner numbers its writes, the newest version of
a key wins, and replicas compare digests to exchange only the differences. Versions count within one boot of the owner,
and a newer boot replaces all of its state. A deleted key stays as a tombstone until the next boot.

This module has no access to membership, packets or timers.
"""

import hashlib
from collections.abc import Mapping
from operator import xor
from typing import Final

from cluster.gossip.config import ENTRY_BYTES_MAX, KEY_CHARS_MAX, STATE_BYTES_MAX, STATE_KEYS_MAX
from cluster.gossip.errors import InvalidState
from cluster.gossip.wire import BUCKETS_MAX, Entry


class _Owner:
    __slots__ = ("boot_epoch", "digest", "entries")

    def __init__(self, boot_epoch: int) -> None:
        self.boot_epoch = boot_epoch
        self.entries: dict[str, Entry] = {}
        self.digest = 0


def _digest(name: str, boot_epoch: int, entry: Entry) -> int:
    text = f"{name} {boot_epoch} {entry.key} {entry.version}".encode()
    return int.from_bytes(hashlib.blake2b(text, digest_size=8).digest(), "big") >> 1


def _size(entries: Mapping[str, Entry]) -> int:
    return sum(len(entry.key) + len(entry.value or b"") for entry in entries.values())


class StateStore:
    """The state of all nodes, including this one.

    Each node's state is bounded by `STATE_KEYS_MAX` and `STATE_BYTES_MAX`.
    """

    def __init__(self) -> None:
        self._owners: dict[str, _Owner] = {}

    def values(self, name: str) -> Mapping[str, bytes]:
        """Return a node's keys and values. The result is empty for an unknown node."""
        owner = self._owners.get(name)
        if owner is None:
            return {}
        return {entry.key: entry.value for entry in owner.entries.values() if entry.value is not None}

    def entries(self, name: str) -> tuple[Entry, ...]:
        """Return a node's versioned entries, including tombstones."""
        owner = self._owners.get(name)
        return () if owner is None else tuple(owner.entries.values())

    def digest(self, name: str) -> int:
        """Return a 63-bit digest of the versions in a node's state."""
        owner = self._owners.get(name)
        return 0 if owner is None else owner.digest

    def write(self, name: str, boot_epoch: int, key: str, value: bytes | None) -> Entry | None:
        """Write a key of the local state and return the new entry, or None if the value is unchanged.

        Raises InvalidState if a limit is exceeded.
        """
        if not 1 <= len(key) <= KEY_CHARS_MAX:
            raise InvalidState(f"state key: {key[:80]!r} is not valid. Use 1 to {KEY_CHARS_MAX} characters.")
        owner = self._owners.setdefault(name, _Owner(boot_epoch))
        old_entry = owner.entries.get(key)
        if (old_entry.value if old_entry is not None else None) == value:
            return None
        version = 1 + max((entry.version for entry in owner.entries.values()), default=0)
        entry = Entry(key, version, value)
        self._check_limits(owner, entry)
        self._put(name, owner, entry)
        return entry

    def merge(self, name: str, boot_epoch: int, entries: tuple[Entry, ...]) -> list[Entry]:
        """Merge another node's entries and return those that were newer. Entries from an older boot are ignored."""
        owner = self._owners.get(name)
        if owner is None or owner.boot_epoch < boot_epoch:
            owner = self._owners[name] = _Owner(boot_epoch)
        elif owner.boot_epoch > boot_epoch:
            return []
        changes: list[Entry] = []
        for entry in entries:
            old_entry = owner.entries.get(entry.key)
            if (old_entry is None or old_entry.version < entry.version) and self._fits(owner, entry):
                self._put(name, owner, entry)
                changes.append(entry)
        return changes

    def rebase(self, name: str, boot_epoch: int) -> None:
        """Move the local state to another boot epoch, preserving its values and versions."""
        old = self._owners.get(name)
        if old is not None:
            owner = self._owners[name] = _Owner(boot_epoch)
            for entry in old.entries.values():
                self._put(name, owner, entry)

    def forget(self, name: str) -> tuple[str, ...]:
        """Drop a node's state, and return the keys that had a value."""
        keys = tuple(self.values(name))
        self._owners.pop(name, None)
        return keys

    @staticmethod
    def _put(name: str, owner: _Owner, entry: Entry) -> None:
        old_entry = owner.entries.get(entry.key)
        if old_entry is not None:
            owner.digest ^= _digest(name, owner.boot_epoch, old_entry)
        owner.digest ^= _digest(name, owner.boot_epoch, entry)
        owner.entries[entry.key] = entry

    @staticmethod
    def _fits(owner: _Owner, entry: Entry) -> bool:
        # Drop writes from a peer that exceeds the limit, to bound memory use. The factor of 2 allows for updates that
        # arrive out of order, which mix a well-behaved owner's old and new values.
        if entry.key not in owner.entries and len(owner.entries) >= STATE_KEYS_MAX:
            return False
        return _size(owner.entries) + len(entry.key) + len(entry.value or b"") <= 2 * STATE_BYTES_MAX

    @staticmethod
    def _check_limits(owner: _Owner, entry: Entry) -> None:
        new_entries = {**owner.entries, entry.key: entry}
        if len(new_entries) > STATE_KEYS_MAX:
            raise InvalidState(
                f"Cannot publish state key {entry.key!r}: a node may have at most {STATE_KEYS_MAX} keys."
            )
        if _size({entry.key: entry}) > ENTRY_BYTES_MAX:
            raise InvalidState(
                f"Cannot publish state key {entry.key!r}: a key and its value may total at most {ENTRY_BYTES_MAX} "
                "bytes."
            )
        if _size(new_entries) > STATE_BYTES_MAX:
            raise InvalidState(
                f"Cannot publish state key {entry.key!r}: the node's state would be {_size(new_entries)} bytes, and "
                f"the limit is {STATE_BYTES_MAX}."
            )


class Buckets:
    """Digests of the whole table in `BUCKETS_MAX` buckets, updated incrementally by XOR and folded to fewer on
    demand.
    """

    COUNT: Final = BUCKETS_MAX

    def __init__(self) -> None:
        self._digests: dict[int, int] = {}
        self._buckets = [0] * self.COUNT
        self.root = 0

    def put(self, short_id: int, digest: int) -> None:
        """Set a member's digest. A digest of 0 removes the member."""
        change = self._digests.get(short_id, 0) ^ digest
        if digest:
            self._digests[short_id] = digest
        else:
            self._digests.pop(short_id, None)
        self._buckets[short_id % self.COUNT] ^= change
        self.root ^= change

    def get(self, short_id: int) -> int:
        """Return a member's digest, or 0 if it is absent."""
        return self._digests.get(short_id, 0)

    def fold(self, count: int) -> tuple[int, ...]:
        """Return the digests folded to `count` buckets. `count` must be a power of two and at most `COUNT`."""
        folded = self._buckets
        while len(folded) > count:
            half = len(folded) // 2
            folded = list(map(xor, folded[:half], folded[half:]))
        return tuple(folded)

    def members(self, count: int, buckets: set[int]) -> list[tuple[int, int]]:
        """Return (short ID, digest) for the members in the given buckets, out of `count` in total."""
        return [(short_id, digest) for short_id, digest in self._digests.items() if short_id % count in buckets]
