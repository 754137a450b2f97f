"""The record of an allocation on this node, shared by all parts of the executing node."""

from __future__ import annotations

from dataclasses import dataclass

from scheduler.core.effects import Effects
from scheduler.core.records import AllocationRecord, put_allocation
from scheduler.model.condition import NO_CONDITION, Condition, FreezeTotals, FrozenFor
from scheduler.model.task import NO_ENDPOINT, Allocation, Endpoint, Result


@dataclass(slots=True)
class LocalAllocation:
    """An allocation of this node: admitted, running, being stopped, or ended and kept for its home.

    `sent_away`: why it is being ended, if the node is short of what it promised. `updated`: the newest change of its
    limits that its home asked for.
    """

    allocation: Allocation
    running: bool = False
    started_unix_s: float = 0.0
    endpoint: Endpoint = NO_ENDPOINT
    condition: Condition = NO_CONDITION
    unhealthy: str = ""
    frozen_for: FrozenFor | None = None
    freeze_totals: FreezeTotals | None = None
    stopping: bool = False
    eviction_reason: str = ""
    update_revision: int = 0
    result: Result | None = None

    @property
    def live(self) -> bool:
        """Whether it has not ended, and is not being ended."""
        return self.result is None and not self.stopping

    def write(self, fx: Effects) -> None:
        """Make durable what a new agent has to know of it."""
        record = AllocationRecord(
            self.allocation, self.result, self.unhealthy, self.frozen_for, self.freeze_totals, self.eviction_reason
        )
        put_allocation(fx, record)
