"""An index of nodes for best fit on CPU and memory, which finds the best node in a few steps.

See bucket_index.py for the terms *level*, *ring* and *slot*. This index supports at most `STEPS_MAX` levels, whereas
that one supports any number.

The nodes of one level are tied. They are in one list, sorted by *row* and then by ring position. The row is the node's
quantized free amount of the indexed resource. Level and row together determine how much of the other resources is free.
The nodes that can fit a request therefore form one contiguous *span* of each level, from the request's row to the row
at which too little remains for the other resources.

A search visits these spans level by level, starting at the request's own level. It takes the fitting node that is
nearest to the seed on the ring (as in consistent hashing, Karger et al. 1997). In a crowded span, each row is searched
from the seed's position, and the row caches the amounts that none of its nodes has.
"""

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator
from heapq import merge
from typing import Protocol

from scheduler.placement.bucket_index import FRACTION_BITS, NO_RANK, RING_BITS, SLOT_BITS, SLOT_MASK, Scan

STEPS_MAX = 1024
LINEAR_SCAN_MAX = 100
MISSING_CACHE_MAX = 1000
SEARCHED_MAX = 1000
RECENT_MAX = 1000
RECENT_SCAN_MAX = 60
# An entry is one integer that packs the level, the row, the ring position and the slot, from the highest bits down.
ROW_BITS = 12
POSITION_BITS = RING_BITS + SLOT_BITS
POSITION_MASK = (1 << POSITION_BITS) - 1
NEXT_LEVEL = 1 << (POSITION_BITS + ROW_BITS)
NEXT_END = NEXT_LEVEL + (1 << POSITION_BITS)
"""The distance between the ends of the spans of adjacent levels, which is one level and one row."""

Need = tuple[int, int]
"""The CPU and memory of a request that needs nothing else."""


class BySlot(Protocol):
    def __getitem__(self, slot: int, /) -> int: ...


