"""The tasks of a job that were never tried, as ranges of their places among the job's tasks.

Each is open (it may be tried), held back by a hold, or locked: it waits for the task of the same index of another job.
Owns which one is tried next. Does not know indices, nor what becomes of a task once it was taken.
"""

from __future__ import annotations

from collections import deque

from scheduler.model.ranges import Ranges, intersect_ranges, size, subtract_ranges, union_ranges


class UntriedTasks:
    """The untried tasks of one job. In the beginning all are open, or all locked."""

    def __init__(self, count: int, *, locked: bool) -> None:
        everything: Ranges = ((0, count - 1),)
        self.locked: Ranges = everything if locked else ()
        self.held: Ranges = ()
        self._open: deque[tuple[int, int]] = deque(() if locked else everything)
        self.open_count = 0 if locked else count

    @property
    def all_positions(self) -> Ranges:
        return union_ranges(self._open, self.held, self.locked)

    def take(self) -> int:
        """Take the first that is open: it is to be tried."""
        first, last = self._open.popleft()
        if first < last:
            self._open.appendleft((first + 1, last))
        self.open_count -= 1
        return first

    def take_many(self, count: int) -> Ranges:
        """Take the first that are open; there must be so many."""
        taken = []
        self.open_count -= count
        while count:
            first, last = self._open.popleft()
            if first + count <= last:
                self._open.appendleft((first + count, last))
                last = first + count - 1
            taken.append((first, last))
            count -= last - first + 1
        return tuple(taken)

    def add(self, positions: Ranges, holds: Ranges) -> None:
        """Have these wait again that were taken, as open ones unless they are held."""
        self._split_by_holds(union_ranges(self._open, self.held, positions), holds)

    def unlock(self, positions: Ranges, holds: Ranges) -> None:
        """Unlock these tasks, except those that are held."""
        unlocked = intersect_ranges(self.locked, positions)
        self.locked = subtract_ranges(self.locked, unlocked)
        self.add(unlocked, holds)

    def apply_holds(self, holds: Ranges) -> None:
        """Hold back what `holds` has, and nothing else."""
        self._split_by_holds(union_ranges(self._open, self.held), holds)

    def remove(self, positions: Ranges) -> None:
        """These are not to be tried any more, or were before."""
        self.locked, self.held = subtract_ranges(self.locked, positions), subtract_ranges(self.held, positions)
        self._set_open(subtract_ranges(tuple(self._open), positions))

    def _split_by_holds(self, waiting: Ranges, holds: Ranges) -> None:
        self.held = intersect_ranges(waiting, holds)
        self._set_open(subtract_ranges(waiting, holds))

    def _set_open(self, ranges: Ranges) -> None:
        self._open, self.open_count = deque(ranges), size(ranges)
