"""Compact integer sets, stored as ascending ranges.

They hold the task indices of arrays, where a million consecutive numbers take one entry.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import accumulate, chain
from math import inf
from typing import overload

UNCACHED_RANGES_MAX = 100
Ranges = tuple[tuple[int, int], ...]
"""Inclusive (first, last) pairs in ascending order. No two ranges overlap or are adjacent."""


def union_ranges(*sets: Iterable[tuple[int, int]]) -> Ranges:
    """Return the union of the given ranges, which can be in any order."""
    merged: list[tuple[int, int]] = []
    for first, last in sorted(chain(*sets)):
        if merged and first <= merged[-1][1] + 1:
            previous_first, previous_last = merged[-1]
            merged[-1] = (previous_first, max(previous_last, last))
        else:
            merged.append((first, last))
    return tuple(merged)


def subtract_ranges(ranges: Ranges, others: Ranges) -> Ranges:
    """Return the numbers in `ranges` that are not in `others`."""
    remaining: list[tuple[int, int]] = []
    position = 0
    for start, last in ranges:
        first = start
        while position < len(others) and others[position][0] <= last:
            low, high = others[position]
            if low > first:
                remaining.append((first, low - 1))
            first = max(first, high + 1)
            if high > last:
                break  # It may also overlap the next range.
            position += 1
        if first <= last:
            remaining.append((first, last))
    return tuple(remaining)


def intersect_ranges(ranges: Ranges, others: Ranges) -> Ranges:
    return subtract_ranges(ranges, subtract_ranges(ranges, others))


def size(ranges: Ranges) -> int:
    return sum(last - first + 1 for first, last in ranges)


def ranges_contain(ranges: Ranges, number: int) -> bool:
    # Find the last range that starts at or before the number.
    position = bisect_right(ranges, (number, inf)) - 1
    return position >= 0 and number <= ranges[position][1]


def index_ranges(indices: Iterable[int]) -> Iterator[tuple[int, int]]:
    """Group ascending indices into (first, last) ranges of consecutive numbers."""
    first = last = -2  # No index is adjacent to -2, so even index 0 starts a new range.
    for index in indices:
        if index != last + 1:
            if first >= 0:
                yield first, last
            first = index
        last = index
    if first >= 0:
        yield first, last


def positions_in(numbers: Sequence[int], ranges: Iterable[tuple[int, int]]) -> Ranges:
    """Return the positions in the ascending sequence `numbers` whose values lie in `ranges`."""
    pairs = ((bisect_left(numbers, first), bisect_right(numbers, last) - 1) for first, last in ranges)
    return union_ranges((first, last) for first, last in pairs if first <= last)


class RangeSequence(Sequence[int]):
    """A sequence view of the numbers in `Ranges`. Its memory use is proportional to the number of ranges."""

    def __init__(self, ranges: Ranges) -> None:
        self._ranges = ranges
        self._ends = list(accumulate(last - first + 1 for first, last in ranges))
        """For each range, the position just after its last number."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, RangeSequence) and self._ranges == other._ranges

    def __hash__(self) -> int:
        return hash(self._ranges)

    def __len__(self) -> int:
        return self._ends[-1] if self._ends else 0

    @overload
    def __getitem__(self, position: int) -> int: ...
    @overload
    def __getitem__(self, position: slice) -> list[int]: ...
    def __getitem__(self, position: int | slice) -> int | list[int]:
        if isinstance(position, slice):
            return [self[index] for index in range(*position.indices(len(self)))]
        if position < 0:
            position = position + len(self)
        if not 0 <= position < len(self):
            raise IndexError(position)
        part = bisect_right(self._ends, position)
        _, last = self._ranges[part]
        return last + 1 - (self._ends[part] - position)

    def __contains__(self, number: object) -> bool:
        return isinstance(number, int) and ranges_contain(self._ranges, number)

    def __iter__(self) -> Iterator[int]:
        return chain.from_iterable(range(first, last + 1) for first, last in self._ranges)

    def index(self, number: int, start: int = 0, stop: int | None = None) -> int:
        """Return the position of a number. Raises ValueError if it is not present between `start` and `stop`."""
        if number in self:
            part = bisect_right(self._ranges, (number, inf)) - 1
            _, last = self._ranges[part]
            position = self._ends[part] - (last - number) - 1
            if start <= position < (len(self) if stop is None else stop):
                return position
        raise ValueError(f"{number} is not in these ranges.")


class _Identity:
    """A cache key for ranges that does not need to read them."""

    def __init__(self, ranges: Ranges) -> None:
        self.ranges = ranges

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Identity) and self.ranges is other.ranges

    def __hash__(self) -> int:
        return id(self.ranges)


def sequence_of(ranges: Ranges) -> RangeSequence:
    """Return a sequence view. Those of long lists are cached, because each task of an array needs the same one."""
    if len(ranges) > UNCACHED_RANGES_MAX:
        return _cached_sequence(_Identity(ranges))
    return RangeSequence(ranges)


@lru_cache(maxsize=8)
def _cached_sequence(key: _Identity) -> RangeSequence:
    return RangeSequence(key.ranges)
