"""An index of nodes for best fit on CPU and memory: finds the first node that fits in a few steps.

The nodes of a level are near-equals. They lie in one sorted list, by row, then on a ring: a row is what a node has free
of one resource, in steps, and the number on the ring is a node's for good. Level and row leave what is free of all
else, so that all who can take a request lie in one stretch of each level, from its own amount's row to where the level
has nothing left for the rest. A search opens that stretch level by level, from the least that the request adds up to,
and takes what fits nearest to its seed's place on the ring (as in consistent hashing, Karger et al. 1997).

Where many nodes lie on a level, each row of them is searched from the seed's place on, and a row remembers the amounts
that nobody there had. Owns the order; knows neither nodes nor policies. For few levels (STEPS_MAX); bucket_index.py is
for any number.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator
from heapq import merge
from typing import Protocol

from scheduler.placement.bucket_index import FRACTION_BITS, NO_RANK, RING_BITS, SLOT_BITS, SLOT_MASK, Scan

STEPS_MAX = 1024
LINEAR_SCAN_MAX = 100
MISSING_CACHE_MAX = 1000
SEARCHED_MAX = 1000
RECENT_MAX, RECENT_SCAN_MAX = 1000, 60
ROW_BITS = 12
POSITION_BITS = RING_BITS + SLOT_BITS
POSITION_MASK = (1 << POSITION_BITS) - 1
NEXT_LEVEL = 1 << (POSITION_BITS + ROW_BITS)
NEXT_END = NEXT_LEVEL + (1 << POSITION_BITS)

Need = tuple[int, int]
"""CPU and memory, where nothing else is asked for."""


class BySlot(Protocol):
    def __getitem__(self, slot: int, /) -> int: ...


class GridIndex:
    """Slots by amount and level. `growth`: how much a level grows with a unit of the amount, in fractions of
    2**FRACTION_BITS; `bonus`: the most that a level may be lowered; `cpus`, `memories`: what each slot has free.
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
        self._missing: dict[int, tuple[int, int]] = {}
        """By row of a level: amounts of CPU and memory that no slot there has."""
        self._recent: list[int] = []
        """The slots filed last, and how many were filed before them."""
        self._recent_offset = 0
        self._searched: dict[Need, tuple[int, int]] = {}
        """By what was needed, the level below which nothing had it, and how many slots had been filed by then."""
        self.entries: dict[int, int] = {}
        self.lowered: dict[int, int] = {}
        """By how many levels each slot is better than it lies; all of them, or none."""

    def put(self, slots: Iterable[int], amounts: BySlot, totals: BySlot, rings: BySlot) -> None:
        """File slots anew, each by its amount, its level in fractions, and its place on the ring."""
        entries, levels, growth, bonus, lowered = self.entries, self._levels, self._growth, self._bonus, self.lowered
        self._recent += slots
        if len(self._recent) > RECENT_MAX:
            self._recent_offset += len(self._recent) - RECENT_SCAN_MAX
            del self._recent[:-RECENT_SCAN_MAX]
        for slot in slots:
            # Written out: every decision comes by here, once for each index that has the node.
            amount, level = amounts[slot], (totals[slot] >> FRACTION_BITS) + bonus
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
        """Return the slot that fits with the lowest level, and of these the nearest to the seed on the ring; -1 when
        none fits. `rest`: the level of the memory, in fractions; `bonus`: as levels are lowered here.
        """
        cpus, memories, levels, origin = self._cpus, self._memories, self._levels, seed << SLOT_BITS
        amount_level, lowered = cpu * self._growth, self._bonus - bonus
        level, now, need = (
            (amount_level + rest >> FRACTION_BITS) + lowered,
            self._recent_offset + len(self._recent),
            (cpu, memory),
        )
        known, seen = self._searched.get(need, (0, -RECENT_MAX))
        if known > level and now - seen <= RECENT_SCAN_MAX:
            # Searched a moment ago: below that level, only slots filed since then can fit.
            level, slot = known, self._best_of_recent(seen, known, origin, need)
            if slot >= 0:
                self._searched[need] = self.entries[slot] // NEXT_LEVEL, now
                return slot
        begin, end = _span(level, amount_level, rest, lowered)
        filled, nearest, best = self._filled >> level, NO_RANK, -1
        while filled:
            # Written out, not over _opened(): this is where most of a decision's time goes.
            if not filled & 1:
                empty = (filled & -filled).bit_length() - 1
                filled >>= empty
                level += empty
                begin += empty * NEXT_LEVEL
                end += empty * NEXT_END
            entries = levels[level]
            at = bisect_left(entries, begin)
            until = bisect_left(entries, end, at)
            if until - at > LINEAR_SCAN_MAX:
                best = self._best_in_crowded_span(entries, at, until, origin, need)
            else:
                for entry in entries[at:until]:
                    if cpus[entry & SLOT_MASK] >= cpu and memories[entry & SLOT_MASK] >= memory:
                        distance = (entry - origin) & POSITION_MASK
                        if distance < nearest:
                            nearest, best = distance, entry & SLOT_MASK
            if best >= 0:
                break
            filled >>= 1
            level += 1
            begin += NEXT_LEVEL
            end += NEXT_END
        if len(self._searched) > SEARCHED_MAX:
            self._searched.clear()
        self._searched[need] = level, now
        return best

    def _best_of_recent(self, seen: int, known: int, origin: int, need: Need) -> int:
        """Return the best slot below a level that fits, of those filed since then; or -1."""
        cpus, memories, (cpu, memory) = self._cpus, self._memories, need
        best = known << POSITION_BITS
        recent = self._recent[seen - self._recent_offset :]
        for slot in [slot for slot in recent if cpus[slot] >= cpu and memories[slot] >= memory]:
            if (entry := self.entries.get(slot)) is not None:
                best = min(best, (entry // NEXT_LEVEL) << POSITION_BITS | (entry - origin) & POSITION_MASK)
        return best & SLOT_MASK if best < known << POSITION_BITS else -1

    def _best_in_crowded_span(self, entries: list[int], at: int, until: int, origin: int, need: Need) -> int:
        """Return the nearest slot on a stretch that fits, or -1. In each row, the first that fits is the nearest."""
        nearest = NO_RANK
        for begin, middle, end in self._rows(entries, at, until, origin, need):
            entry = self._first_fitting(entries, (range(middle, end), range(begin, middle)), need)
            if entry >= 0:
                nearest = min(nearest, (entry - origin) & POSITION_MASK)
        return nearest & SLOT_MASK if nearest != NO_RANK else -1

    def _first_fitting(self, entries: list[int], parts: tuple[range, range], need: Need) -> int:
        """Return the first place of a row that fits. If none does, return -1 and remember the request for that row."""
        cpus, memories, (cpu, memory) = self._cpus, self._memories, need
        some_cpu = some_memory = False
        for part in parts:
            for at in part:
                slot = entries[at] & SLOT_MASK
                if cpus[slot] >= cpu:
                    if memories[slot] >= memory:
                        return entries[at]
                    some_cpu = True
                elif memories[slot] >= memory:
                    some_memory = True
        if not (some_cpu and some_memory):
            row = entries[(parts[0] or parts[1])[0]] >> POSITION_BITS
            if len(self._missing) > MISSING_CACHE_MAX:
                self._missing.clear()
            most_cpu, most_memory = self._missing.get(row, (NO_RANK, NO_RANK))
            self._missing[row] = (
                most_cpu if some_cpu else min(most_cpu, cpu),
                most_memory if some_memory else min(most_memory, memory),
            )
        return -1

    def _update_missing(self, row: int, slot: int) -> None:
        """A slot comes to a row, or has another amount there: what it has is lacking no more."""
        missing = self._missing.get(row)
        if missing is not None:
            self._missing[row] = max(missing[0], self._cpus[slot] + 1), max(missing[1], self._memories[slot] + 1)

    def first(self, amount: int, rest: int, bonus: int, seed: int, scan: Scan, need: Need | None) -> int:
        """Return what `first_plain` does for any request: the amount that this index is by, the level of all else in
        fractions, and the search for what suits.
        """
        origin = seed << SLOT_BITS
        for entries, at, until in self._candidate_spans(amount, rest, bonus):
            nearest = NO_RANK
            for row in self._rows(entries, at, until, origin, need):
                nearest = min(nearest, next(_ring_distances(entries, row, origin, scan), NO_RANK))
            if nearest != NO_RANK:
                return nearest & SLOT_MASK
        return -1

    def all(
        self, amount: int, rest: int, bonus: int, seed: int, scan: Scan, need: Need | None, every: bool
    ) -> Iterator[int]:
        """Yield all slots that suit in the order in which `first` would find them, were each found dropped; nothing may
        be filed meanwhile. `every`: each slot that fits suits.
        """
        cpus, memories, origin = self._cpus, self._memories, seed << SLOT_BITS
        cpu, memory = need or (0, 0)
        for entries, at, until in self._candidate_spans(amount, rest, bonus):
            distances: Iterable[int]
            if need is not None and every and until - at <= LINEAR_SCAN_MAX:
                distances = sorted(
                    [
                        (entry - origin) & POSITION_MASK
                        for entry in entries[at:until]
                        if cpus[entry & SLOT_MASK] >= cpu and memories[entry & SLOT_MASK] >= memory
                    ]
                )
            else:
                rows = self._rows(entries, at, until, origin, need)
                distances = merge(*[_ring_distances(entries, row, origin, scan) for row in rows])
            for distance in distances:
                yield distance & SLOT_MASK

    def _candidate_spans(self, amount: int, rest: int, bonus: int) -> Iterator[tuple[list[int], int, int]]:
        """Yield the levels that may have enough, the least first, each with the stretch where it is."""
        amount_level, lowered = amount * self._growth, self._bonus - bonus
        level = (amount_level + rest >> FRACTION_BITS) + lowered
        filled = self._filled >> level << level
        while filled:
            level = (filled & -filled).bit_length() - 1
            filled ^= 1 << level
            entries, (begin, end) = self._levels[level], _span(level, amount_level, rest, lowered)
            at = bisect_left(entries, begin)
            until = bisect_left(entries, end, at)
            if at < until:
                yield entries, at, until

    def _rows(
        self, entries: list[int], at: int, until: int, origin: int, need: Need | None
    ) -> Iterator[tuple[int, int, int]]:
        """Yield each row of a stretch where a slot may fit: its begin, the seed's place there, its end."""
        while at < until:
            row, begin = entries[at] >> POSITION_BITS, at
            at = bisect_left(entries, (row + 1) << POSITION_BITS, at, until)
            missing = self._missing.get(row) if need is not None else None
            if missing is None or need is None or (need[0] < missing[0] and need[1] < missing[1]):
                yield begin, bisect_left(entries, row << POSITION_BITS | origin, begin, at), at


def _ring_distances(entries: list[int], row: tuple[int, int, int], origin: int, scan: Scan) -> Iterator[int]:
    """Yield the ways from the seed's place to all that suit on a row, once around the ring."""
    begin, middle, end = row
    for first, until in ((middle, end), (begin, middle)):
        at = scan(entries, first, entries[until - 1]) if first < until else -1
        while at >= 0:
            yield (entries[at] - origin) & POSITION_MASK
            at = scan(entries, at + 1, entries[until - 1])


def _span(level: int, amount_level: int, rest: int, lowered: int) -> tuple[int, int]:
    """Return the begin and end of the stretch of a level where slots may fit, both in fractions."""
    limit = (level + 1 - lowered << FRACTION_BITS) - rest
    return (level << ROW_BITS | amount_level >> FRACTION_BITS) << POSITION_BITS, (
        level << ROW_BITS | (limit >> FRACTION_BITS) + 1
    ) << POSITION_BITS