class GridIndex:
    """An index of slots by free amount and level.

    `growth` is the increase of the level per unit of the amount, as a fixed-point number with `FRACTION_BITS`. `bonus`
    is the maximum by which a level can be lowered. `cpus` and `memories` give each slot's free amounts.
    """

    __slots__ = (
        "_bonus",
        "_cpus",
        "_filled",
        "_growth",
        "_levels",
        "_memories",
        "_missing",
        "_recent",
        "_recent_offset",
        "_searched",
        "entries",
        "lowered",
    )  # fmt: skip

    def __init__(self, growth: int, bonus: int, cpus: BySlot, memories: BySlot) -> None:
        self._growth = growth
        self._bonus = bonus
        self._cpus = cpus
        self._memories = memories
        self._levels: list[list[int]] = []
        self._filled = 0
        """A bit mask of the levels that are not empty."""
        self._missing: dict[int, tuple[int, int]] = {}
        """For each row of a level, the amounts of CPU and memory that no slot in the row has."""
        self._recent: list[int] = []
        """The most recently updated slots. `_recent_offset` counts the updates before them."""
        self._recent_offset = 0
        self._searched: dict[Need, tuple[int, int]] = {}
        """For each recent request, the level below which nothing fit, and the number of updates at that time."""
        self.entries: dict[int, int] = {}
        self.lowered: dict[int, int] = {}
        """The bonus of each slot, in levels. Either all slots have an entry or none does."""

    def put(self, slots: Iterable[int], amounts: BySlot, totals: BySlot, rings: BySlot) -> None:
        """Insert or update the nodes with the numbers `slots`.

        The other arguments are indexed by slot. They give each node's free amount of the indexed resource, its
        fixed-point score, and its ring position for breaking ties.
        """
        entries = self.entries
        levels = self._levels
        growth = self._growth
        bonus = self._bonus
        lowered = self.lowered
        self._recent += slots
        if len(self._recent) > RECENT_MAX:
            self._recent_offset += len(self._recent) - RECENT_SCAN_MAX
            del self._recent[:-RECENT_SCAN_MAX]
        for slot in slots:
            # Inlined, because this runs for every placement, once for each index that contains the node.
            amount = amounts[slot]
            level = (totals[slot] >> FRACTION_BITS) + bonus
            if lowered:
                level -= lowered[slot]
            row = amount * growth >> FRACTION_BITS if amount > 0 else 0
            entry = (level << ROW_BITS | row) << POSITION_BITS | rings[slot] << SLOT_BITS | slot
            if self._missing:
                self._update_missing(entry >> POSITION_BITS, slot)
            old = entries.get(slot)
            if old == entry:
                continue
            entries[slot] = entry
            if level >= len(levels):
                levels += [[] for _ in range(level + 1 - len(levels))]
            if not levels[level]:
                self._filled |= 1 << level
            insort(levels[level], entry)
            if old is not None:
                self._remove_entry(old)

    def drop(self, slot: int) -> None:
        old = self.entries.pop(slot, None)
        if old is not None:
            self._remove_entry(old)

    def _remove_entry(self, entry: int) -> None:
        level = entry // NEXT_LEVEL
        entries = self._levels[level]
        del entries[bisect_left(entries, entry)]
        if not entries:
            self._filled ^= 1 << level

    def first_plain(self, cpu: int, memory: int, rest: int, bonus: int, seed: int) -> int:
        """Return the slot number of the best node for a request of only CPU and memory, or -1 if none fits.

        The lowest level (quantized score) wins, and `seed` breaks ties. `rest` is the fixed-point score of the
        requested memory. `bonus` is the most by which a node's level was lowered for having the image.
        """
        cpus = self._cpus
        memories = self._memories
        levels = self._levels
        origin = seed << SLOT_BITS
        amount_level = cpu * self._growth
        lowered = self._bonus - bonus
        level = (amount_level + rest >> FRACTION_BITS) + lowered
        update_count = self._recent_offset + len(self._recent)
        need = (cpu, memory)
        searched_level, seen = self._searched.get(need, (0, -RECENT_MAX))
        if searched_level > level and update_count - seen <= RECENT_SCAN_MAX:
            # The same request was searched recently. Below that level, only slots that were updated since can fit.
            level = searched_level
            slot = self._best_of_recent(seen, searched_level, origin, need)
            if slot >= 0:
                self._searched[need] = self.entries[slot] // NEXT_LEVEL, update_count
                return slot
        begin, end = _span(level, amount_level, rest, lowered)
        filled = self._filled >> level
        nearest = NO_RANK
        best = -1
        while filled:
            # `_candidate_spans` is inlined here, because this loop dominates the time of a placement.
            if not filled & 1:
                empty_levels = (filled & -filled).bit_length() - 1  # The position of the lowest set bit.
                filled >>= empty_levels
                level += empty_levels
                begin += empty_levels * NEXT_LEVEL
                end += empty_levels * NEXT_END
            entries = levels[level]
            start = bisect_left(entries, begin)
            until = bisect_left(entries, end, start)
            if until - start > LINEAR_SCAN_MAX:
                best = self._best_in_crowded_span(entries, start, until, origin, need)
            else:
                for entry in entries[start:until]:
                    if cpus[entry & SLOT_MASK] >= cpu and memories[entry & SLOT_MASK] >= memory:
                        distance = (entry - origin) & POSITION_MASK
                        if distance < nearest:
                            nearest = distance
                            best = entry & SLOT_MASK
            if best >= 0:
                break
            filled >>= 1
            level += 1
            begin += NEXT_LEVEL
            end += NEXT_END
        if len(self._searched) > SEARCHED_MAX:
            self._searched.clear()
        self._searched[need] = level, update_count
        return best

    def _best_of_recent(self, seen: int, searched_level: int, origin: int, need: Need) -> int:
        """Return the slot number of the best fitting node among those updated since an earlier search, or -1.

        `seen` is the update count at that search. Only nodes with a level below `searched_level` qualify.
        """
        cpus = self._cpus
        memories = self._memories
        (cpu, memory) = need
        best = searched_level << POSITION_BITS
        recent = self._recent[seen - self._recent_offset :]
        for slot in [slot for slot in recent if cpus[slot] >= cpu and memories[slot] >= memory]:
            entry = self.entries.get(slot)
            if entry is not None:
                best = min(best, (entry // NEXT_LEVEL) << POSITION_BITS | (entry - origin) & POSITION_MASK)
        return best & SLOT_MASK if best < searched_level << POSITION_BITS else -1

    def _best_in_crowded_span(self, entries: list[int], at: int, until: int, origin: int, need: Need) -> int:
        """Return the slot number of the node in `entries[at:until]` that fits `need` and wins the tie-break, or -1.

        Each node has a position on a hash ring, and the first one at or after `origin` wins. Each row (nodes with about
        the same free amount) is searched only up to its first fitting node, which is faster than a linear scan.
        """
        nearest = NO_RANK
        for begin, middle, end in self._rows(entries, at, until, origin, need):
            entry = self._first_fitting(entries, (range(middle, end), range(begin, middle)), need)
            if entry >= 0:
                nearest = min(nearest, (entry - origin) & POSITION_MASK)
        return nearest & SLOT_MASK if nearest != NO_RANK else -1

    def _first_fitting(self, entries: list[int], parts: tuple[range, range], need: Need) -> int:
        """Return the first entry at the positions `parts` whose node has the CPU and memory in `need`, or -1.

        The entries form one row of the grid. If all of them lack the same resource, that is cached so that later
        searches can skip the row.
        """
        cpus = self._cpus
        memories = self._memories
        (cpu, memory) = need
        some_cpu = some_memory = False
        for part in parts:
            for position in part:
                slot = entries[position] & SLOT_MASK
                if cpus[slot] >= cpu:
                    if memories[slot] >= memory:
                        return entries[position]
                    some_cpu = True
                elif memories[slot] >= memory:
                    some_memory = True
        if not (some_cpu and some_memory):
            nonempty_part = parts[0] or parts[1]
            row = entries[nonempty_part.start] >> POSITION_BITS
            if len(self._missing) > MISSING_CACHE_MAX:
                self._missing.clear()
            missing_cpu, missing_memory = self._missing.get(row, (NO_RANK, NO_RANK))
            if not some_cpu:
                missing_cpu = min(missing_cpu, cpu)
            if not some_memory:
                missing_memory = min(missing_memory, memory)
            self._missing[row] = (missing_cpu, missing_memory)
        return -1

    def _update_missing(self, row: int, slot: int) -> None:
        """Correct the cache that lets searches skip a row of the index, after the node `slot` in that row has changed.

        The cache stores an amount of CPU and an amount of memory that no node in the row has free.
        """
        missing = self._missing.get(row)
        if missing is not None:
            cpu, memory = missing
            self._missing[row] = max(cpu, self._cpus[slot] + 1), max(memory, self._memories[slot] + 1)

    def first(self, amount: int, rest: int, bonus: int, seed: int, scan: Scan, need: Need | None) -> int:
        """Return the slot number of the best node for any request, or -1 if none fits.

        `amount` is the request in the indexed resource, `rest` is the fixed-point score of its other resources, and
        `scan` finds the nodes that fit. See `first_plain` for `bonus` and `seed`.
        """
        origin = seed << SLOT_BITS
        for entries, start, until in self._candidate_spans(amount, rest, bonus):
            nearest = NO_RANK
            for row in self._rows(entries, start, until, origin, need):
                nearest = min(nearest, next(_ring_distances(entries, row, origin, scan), NO_RANK))
            if nearest != NO_RANK:
                return nearest & SLOT_MASK
        return -1

    def all(
        self, amount: int, rest: int, bonus: int, seed: int, scan: Scan, need: Need | None, every: bool
    ) -> Iterator[int]:
        """Yield the slot numbers of all nodes that fit a request, best first. See `first` for the parameters.

        The index must not change during the iteration. `every` is true if every slot with enough CPU and memory is
        eligible.
        """
        cpus = self._cpus
        memories = self._memories
        origin = seed << SLOT_BITS
        cpu, memory = need or (0, 0)
        # The search for runners-up directly follows a placement, which has found the first level with a fitting node.
        searched_level, seen = self._searched.get((cpu, memory), (0, 0))
        lowest = searched_level if seen == self._recent_offset + len(self._recent) else 0
        for entries, start, until in self._candidate_spans(amount, rest, bonus, lowest):
            distances: Iterable[int]
            if need is not None and every and until - start <= LINEAR_SCAN_MAX:
                distances = sorted(
                    [
                        (entry - origin) & POSITION_MASK
                        for entry in entries[start:until]
                        if cpus[entry & SLOT_MASK] >= cpu and memories[entry & SLOT_MASK] >= memory
                    ]
                )
            else:
                rows = self._rows(entries, start, until, origin, need)
                distances = merge(*[_ring_distances(entries, row, origin, scan) for row in rows])
            for distance in distances:
                yield distance & SLOT_MASK

    def _candidate_spans(
        self, amount: int, rest: int, bonus: int, lowest: int = 0
    ) -> Iterator[tuple[list[int], int, int]]:
        """Yield (entries, start, end) for each level (quantized score) that may have a fitting node, best level first.

        Only the nodes in `entries[start:end]` can fit the request. Levels below `lowest` are skipped.
        """
        amount_level = amount * self._growth
        lowered = self._bonus - bonus
        level = max(lowest, (amount_level + rest >> FRACTION_BITS) + lowered)
        filled = self._filled >> level << level
        while filled:
            level = (filled & -filled).bit_length() - 1
            filled ^= 1 << level
            entries = self._levels[level]
            (begin, end) = _span(level, amount_level, rest, lowered)
            start = bisect_left(entries, begin)
            until = bisect_left(entries, end, start)
            if start < until:
                yield entries, start, until

    def _rows(
        self, entries: list[int], cursor: int, until: int, origin: int, need: Need | None
    ) -> Iterator[tuple[int, int, int]]:
        """Split `entries[cursor:until]` into rows of nodes with a similar free amount, skipping rows that cannot fit.

        Yield (start, middle, end) for each row, where `middle` is the position of `origin` on the tie-breaking ring.
        """
        while cursor < until:
            row = entries[cursor] >> POSITION_BITS
            begin = cursor
            cursor = bisect_left(entries, (row + 1) << POSITION_BITS, cursor, until)
            missing = self._missing.get(row) if need is not None else None
            if missing is None or need is None or (need[0] < missing[0] and need[1] < missing[1]):
                yield begin, bisect_left(entries, row << POSITION_BITS | origin, begin, cursor), cursor


def _ring_distances(entries: list[int], row: tuple[int, int, int], origin: int, scan: Scan) -> Iterator[int]:
    """Yield the distance from `origin` to each fitting node of a row on the tie-breaking hash ring, nearest first.

    `row` gives three positions in `entries`: the row's start, the position of `origin`, and the row's end.
    """
    begin, middle, end = row
    for first, until in ((middle, end), (begin, middle)):
        position = scan(entries, first, entries[until - 1]) if first < until else -1
        while position >= 0:
            yield (entries[position] - origin) & POSITION_MASK
            position = scan(entries, position + 1, entries[until - 1])


def _span(level: int, amount_level: int, rest: int, lowered: int) -> tuple[int, int]:
    """Return the lower and upper sort keys between which the nodes with the best-fit score `level` may fit a request.

    `amount_level` and `rest` are the request's fixed-point scores in the indexed resource and in the other resources.
    `lowered` is the least by which a node's stored score exceeds the score of its free capacity.
    """
    limit = (level + 1 - lowered << FRACTION_BITS) - rest
    lower = (level << ROW_BITS | amount_level >> FRACTION_BITS) << POSITION_BITS
    upper = (level << ROW_BITS | (limit >> FRACTION_BITS) + 1) << POSITION_BITS
    return lower, upper
