"""Share a fixed number of slots fairly between owners.

When all slots are taken, the owner with the most slots loses one to an owner with fewer. No owner can therefore starve
others, whether it has one container or a hundred. Owners are compared first, and then the containers of one owner. The
caller defines what happens when a slot is preempted.
"""

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, eq=False)
class FairSlot:
    """A slot held by an owner's container. `on_preempt` is called when the slot is preempted and must not raise."""

    owner: str
    container: str
    on_preempt: Callable[[], object]


class FairSlots:
    """A pool of `capacity` slots, of which one container may hold at most `per_container_max`."""

    def __init__(self, capacity: int, per_container_max: int) -> None:
        self._capacity = capacity
        self._per_container_max = per_container_max
        self._held: dict[str, dict[str, dict[FairSlot, None]]] = {}
        """Slots by owner and container, oldest first."""
        self._owners: dict[str, int] = {}
        """The number of slots that each owner holds."""
        self._count = 0

    def acquire(self, owner: str, container: str, on_preempt: Callable[[], object]) -> FairSlot | None:
        """Acquire a slot, preempting another container if necessary.

        Return None if this container already has its share.
        """
        held_count = len(self._held.get(owner, {}).get(container, ()))
        if held_count >= self._per_container_max:
            return None
        if self._count >= self._capacity and not self._preempt(owner, held_count):
            return None
        slot = FairSlot(owner, container, on_preempt)
        self._held.setdefault(owner, {}).setdefault(container, {})[slot] = None
        self._owners[owner] = self._owners.get(owner, 0) + 1
        self._count += 1
        return slot

    def release(self, slot: FairSlot) -> None:
        """Release a slot. Idempotent, because the slot may already have been preempted."""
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
        """Preempt the oldest slot of the largest holder, and return whether a slot was freed.

        The slot comes from the owner with the most slots if that is fair, or else from another container of `owner`.
        """
        victim = max(self._owners, key=self._owners.__getitem__)
        # With a difference of one slot, a preemption would only reverse the imbalance.
        if self._owners[victim] <= self._owners.get(owner, 0) + 1:
            victim = owner
        containers = self._held.get(victim, {})
        victim_slots = max(containers.values(), key=len, default={})
        if victim == owner and len(victim_slots) <= held_count + 1:
            return False
        oldest = next(iter(victim_slots))
        self.release(oldest)
        oldest.on_preempt()
        return True
