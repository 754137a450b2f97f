"""Spreads rumours: chooses those for the next packet, and drops each after it was told often enough.

Owns a queue of encoded messages with a send budget each. It knows nothing of what they say, of packets or of timers.
After SWIM's piggyback queue and memberlist's transmit-limited queue (fewest sends first, newer replaces older); that
no rumour goes to a peer that has told it, or was told it by us, is ours.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

SCAN_MAX: Final = 256  # Items looked at for one packet; bounds the work when the queue is long.


class QueuedRumour:
    """One rumour under way."""

    __slots__ = ("data", "key", "knowers", "sends")

    def __init__(self, key: Hashable, data: bytes, knowers: set[str], sends: int) -> None:
        self.key = key
        self.data = data
        self.knowers = knowers
        self.sends = sends


class RumourQueue:
    """The rumours still to tell, by how often they were told. One item a key, so keys bound its length."""

    def __init__(self) -> None:
        self._items: dict[Hashable, QueuedRumour] = {}
        self._tiers: list[dict[Hashable, QueuedRumour]] = [{}]

    def __len__(self) -> int:
        return len(self._items)

    def add(self, key: Hashable, data: bytes, source: str = "", sends: int = 0) -> None:
        """Queue a rumour, replacing the one of the same key; it counts as told `sends` times already."""
        self.drop(key)
        item = self._items[key] = QueuedRumour(key, data, {source} if source else set(), sends)
        self._add_to_tier(item)

    def drop(self, key: Hashable) -> None:
        item = self._items.pop(key, None)
        if item is not None:
            del self._tiers[item.sends][key]

    def drop_known(self, peers: set[str]) -> None:
        """Forget rumours that all of these members know. Members that come later compare whole tables."""
        for key in [key for key, item in self._items.items() if peers <= item.knowers]:
            self.drop(key)

    def mark_known(self, key: Hashable, data: bytes, source: str) -> None:
        """Note that a peer knows this rumour, so that it isn't sent to it again."""
        item = self._items.get(key)
        if item is not None and item.data == data:
            item.knowers.add(source)

    def take(self, peer: str, bytes_max: int, sends_max: int) -> list[bytes]:
        """Return what to tell a peer now, at most `room` bytes, least told first; what was told enough is dropped."""
        taken: list[QueuedRumour] = []
        scanned = 0
        for tier in self._tiers:
            for item in tier.values():
                scanned += 1
                if len(item.data) <= bytes_max and peer not in item.knowers:
                    bytes_max -= len(item.data)
                    taken.append(item)
                if scanned >= SCAN_MAX or bytes_max < 8:
                    break
            else:
                continue
            break
        for item in taken:
            self._record_send(item, peer, sends_max)
        return [item.data for item in taken]

    def _record_send(self, item: QueuedRumour, peer: str, sends_max: int) -> None:
        del self._tiers[item.sends][item.key]
        item.knowers.add(peer)
        item.sends += 1
        if item.sends >= sends_max:
            del self._items[item.key]
            return
        self._add_to_tier(item)

    def _add_to_tier(self, item: QueuedRumour) -> None:
        while len(self._tiers) <= item.sends:
            self._tiers.append({})
        self._tiers[item.sends][item.key] = item
