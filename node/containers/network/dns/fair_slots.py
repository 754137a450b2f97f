"""Shares a fixed number of places fairly: when all are taken, the owner with most gives one up to an owner with fewer.

So no owner can keep others out, with one container or with a hundred. Owners are compared first, then the containers of
one owner. Pure: the caller decides what giving up a place means.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, eq=False)
class FairSlot:
    """A place held by an owner's container; `give_way` is called when it is taken away, and must not raise."""

    owner: str
    container: str
    on_preempt: Callable[[], object]


class FairSlots:
    """`most`: the number of places; `most_each`: how many one container may have."""

    def __init__(self, capacity: int, per_container_max: int) -> None:
        self._capacity, self._per_container_max = capacity, per_container_max
        self._held: dict[str, dict[str, dict[FairSlot, None]]] = {}
        """Places by owner and container, the oldest first."""
        self._owners: dict[str, int] = {}
        """How many places each owner has."""
        self._count = 0

    def acquire(self, owner: str, container: str, on_preempt: Callable[[], object]) -> FairSlot | None:
        """Return a place, taken from another container if necessary; None if this container has its share already."""
        held_count = len(self._held.get(owner, {}).get(container, ()))
        if held_count >= self._per_container_max or (
            self._count >= self._capacity and not self._preempt(owner, held_count)
        ):
            return None
        slot = FairSlot(owner, container, on_preempt)
        self._held.setdefault(owner, {}).setdefault(container, {})[slot] = None
        self._owners[owner] = self._owners.get(owner, 0) + 1
        self._count += 1
        return slot

    def release(self, slot: FairSlot) -> None:
        """Free a place. Idempotent, because it may have been taken away before."""
        containers = self._held.get(slot.owner, {})
        slots = containers.get(slot.container, {})
        if slot not in slots:
            return
        del slots[slot]
        self._count -= 1
        self._owners[slot.owner] -= 1
        if not slots:
            del containers[slot.container]
        if not containers:
            del self._held[slot.owner], self._owners[slot.owner]

    def _preempt(self, owner: str, held_count: int) -> bool:
        """Take the oldest place from the owner with most if that is fair, else from the newcomer's; False for
        neither."""
        richest = max(self._owners, key=self._owners.__getitem__)
        if self._owners[richest] <= self._owners.get(owner, 0) + 1:
            richest = owner
        containers = self._held.get(richest, {})
        fullest = max(containers.values(), key=len, default={})
        if richest == owner and len(fullest) <= held_count + 1:
            return False
        oldest = next(iter(fullest))
        self.release(oldest)
        oldest.on_preempt()
        return True
