"""Periodically send each home node the status of its live allocations, which repairs any lost message."""

from dataclasses import dataclass, field

from scheduler.core.effects import Effects
from scheduler.executor.freezing import PreemptionFreezer
from scheduler.executor.part import NodePart, NodeShared
from scheduler.model.condition import NO_CONDITION
from scheduler.model.messages import (
    BATCH_MAX,
    AllocationStatus,
)
from scheduler.model.task import AllocationId


@dataclass(slots=True)
class _HomeAllocations:
    """The live allocations of one home node, and the position of the next status batch."""

    live: dict[AllocationId, None] = field(default_factory=dict)
    next_sent: int = 0


class StatusReports(NodePart):
    """The live allocations by home node. Those of orphaned tasks are left out."""

    def __init__(self, node: NodeShared, freezer: PreemptionFreezer) -> None:
        super().__init__(node)
        self._freezer = freezer
        self._homes: dict[str, _HomeAllocations] = {}
        self._timers.handle(allocation_status=self._on_timer)

    def add(self, home: str, id_: AllocationId) -> None:
        self._homes.setdefault(home, _HomeAllocations()).live[id_] = None

    def remove(self, home: str, id_: AllocationId) -> None:
        if home in self._homes:
            self._homes[home].live.pop(id_, None)

    def on_restored(self, fx: Effects) -> None:
        for home in self._homes:
            self._timers.set_if_unset(("allocation_status", home), fx.now)

    def send_now(self, fx: Effects, home: str) -> None:
        if home in self._homes:
            self._timers.set(("allocation_status", home), fx.now)

    def on_forgotten(self, home: str) -> None:
        if home in self._homes and not self._homes[home].live:
            del self._homes[home]
            self._timers.cancel(("allocation_status", home))

    def _on_timer(self, fx: Effects, home: str) -> None:
        """Send a home node the status of the next batch of its allocations."""
        state = self._homes.get(home)
        if state is None or not state.live:
            self._homes.pop(home, None)
            return
        ids = list(state.live)
        start = state.next_sent if state.next_sent < len(ids) else 0
        batch = ids[start : start + BATCH_MAX]
        state.next_sent = start + len(batch)
        if self._view.alive(home):
            allocations = [self._allocations[id_] for id_ in batch]
            conditions = tuple(self._freezer.condition(allocation) for allocation in allocations)
            if all(condition == NO_CONDITION for condition in conditions):
                conditions = ()
            running = tuple(allocation.running for allocation in allocations)
            endpoints = tuple(allocation.endpoint for allocation in allocations)
            if any(running):
                started_unix_s = tuple(allocation.started_unix_s for allocation in allocations)
            else:
                started_unix_s = ()
            fx.send(home, AllocationStatus(tuple(batch), running, endpoints, conditions, started_unix_s))
        has_more_batches = state.next_sent < len(ids)
        pause_s = self._config.holding_interval_s
        self._timers.set(("allocation_status", home), fx.now + (pause_s / 100 if has_more_batches else pause_s))
