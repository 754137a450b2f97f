"""Describe the segments of the job archive, and decide which to merge and which to delete. This module is pure."""

from collections.abc import Iterable

import msgspec

MERGED_SEGMENTS = 32
"""The number of small segments that are merged into one. They must fit into one transaction of the store."""
SMALL_BYTES_MAX = 2 << 20
MERGED_SHARE = 1 / 20
"""The largest part of the retained period or size that a merged segment may hold, because it expires as a whole."""


class Segment(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An immutable file of finished jobs, whose IDs all have the same node number."""

    digest: str
    size_bytes: int
    home: str
    written_unix_s: float
    """If a job is in several segments, the one that was written last counts."""
    jobs: int
    first_id: int
    last_id: int
    """The highest ID of a job or an array element."""
    first_submitted_unix_s: float
    last_submitted_unix_s: float
    first_ended_unix_s: float
    last_ended_unix_s: float


class Retention(msgspec.Struct, frozen=True):
    """The limits of one home node's archive."""

    keep_s: float
    bytes_max: int


def plan_expiry(segments: Iterable[Segment], retention: Retention, unix_s: float) -> list[Segment]:
    """Return the segments of one home node that exceed its retention, oldest first."""
    expired = []
    total_bytes = 0
    for segment in sorted(segments, key=lambda segment: -segment.last_ended_unix_s):
        total_bytes += segment.size_bytes
        if total_bytes > retention.bytes_max or segment.last_ended_unix_s < unix_s - retention.keep_s:
            expired.append(segment)
    return expired[::-1]


def plan_merge(segments: Iterable[Segment], retention: Retention) -> list[Segment]:
    """Return the next small segments to merge, in the order of writing, among those of one home and node number."""
    small_segments = [segment for segment in segments if segment.size_bytes < SMALL_BYTES_MAX]
    small_segments.sort(key=lambda segment: segment.written_unix_s)
    for start in range(len(small_segments) - MERGED_SEGMENTS + 1):
        run = small_segments[start : start + MERGED_SEGMENTS]
        ends = [segment.last_ended_unix_s for segment in run]
        span_s = max(ends) - min(run[0].first_ended_unix_s, *ends)
        if span_s > retention.keep_s * MERGED_SHARE:
            continue
        if sum(segment.size_bytes for segment in run) <= retention.bytes_max * MERGED_SHARE:
            return run
    return []
