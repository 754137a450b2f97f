"""The rumour queue: choose the rumours for the next packet, and drop each after enough transmissions.

The queue holds encoded messages, each with a send budget. It does not interpret them and has no access to packets or
timers.

It follows SWIM's piggyback queue and memberlist's transmit-limited queue: the least-sent rumour goes first, and a newer
one replaces an older one. In addition, Fofoca never sends a rumour to a peer that is known to have it.
"""

from collections.abc import Hashable
from typing import Final

SCAN_MAX: Final = 256  # Items scanned per packet. Bounds the work for a long queue.
FREE_BYTES_MIN: Final = 8  # A packet with less space counts as full.


class QueuedRumour:
    """A queued rumour. `knowers` holds the peers that are known to have it."""

    __slots__ = ("data", "key", "knowers", "sends")

    def __init__(self, key: Hashable, data: bytes, knowers: set[str], sends: int) -> None:
        self.key = key
        self.data = data
        self.knowers = knowers
        self.sends = sends


class RumourQueue:
    """The rumours to send, grouped by send count. There is one item per key, so the keys bound the queue's length."""

    def __init__(self) -> None:
        self._items: dict[Hashable, QueuedRumour] = {}
        self._tiers: list[dict[Hashable, QueuedRumour]] = [{}]

    def __len__(self) -> int:
        return len(self._items)

    def add(self, key: Hashable, data: bytes, source: str = "", sends: int = 0) -> None:
        """Queue a rumour, replacing any with the same key. It starts with a send count of `sends`."""
        self.drop(key)
        known_by = {source} if source else set()
        rumour = QueuedRumour(key, data, known_by, sends)
        self._items[key] = rumour
        self._add_to_tier(rumour)

    def drop(self, key: Hashable) -> None:
        item = self._items.pop(key, None)
        if item is not None:
            del self._tiers[item.sends][key]

    def drop_known(self, peers: set[str]) -> None:
        """Drop the rumours that all of `peers` have. Members that join later get them by anti-entropy."""
        for key in [key for key, item in self._items.items() if peers <= item.knowers]:
            self.drop(key)

    def mark_known(self, key: Hashable, data: bytes, source: str) -> None:
        """Record that `source` has this rumour, so that it is not sent there."""
        item = self._items.get(key)
        if item is not None and item.data == data:
            item.knowers.add(source)

    def take(self, peer: str, bytes_max: int, sends_max: int) -> list[bytes]:
        """Return up to `bytes_max` bytes of rumours for a peer, the least-sent first.

        Rumours that reach `sends_max` are dropped.
        """
        rumours = self._select(peer, bytes_max)
        for rumour in rumours:
            self._record_send(rumour, peer, sends_max)
        return [rumour.data for rumour in rumours]

    def _select(self, peer: str, free_bytes: int) -> list[QueuedRumour]:
        rumours: list[QueuedRumour] = []
        scanned = 0
        for tier in self._tiers:
            for rumour in tier.values():
                scanned += 1
                if len(rumour.data) <= free_bytes and peer not in rumour.knowers:
                    free_bytes -= len(rumour.data)
                    rumours.append(rumour)
                if scanned >= SCAN_MAX or free_bytes < FREE_BYTES_MIN:
                    return rumours
        return rumours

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
