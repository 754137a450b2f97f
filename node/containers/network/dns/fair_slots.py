"""Shares a fixed number of places fairly: when all are taken, the owner with most gives one up to an owner with fewer.

So no owner can keep others out, with one container or with a hundred. Owners are compared first, then the containers of
one owner. Pure: the caller decides what giving up a place means.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, eq=False)
class Place:
    """A place held by an owner's container; `give_way` is called when it is taken away, and must not raise."""

    owner: str
    container: str
    give_way: Callable[[], object]


class Shares:
    """`most`: the number of places; `most_each`: how many one container may have."""

    def __init__(self, most: int, most_each: int) -> None:
        self._most, self._most_each = most, most_each
        self._held: dict[str, dict[str, dict[Place, None]]] = {}
        """Places by owner and container, the oldest first."""
        self._owners: dict[str, int] = {}
        """How many places each owner has."""
        self._count = 0

    def take(self, owner: str, container: str, give_way: Callable[[], object]) -> Place | None:
        """Return a place, taken from another container if necessary; None if this container has its share already."""
        own = len(self._held.get(owner, {}).get(container, ()))
        if own >= self._most_each or (self._count >= self._most and not self._make_room(owner, own)):
            return None
        place = Place(owner, container, give_way)
        self._held.setdefault(owner, {}).setdefault(container, {})[place] = None
        self._owners[owner] = self._owners.get(owner, 0) + 1
        self._count += 1
        return place

    def leave(self, place: Place) -> None:
        """Free a place. Idempotent, because it may have been taken away before."""
        containers = self._held.get(place.owner, {})
        places = containers.get(place.container, {})
        if place not in places:
            return
        del places[place]
        self._count -= 1
        self._owners[place.owner] -= 1
        if not places:
            del containers[place.container]
        if not containers:
            del self._held[place.owner], self._owners[place.owner]

    def _make_room(self, owner: str, own: int) -> bool:
        """Take the oldest place from the owner with most if that is fair, else from the newcomer's; False for
        neither."""
        richest = max(self._owners, key=self._owners.__getitem__)
        if self._owners[richest] <= self._owners.get(owner, 0) + 1:
            richest = owner
        containers = self._held.get(richest, {})
        fullest = max(containers.values(), key=len, default={})
        if richest == owner and len(fullest) <= own + 1:
            return False
        oldest = next(iter(fullest))
        self.leave(oldest)
        oldest.give_way()
        return True
