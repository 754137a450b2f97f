"""Hold the capacity that a rebalance frees for a waiting job.

A job that services block has no start time, and therefore no reservation. Other jobs would take each part of its nodes
as soon as an instance has left. The rebalance renews its hold, which also restores it at a new queue leader.
"""

from collections.abc import Callable

from scheduler.core.effects import Effects
from scheduler.model.rebalance import HoldRoom
from scheduler.queue.backfill import BackfillPlan
from scheduler.queue.waitlist import Waitlist
from scheduler.settings.shared import Component, Shared

HOLD_S = 90.0
"""How long a hold lasts without a renewal. It covers the failover of the rebalance or of a service's controller."""


class RoomHolds(Component):
    """The holds by queue key. `on_changed` requests a scheduling pass."""

    def __init__(
        self, shared: Shared, waitlist: Waitlist, plan: BackfillPlan, on_changed: Callable[[Effects], None]
    ) -> None:
        super().__init__(shared)
        self._waitlist = waitlist
        self._plan = plan
        self._on_changed = on_changed
        self.pinned: set[int] = set()
        self.promoted: set[int] = set()
        self._timers.handle(room_pin=self._unpin, room_rank=self._demote)

    def on_hold(self, fx: Effects, event: HoldRoom) -> bool:
        """Hold a job's nodes, or release them if the room has none. Return whether the job is in the queue."""
        room = event.room
        entries = self._waitlist.entries_of(room.job)
        keys = [entry.queued.key for entry in entries if entry.pending.partition == room.partition]
        if not keys:
            return False
        key = keys[0]
        nodes = tuple(name for name in room.nodes if name in self._plan.scopes.bits)
        self._plan.pin(key, nodes, fx.now)
        self.pinned.add(key)
        self._timers.set(("room_pin", key), fx.now + HOLD_S)
        # In strict order, a job at the front would block the replacements of the instances that it waits for.
        if event.first_for_s and self._config.queue_policy != "fcfs":
            self.promoted.add(key)
        self._timers.set(("room_rank", key), fx.now + event.first_for_s)
        self._on_changed(fx)
        return True

    def release(self, key: int) -> None:
        self.promoted.discard(key)
        if key in self.pinned:
            self.pinned.remove(key)
            self._plan.pin(key, nodes=(), since_s=0.0)

    def clear(self) -> None:
        for key in self.pinned | self.promoted:
            self.release(key)

    def _unpin(self, fx: Effects, key: int) -> None:
        if key in self.pinned:
            self.pinned.remove(key)
            self._plan.pin(key, nodes=(), since_s=0.0)
            self._on_changed(fx)

    def _demote(self, fx: Effects, key: int) -> None:
        self.promoted.discard(key)
        self._on_changed(fx)
