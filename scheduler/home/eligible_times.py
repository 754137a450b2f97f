"""Track since when the unattempted tasks of an array have been eligible, if that is later than for their job.

A task's own hold or dependency and the array's throttle delay it. These times are not durable. After a restart, the
home can count a task as eligible later than it was.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from operator import itemgetter

from scheduler.model.ranges import Ranges


class EligibleTimes:
    def __init__(self) -> None:
        self._releases: list[tuple[int, int, float]] = []
        """Sorted, disjoint ranges of positions, as (first, last, time of their latest release)."""
        self._free_slots: deque[float] = deque()
        """The time since which each of the throttle's unused slots has been free, oldest first."""

    def release(self, positions: Ranges, unix_s: float) -> None:
        for first, last in positions:
            low, high = self._overlapping(first, last)
            former = self._releases[low:high]
            before = [(start, first - 1, since_s) for start, _, since_s in former if start < first]
            after = [(last + 1, end, since_s) for _, end, since_s in former if end > last]
            self._releases[low:high] = [*before, (first, last, unix_s), *after]

    def set_free_slots(self, count: int, unix_s: float) -> None:
        while len(self._free_slots) > max(0, count):
            self._free_slots.pop()
        self._free_slots.extend([unix_s] * (count - len(self._free_slots)))

    def take(self, position: int) -> float:
        """Take the oldest free slot for a task. Return since when the task has been eligible, or 0."""
        low, high = self._overlapping(position, position)
        times = [since_s for _, _, since_s in self._releases[low:high]]
        if self._free_slots:
            times.append(self._free_slots.popleft())
        return max(times, default=0.0)

    def _overlapping(self, first: int, last: int) -> tuple[int, int]:
        low = bisect_left(self._releases, first, key=itemgetter(1))
        return low, bisect_right(self._releases, last, key=itemgetter(0))
