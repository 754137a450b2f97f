"""Track the tasks of a job that were never attempted, as ranges of positions.

Each task is open (it can be attempted), held, or locked (it waits for the corresponding task of another job). Open
tasks are handed out in order.
"""

import re
from collections import Counter
from typing import override

from scheduler.model.ranges import (
    Ranges,
    RangeSequence,
    index_ranges,
    intersect_ranges,
    size,
    subtract_ranges,
    union_ranges,
)

_NOT_OPEN = 0xFF
_OPEN_RUN = re.compile(rb"[^\xff]+")


class UntriedTasks:
    """The unattempted tasks of one job. Initially they are all open, or all locked."""

    __slots__ = ("_open", "held", "locked", "open_count", "released")

    def __init__(self, count: int, *, locked: bool) -> None:
        everything: Ranges = ((0, count - 1),)
        self.locked: Ranges = everything if locked else ()
        self.held: Ranges = ()
        self._open = [] if locked else list(everything)
        """The open ranges in descending order. A deque would add 600 bytes to every job."""
        self.open_count = 0 if locked else count
        self.released: Ranges = ()
        """The tasks whose hold or dependency has ended since the job last read this field."""

    @property
    def all_positions(self) -> Ranges:
        return union_ranges(self._open_ranges, self.held, self.locked)

    @property
    def _open_ranges(self) -> Ranges:
        return tuple(reversed(self._open))

    def take(self) -> int:
        """Remove and return the position of the first task that is ready for its first attempt."""
        first, last = self._open.pop()
        if first < last:
            self._open.append((first + 1, last))
        self.open_count -= 1
        return first

    def take_many(self, count: int) -> Ranges:
        """Remove and return the positions of the first `count` ready tasks. At least that many must be ready."""
        taken = []
        self.open_count -= count
        while count:
            first, last = self._open.pop()
            if first + count <= last:
                self._open.append((first + count, last))
                last = first + count - 1
            taken.append((first, last))
            count -= last - first + 1
        return tuple(taken)

    def add(self, positions: Ranges, holds: Ranges) -> None:
        """Put unattempted tasks back. They are ready to start unless they are on hold, as listed in `holds`."""
        self._split_by_holds(union_ranges(self._open_ranges, self.held, positions), holds)

    def unlock(self, positions: Ranges, holds: Ranges) -> None:
        """Mark tasks as no longer waiting for a dependency. They become ready unless `holds` has them on hold."""
        unlocked = intersect_ranges(self.locked, positions)
        self.locked = subtract_ranges(self.locked, unlocked)
        self.released = union_ranges(self.released, unlocked)
        self.add(unlocked, holds)

    def apply_holds(self, holds: Ranges) -> None:
        """Put the tasks at the positions `holds` on hold, and release the rest.

        Tasks that wait for a dependency are not affected.
        """
        self.released = union_ranges(self.released, subtract_ranges(self.held, holds))
        self._split_by_holds(union_ranges(self._open_ranges, self.held), holds)

    def remove(self, positions: Ranges) -> None:
        """Stop tracking the tasks at these array positions as awaiting a first attempt.

        Call this for tasks that were cancelled or have already been attempted.
        """
        self.locked = subtract_ranges(self.locked, positions)
        self.held = subtract_ranges(self.held, positions)
        self._set_open(subtract_ranges(self._open_ranges, positions))

    def _split_by_holds(self, waiting: Ranges, holds: Ranges) -> None:
        self.held = intersect_ranges(waiting, holds)
        self._set_open(subtract_ranges(waiting, holds))

    def _set_open(self, ranges: Ranges) -> None:
        self._open = list(reversed(ranges))
        self.open_count = size(ranges)


class UntriedRows(UntriedTasks):
    """The unattempted rows of a sweep with several sizes, each of which is handed out in order.

    `numbers` has the number of each position's size. Alternating sizes would split ranges into single positions, so
    the open rows are bytes: the number of the size, or `_NOT_OPEN`.
    """

    __slots__ = ("_fronts", "_numbers", "_rows", "counts")

    def __init__(self, numbers: bytes, *, locked: bool) -> None:
        super().__init__(len(numbers), locked=locked)
        self._numbers = numbers
        self._set_open(super()._open_ranges)

    def open_sizes(self) -> list[int]:
        """Return the sizes that have open rows, in the order of the first such row."""
        return sorted(+self.counts, key=self._fronts.__getitem__)

    def take_of_size(self, number: int, count: int) -> Ranges:
        """Like `take_many`, for the rows of one size."""
        taken = []
        for _ in range(count):
            position = self._fronts[number]
            self._rows[position] = _NOT_OPEN
            self._fronts[number] = self._rows.find(number, position)
            taken.append(position)
        self.counts[number] -= count
        self.open_count -= count
        return tuple(index_ranges(taken))

    @override
    def add(self, positions: Ranges, holds: Ranges) -> None:
        self.held = union_ranges(self.held, intersect_ranges(positions, holds))
        for position in RangeSequence(subtract_ranges(positions, holds)):
            number = self._rows[position] = self._numbers[position]
            self._fronts[number] = min(self._fronts[number], position) if self.counts[number] else position
            self.counts[number] += 1
            self.open_count += 1

    @property
    @override
    def _open_ranges(self) -> Ranges:
        return tuple((run.start(), run.end() - 1) for run in _OPEN_RUN.finditer(self._rows))

    @override
    def _set_open(self, ranges: Ranges) -> None:
        self._rows = bytearray([_NOT_OPEN]) * len(self._numbers)
        for first, last in ranges:
            self._rows[first : last + 1] = self._numbers[first : last + 1]
        self.counts = Counter(self._rows)
        del self.counts[_NOT_OPEN]
        self._fronts = {number: self._rows.find(number) for number in self.counts}
        self.open_count = size(ranges)
