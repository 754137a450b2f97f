"""Limits how much of a shared, bounded resource one owner may take: much while it is empty, never the last of it.

Dynamic thresholds (Choudhury and Hahne, IEEE/ACM Transactions on Networking 6, 1998): an owner that has more than a
fixed multiple of what is left gets no more. The number of owners need not be known.
"""

from __future__ import annotations

THRESHOLD_FACTOR = 4
"""A single owner gets four fifths, each of two gets four ninths."""


def is_below_threshold(owned: int, taken: int, limit: int) -> bool:
    """Whether an owner that has `own` may take one more, where all have `taken` of `most`."""
    return owned < THRESHOLD_FACTOR * (limit - taken)
