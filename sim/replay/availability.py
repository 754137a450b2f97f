"""Data structures that track future resource availability for backfilling.

`Releases` records when running jobs are expected to release resources. The free amount only increases over time, so it
can quickly find the earliest time at which an amount is free (the shadow time of EASY backfilling). It stores sorted
entries in bounded blocks with a sum per block. An update moves at most one block's entries, and a query skips most
blocks.

`Profile` is the free amount as a step function of time, including reservations. It finds the earliest gap of a given
size and duration, as needed for conservative backfilling (Mu'alem and Feitelson, IEEE TPDS 2001).

Amounts are integers, and times are seconds on a single clock. Neither class depends on jobs, nodes or policies.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from math import inf

BLOCK_MAX = 128


class Releases:
    """The amounts of a resource that are expected to be released at future times.

    `next_s` is the time of the earliest release, or infinity if there is none. Releases at the same time share one
    entry. With n distinct times, an update costs O(log n + BLOCK_MAX) word moves and a query costs O(n / BLOCK_MAX +
    BLOCK_MAX) additions.
    """

    __slots__ = ("_amounts", "_lasts", "_sums", "_times", "next_s")

    def __init__(self) -> None:
        self._times: list[list[float]] = []
        self._amounts: list[list[int]] = []
        self._lasts: list[float] = []
        self._sums: list[int] = []
        self.next_s: float = inf

    def add(self, time_s: float, amount: int) -> None:
        """Record that `amount` will be released at `time_s`."""
        lasts = self._lasts
        if not lasts:
            self._times = [[time_s]]
            self._amounts = [[amount]]
            self._lasts = [time_s]
            self._sums = [amount]
            self.next_s = time_s
            return
        block = bisect_left(lasts, time_s)
        if block == len(lasts):
            block -= 1
            lasts[block] = time_s
        times = self._times[block]
        index = bisect_left(times, time_s)
        self._sums[block] += amount
        if index < len(times) and times[index] == time_s:
            self._amounts[block][index] += amount
            return
        times.insert(index, time_s)
        self._amounts[block].insert(index, amount)
        if time_s < self.next_s:
            self.next_s = time_s
        if len(times) > BLOCK_MAX:
            self._split(block)

    def remove(self, time_s: float, amount: int) -> None:
        """Remove a previously added release. Raises KeyError if there is no release at `time_s`."""
        block = bisect_left(self._lasts, time_s)
        times = self._times[block] if block < len(self._times) else []
        index = bisect_left(times, time_s)
        if index == len(times) or times[index] != time_s:
            raise KeyError(time_s)
        amounts = self._amounts[block]
        self._sums[block] -= amount
        amounts[index] -= amount
        if amounts[index] == 0:
            del times[index], amounts[index]
            if times:
                self._lasts[block] = times[-1]
            else:
                self._drop(block)
            self.next_s = self._times[0][0] if self._times else inf

    def expire(self, now_s: float) -> int:
        """Remove all releases that are due at or before `now_s`, and return their total amount."""
        total = 0
        while self.next_s <= now_s:
            times = self._times[0]
            amounts = self._amounts[0]
            due = bisect_right(times, now_s)
            part = sum(amounts[:due])
            total += part
            self._sums[0] -= part
            del times[:due], amounts[:due]
            if not times:
                self._drop(0)
            self.next_s = self._times[0][0] if self._times else inf
        return total

    def earliest(self, amount: int) -> tuple[float, int]:
        """Return the earliest time by which at least `amount` is released, and the total released by then.

        If the releases never reach `amount`, return infinity and the sum of all releases.
        """
        total = 0
        block = 0
        for part in self._sums:
            if total + part >= amount:
                break
            total += part
            block += 1
        else:
            return inf, total
        for time_s, part in zip(self._times[block], self._amounts[block], strict=True):
            total += part
            if total >= amount:
                return time_s, total
        raise AssertionError("the cached total of a block of capacity releases does not match its entries")

    def items(self) -> Iterator[tuple[float, int]]:
        """Yield (time, amount) pairs in chronological order."""
        for times, amounts in zip(self._times, self._amounts, strict=True):
            yield from zip(times, amounts, strict=True)

    def _split(self, block: int) -> None:
        half = BLOCK_MAX // 2
        times = self._times[block]
        amounts = self._amounts[block]
        self._times[block : block + 1] = [times[:half], times[half:]]
        self._amounts[block : block + 1] = [amounts[:half], amounts[half:]]
        self._lasts[block : block + 1] = [times[half - 1], times[-1]]
        low = sum(amounts[:half])
        self._sums[block : block + 1] = [low, self._sums[block] - low]

    def _drop(self, block: int) -> None:
        del self._times[block], self._amounts[block], self._lasts[block], self._sums[block]


class Profile:
    """The free amount as a step function of time.

    `_free[i]` applies from `_times[i]` until `_times[i + 1]`, and the last step never ends. Two flat lists are used
    because, with a few thousand steps, shifting them in memory is faster than any tree in Python, and searches stop
    early.
    """

    __slots__ = ("_free", "_times")

    def __init__(self, now_s: float, free: int) -> None:
        self._times: list[float] = [now_s]
        self._free: list[int] = [free]

    def advance(self, now_s: float) -> None:
        """Discard the steps before `now_s`."""
        past = bisect_right(self._times, now_s) - 1
        if past > 0:
            del self._times[:past], self._free[:past]
        if now_s > self._times[0]:
            self._times[0] = now_s

    def take(self, start_s: float, end_s: float, amount: int) -> None:
        """Reserve `amount` from `start_s` to `end_s`, or release it if it is negative.

        Equal adjacent steps are merged.
        """
        if end_s <= start_s:
            return
        free = self._free
        times = self._times
        first = self._split_at(start_s)
        last = self._split_at(end_s)
        free[first:last] = [available - amount for available in free[first:last]]
        for edge in (last, first):
            if 0 < edge < len(free) and free[edge] == free[edge - 1]:
                del free[edge], times[edge]

    def earliest(self, amount: int, duration_s: float, before_s: float = inf) -> float:
        """Return the start of the earliest gap in which `amount` is free for `duration_s`.

        With `before_s`, only earlier starts are considered, and the job is assumed to fit from `before_s` onward. A job
        that holds a reservation at `before_s` can thus search for a better one without releasing it. If there is no
        such gap, return `before_s`, which defaults to infinity.
        """
        times = self._times
        free = self._free
        count = len(times)
        index = 0
        while index < count:
            while index < count and free[index] < amount:
                index += 1
            if index == count or times[index] >= before_s:
                return before_s
            start = times[index]
            end = min(start + duration_s, before_s)
            index += 1
            while index < count and times[index] < end and free[index] >= amount:
                index += 1
            if index == count or times[index] >= end:
                return start
        return before_s

    def at(self, time_s: float) -> int:
        """Return the free amount at `time_s`, which must not precede the last `advance`."""
        return self._free[bisect_right(self._times, time_s) - 1]

    def steps(self) -> Iterator[tuple[float, int]]:
        """Yield (start time, free amount) pairs in chronological order."""
        yield from zip(self._times, self._free, strict=True)

    def _split_at(self, time_s: float) -> int:
        """Return the index of the step that starts at `time_s`, splitting a step if necessary."""
        index = bisect_left(self._times, time_s)
        if index == len(self._times) or self._times[index] != time_s:
            self._times.insert(index, time_s)
            self._free.insert(index, self._free[index - 1])
        return index
