"""An index of nodes in a policy's order of preference, which finds the best node that fits without a full scan.

Nodes are bucketed by their free amount of one resource, with eight buckets per power of two (like the free lists of
TLSF, Masmano et al., ECRTS 2004). Each bucket is sorted by *level*, a quantized score in which lower is better. A
search skips the buckets that are too small for the request. If levels grow with free capacity, it also skips the
buckets that cannot beat the best node so far. Within a bucket, the free amounts of the indexed resource are nearly
equal, so the levels roughly follow the other resource. The first node that fits is therefore a few steps from the
result of a binary search.

Nodes with the same level are tied. Each node has a fixed position on a *ring*. A search starts at its seed's position
on the ring and takes the first node that fits (as in consistent hashing, Karger et al. 1997). This breaks ties
pseudo-randomly in O(log n).

The index identifies a node only by its *slot* number. An entry is one integer that packs (level, ring position, slot).
"""

from bisect import bisect_left, insort
from collections.abc import Callable, Iterator, Sequence

STEP_BITS = 3
SLOT_BITS = 20
RING_BITS = 32
FRACTION_BITS = 48
SLOTS_MAX = 1 << SLOT_BITS
LEVEL_SHIFT = SLOT_BITS + RING_BITS
SLOT_MASK = SLOTS_MAX - 1
RING_MASK = (1 << RING_BITS) - 1
LOW_MASK = (1 << LEVEL_SHIFT) - 1
NO_RANK = 1 << 256

Scan = Callable[[Sequence[int], int, int], int]
"""A function (entries, start index, last entry) that returns the index of the first entry whose slot fits, or -1."""


def bucket_of(amount: int) -> int:
    """Return the number of the index bucket for a free amount. A larger amount never gets a lower bucket."""
    if amount <= 0:
        return 0
    # Like a floating-point number, the bucket combines the amount's exponent with its leading bits.
    shift = amount.bit_length() - STEP_BITS - 1
    return (shift << STEP_BITS) + (amount >> shift) if shift > 0 else amount


def bucket_min(bucket: int) -> int:
    """Return the smallest amount in a bucket. This reverses `bucket_of`."""
    shift = (bucket >> STEP_BITS) - 1
    return (bucket - (shift << STEP_BITS)) << shift if shift > 0 else bucket


BUCKETS = bucket_of(1 << 62) + 1
BUCKET_MINIMUMS = tuple(bucket_min(bucket) for bucket in range(BUCKETS))


def rank_of(level: int, ring: int, slot: int, seed: int) -> int:
    """Return a node's sort key as one integer, where the smallest is best.

    Nodes are ordered by `level` (quantized score), then by the distance from `seed` to their position `ring` on the
    tie-breaking ring, then by `slot` (the node's number in the index).
    """
    return (level << LEVEL_SHIFT) | (((ring - seed) & RING_MASK) << SLOT_BITS) | slot


class BucketIndex:
    """An index of slots by free amount and level.

    `growth` is the minimum increase of the level per unit of the amount, as a fixed-point number with `FRACTION_BITS`.
    It is None if levels do not grow with free capacity.
    """

    __slots__ = ("_buckets", "_filled", "_floors", "entries")

    def __init__(self, growth: int | None) -> None:
        self._buckets: list[list[int]] = [[] for _ in range(BUCKETS)]
        self._filled = 0
        """A bit mask of the buckets that are not empty."""
        self._floors = None if growth is None else [minimum * growth for minimum in BUCKET_MINIMUMS]
        self.entries: dict[int, tuple[int, int]] = {}
        """The (bucket, entry) of each slot."""

    def put(self, slot: int, amount: int, level: int, ring: int) -> None:
        """Insert or update the node with the number `slot`.

        `amount` is its free amount of the indexed resource, `level` is its quantized score, and `ring` is its position
        for breaking ties.
        """
        bucket = bucket_of(amount)
        entry = (level << LEVEL_SHIFT) | (ring << SLOT_BITS) | slot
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
        """Return the slot number of the best node that fits a request, or -1 if none does.

        `amount` is the request in the indexed resource, and `rest` is the fixed-point score of its other resources.
        `bonus` is the most by which a node's score was lowered for having the image. `seed` breaks ties, and `scan`
        finds the nodes that fit.
        """
        best = NO_RANK
        lowest = bucket_of(amount)
        filled = self._filled >> lowest
        floors = self._floors
        buckets = self._buckets
        floor = -NO_RANK
        while filled:
            # `_candidate_buckets` is inlined here, because this loop dominates the time of a placement.
            lowest_set_bit = filled & -filled
            filled ^= lowest_set_bit
            bucket = lowest + lowest_set_bit.bit_length() - 1
            if floors is not None:
                floor = (((floors[bucket] + rest) >> FRACTION_BITS) - bonus) << LEVEL_SHIFT
                if floor > best:
                    break
            entries = buckets[bucket]
            if entries[-1] >= floor and entries[0] >> LEVEL_SHIFT <= best >> LEVEL_SHIFT:
                best = min(best, _best_in_bucket(entries, floor, seed, scan, best))
        return best & SLOT_MASK if best != NO_RANK else -1

    def best_per_bucket(self, amount: int, rest: int, bonus: int, seed: int, scan: Scan, count: int) -> list[int]:
        """Return the slot number of the best fitting node in each of the first `count` buckets that have one.

        The other parameters are those of `first`.
        """
        slots: list[int] = []
        for bucket, floor in self._candidate_buckets(amount, rest, bonus):
            best = _best_in_bucket(bucket, floor, seed, scan, NO_RANK)
            if best != NO_RANK:
                slots.append(best & SLOT_MASK)
                if len(slots) == count:
                    break
        return slots

    def _candidate_buckets(self, amount: int, rest: int, bonus: int) -> Iterator[tuple[Sequence[int], int]]:
        """Yield the buckets whose nodes may have `amount` free, smallest first.

        Each bucket comes with a lower bound on the sort key of a node that fits.
        """
        lowest = bucket_of(amount)
        filled = self._filled >> lowest
        floors = self._floors
        while filled:
            lowest_set_bit = filled & -filled
            filled ^= lowest_set_bit
            bucket = lowest + lowest_set_bit.bit_length() - 1
            if floors is None:
                floor = -NO_RANK
            else:
                floor = (((floors[bucket] + rest) >> FRACTION_BITS) - bonus) << LEVEL_SHIFT
            yield self._buckets[bucket], floor


def _best_in_bucket(entries: Sequence[int], floor: int, seed: int, scan: Scan, below: int) -> int:
    """Return the sort key of the best fitting node in a bucket, or NO_RANK if there is none.

    The search starts at the key `floor`, and ignores nodes that score worse than the key `below`.
    """
    index = scan(entries, bisect_left(entries, floor), below | LOW_MASK)
    return _break_tie(entries, index, seed, scan) if index >= 0 else NO_RANK


def _break_tie(entries: Sequence[int], index: int, seed: int, scan: Scan) -> int:
    """Choose among the fitting nodes with the same score as `entries[index]`, and return the winner's sort key.

    The winner is the first node at or after `seed` on a hash ring.
    """
    winner = entries[index]
    level = winner >> LEVEL_SHIFT
    if index + 1 < len(entries) and entries[index + 1] >> LEVEL_SHIFT == level:
        begin = bisect_left(entries, (level << LEVEL_SHIFT) | (seed << SLOT_BITS), index)
        nearest = scan(entries, begin, winner | LOW_MASK)
        if nearest >= 0:
            winner = entries[nearest]
    return rank_of(level, (winner >> SLOT_BITS) & RING_MASK, winner & SLOT_MASK, seed)
