"""Limit one owner's share of a bounded resource.

An owner can take much of the resource while it is mostly free, but cannot take the last of it. This uses dynamic
thresholds (Choudhury and Hahne, IEEE/ACM Transactions on Networking 6, 1998): an owner that holds a fixed multiple of
the remaining amount gets no more. The number of owners does not need to be known.
"""

THRESHOLD_FACTOR = 4
"""The threshold as a multiple of the remaining amount. One owner can get 4/5, and each of two owners 4/9."""


def is_below_threshold(owned: int, taken: int, limit: int) -> bool:
    """Return whether one owner may take another unit of a shared resource of size `limit`.

    The owner has `owned` units, and all owners together have `taken`. An owner must stay below `THRESHOLD_FACTOR` times
    the free units.
    """
    return owned < THRESHOLD_FACTOR * (limit - taken)
