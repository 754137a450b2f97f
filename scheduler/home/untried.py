"""Track the tasks of a job that were never attempted, as ranges of positions.

Each task is open (it can be attempted), held, or locked (it waits for the corresponding task of another job). Open
tasks are handed out in order.
"""

from scheduler.model.ranges import Ranges, intersect_ranges, size, subtract_ranges, union_ranges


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
        return union_ranges(self._open, self.held, self.locked)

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
        self._split_by_holds(union_ranges(self._open, self.held, positions), holds)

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
        self._split_by_holds(union_ranges(self._open, self.held), holds)

    def remove(self, positions: Ranges) -> None:
        """Stop tracking the tasks at these array positions as awaiting a first attempt.

        Call this for tasks that were cancelled or have already been attempted.
        """
        self.locked = subtract_ranges(self.locked, positions)
        self.held = subtract_ranges(self.held, positions)
        self._set_open(subtract_ranges(tuple(reversed(self._open)), positions))

    def _split_by_holds(self, waiting: Ranges, holds: Ranges) -> None:
        self.held = intersect_ranges(waiting, holds)
        self._set_open(subtract_ranges(waiting, holds))

    def _set_open(self, ranges: Ranges) -> None:
        self._open = list(reversed(ranges))
        self.open_count = size(ranges)
