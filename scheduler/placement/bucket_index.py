"""An index of nodes in the order a policy prefers, so that the first that fits is found without a look at all.

Nodes lie in buckets by what they have free of one resource, eight buckets to a power of two (as the free lists of
TLSF, Masmano et al., ECRTS 2004), sorted by level: the lower, the more a policy likes them. A bucket that is too small
for a request is never opened; nor is one that can hold nothing better than what was found, when levels grow with what
is free. In one bucket the free amounts of one resource are nearly alike, so that levels are nearly in the order of the
other one, and the first node that fits is a few steps from where a binary search lands.

Equal levels are near-equals. They lie on a ring by a number each node has for good; a search begins at its seed's place
on the ring and takes the first that fits (as in consistent hashing, Karger et al. 1997): drawn, yet found in O(log n).

Owns the order; knows neither nodes nor resources. A place on a bucket is one integer, (level, ring, slot).
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Iterator, Sequence

STEP_BITS = 3
SLOT_BITS, RING_BITS = 20, 32
FRACTION_BITS = 48
SLOTS_MAX = 1 << SLOT_BITS
LEVEL_SHIFT = SLOT_BITS + RING_BITS
SLOT_MASK, RING_MASK, LOW_MASK = SLOTS_MAX - 1, (1 << RING_BITS) - 1, (1 << LEVEL_SHIFT) - 1
NO_RANK = 1 << 256

Scan = Callable[[Sequence[int], int, int], int]
"""Finds, from an index of these places on and up to a last place, the index of the first whose slot fits; or -1."""


def bucket_of(amount: int) -> int:
    """Return the bucket of a free amount; order is kept."""
    if amount <= 0:
        return 0
    shift = amount.bit_length() - STEP_BITS - 1
    return (shift << STEP_BITS) + (amount >> shift) if shift > 0 else amount


def bucket_min(bucket: int) -> int:
    shift = (bucket >> STEP_BITS) - 1
    return (bucket - (shift << STEP_BITS)) << shift if shift > 0 else bucket


BUCKETS = bucket_of(1 << 62) + 1
BUCKET_MINIMUMS = tuple(bucket_min(bucket) for bucket in range(BUCKETS))


def rank_of(level: int, ring: int, slot: int, seed: int) -> int:
    """Return how good a place is for a seed, the least best: by level, then by the way on the ring, then by slot."""
    return (level << LEVEL_SHIFT) | (((ring - seed) & RING_MASK) << SLOT_BITS) | slot


class BucketIndex:
    """Slots by amount and level. `growth`: how much a level grows at least with a unit of the amount, in fractions of
    2**FRACTION_BITS; None where levels don't grow with what is free.
    """

    __slots__ = ("_buckets", "_filled", "_floors", "entries")

    def __init__(self, growth: int | None) -> None:
        self._buckets: list[list[int]] = [[] for _ in range(BUCKETS)]
        self._filled = 0
        self._floors = None if growth is None else [minimum * growth for minimum in BUCKET_MINIMUMS]
        self.entries: dict[int, tuple[int, int]] = {}

    def put(self, slot: int, amount: int, level: int, ring: int) -> None:
        """File a slot, or file it anew."""
        bucket, entry = bucket_of(amount), (level << LEVEL_SHIFT) | (ring << SLOT_BITS) | slot
        old = self.entries.get(slot)
        if old is not None:
            if old == (bucket, entry):
                return
            self._remove_entry(*old)
        self.entries[slot] = (bucket, entry)
        insort(self._buckets[bucket], entry)
        self._filled |= 1 << bucket

    def drop(self, slot: int) -> None:
        old = self.entries.pop(slot, None)
        if old is not None:
            self._remove_entry(*old)

    def _remove_entry(self, bucket: int, entry: int) -> None:
        entries = self._buckets[bucket]
        del entries[bisect_left(entries, entry)]
        if not entries:
            self._filled &= ~(1 << bucket)

    def first(self, amount: int, rest: int, bonus: int, seed: int, scan: Scan) -> int:
        """Return the slot that a policy likes best of those that fit, -1 when none does.

        `rest`: the level, in the same fractions, of what else is asked for; `bonus`: the most that a level was lowered.
        """
        best = NO_RANK
        lowest = bucket_of(amount)
        filled, floors, buckets = self._filled >> lowest, self._floors, self._buckets
        floor = -NO_RANK
        while filled:
            # Written out, not over _opened(): this is where most of a decision's time goes.
            bit = filled & -filled
            filled ^= bit
            bucket = lowest + bit.bit_length() - 1
            if floors is not None:
                floor = (((floors[bucket] + rest) >> FRACTION_BITS) - bonus) << LEVEL_SHIFT
                if floor > best:
                    break
            entries = buckets[bucket]
            if entries[-1] >= floor and entries[0] >> LEVEL_SHIFT <= best >> LEVEL_SHIFT:
                best = min(best, _best_in_bucket(entries, floor, seed, scan, best))
        return best & SLOT_MASK if best != NO_RANK else -1

    def best_per_bucket(self, amount: int, rest: int, bonus: int, seed: int, scan: Scan, count: int) -> list[int]:
        """Return the best that fits of each of the first `count` buckets that have one."""
        slots: list[int] = []
        for bucket, floor in self._candidate_buckets(amount, rest, bonus):
            best = _best_in_bucket(bucket, floor, seed, scan, NO_RANK)
            if best != NO_RANK:
                slots.append(best & SLOT_MASK)
                if len(slots) == count:
                    break
        return slots

    def _candidate_buckets(self, amount: int, rest: int, bonus: int) -> Iterator[tuple[Sequence[int], int]]:
        """Yield the buckets that may have enough, smallest first, and a rank that nothing fitting there is below."""
        lowest = bucket_of(amount)
        filled, floors = self._filled >> lowest, self._floors
        while filled:
            bit = filled & -filled
            filled ^= bit
            bucket = lowest + bit.bit_length() - 1
            floor = -NO_RANK if floors is None else (((floors[bucket] + rest) >> FRACTION_BITS) - bonus) << LEVEL_SHIFT
            yield self._buckets[bucket], floor


def _best_in_bucket(entries: Sequence[int], floor: int, seed: int, scan: Scan, below: int) -> int:
    """Return the least rank on one bucket of what fits, if it is below (in level at least); else NOTHING."""
    index = scan(entries, bisect_left(entries, floor), below | LOW_MASK)
    return _break_tie(entries, index, seed, scan) if index >= 0 else NO_RANK


def _break_tie(entries: Sequence[int], index: int, seed: int, scan: Scan) -> int:
    """Return the least rank of what fits on the level of the first that does, at `place`."""
    first = entries[index]
    level = first >> LEVEL_SHIFT
    if index + 1 < len(entries) and entries[index + 1] >> LEVEL_SHIFT == level:
        begin = bisect_left(entries, (level << LEVEL_SHIFT) | (seed << SLOT_BITS), index)
        nearest = scan(entries, begin, first | LOW_MASK)
        if nearest >= 0:
            first = entries[nearest]
    return rank_of(level, (first >> SLOT_BITS) & RING_MASK, first & SLOT_MASK, seed)
