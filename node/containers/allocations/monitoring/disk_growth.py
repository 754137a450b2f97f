"""Attribute a disk's latest loss of free space to tasks and to other writers. This module performs no I/O.

A task's size does not show whether it is filling the disk, so measurements are compared. Measuring is slow, and is due
only after the free space has changed by a step. The steps shrink as the free space approaches its minimum.
"""

from __future__ import annotations

from collections.abc import Mapping

from scheduler.model.task import AllocationId

STEP_DIVISOR = 4
"""A step is this part of the free space above the minimum."""
SMALLEST_STEP_DIVISOR = 8
"""The smallest step is this part of the minimum."""


class DiskGrowth:
    """The growth during the latest step, in bytes or in files. The first step begins with the empty disk."""

    def __init__(self, capacity: int) -> None:
        self._free = capacity
        self._sizes: Mapping[AllocationId, int] = {}
        self.of_tasks: dict[AllocationId, int] = {}
        self.of_others = 0

    def is_due(self, free: int, minimum: int) -> bool:
        return abs(self._free - free) >= self._step(minimum)

    def add_freed(self, amount: int) -> None:
        """Record space that the agent has freed, which would otherwise hide the growth of other writers."""
        self._free += amount

    def update(self, sizes: Mapping[AllocationId, int], free_before: int, free_after: int, minimum: int) -> None:
        """Add a measurement of the tasks, with the free space before and after it.

        Space that was lost during a measurement is not attributed to other writers, because a task may have taken it.
        """
        changes = {id_: size - self._sizes.get(id_, 0) for id_, size in sizes.items()}
        of_tasks = {id_: change for id_, change in changes.items() if change > 0}
        net_change = sum(sizes.values()) - sum(self._sizes.values())
        of_others = max(0, self._free - free_before - net_change)
        if sum(of_tasks.values()) + of_others >= self._step(minimum):
            self.of_tasks = of_tasks
            self.of_others = of_others
        elif self.is_due(free_before, minimum):  # The free space has risen.
            self.of_tasks = {}
            self.of_others = 0
        else:
            return
        self._free = free_after
        self._sizes = sizes

    def _step(self, minimum: int) -> int:
        return max(1, minimum // SMALLEST_STEP_DIVISOR, (self._free - minimum) // STEP_DIVISOR)
