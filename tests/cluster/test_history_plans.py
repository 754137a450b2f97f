"""The job archive deletes its oldest segments first, and merges only those that can expire together."""

from cluster.history import MERGED_SEGMENTS, SMALL_BYTES_MAX, Retention, Segment, plan_expiry, plan_merge

AMPLE = Retention(keep_s=1e9, bytes_max=1 << 40)


def segments(count, size_bytes=100):
    return [Segment(str(at), size_bytes, "n1", at, 1, at, at, at, at, at, at) for at in range(count)]


def test_oldest_segments_expire_by_age_or_size():
    stored = segments(10)
    assert plan_expiry(stored, Retention(keep_s=10, bytes_max=1000), 10) == []
    assert plan_expiry(stored, Retention(keep_s=8, bytes_max=1000), 10) == stored[:2]
    assert plan_expiry(stored, Retention(keep_s=10, bytes_max=799), 10) == stored[:3]


def test_only_a_full_run_of_small_segments_is_merged():
    assert plan_merge(segments(MERGED_SEGMENTS + 1)[::-1], AMPLE) == segments(MERGED_SEGMENTS)
    assert plan_merge(segments(MERGED_SEGMENTS - 1), AMPLE) == []
    assert plan_merge(segments(MERGED_SEGMENTS, SMALL_BYTES_MAX), AMPLE) == []


def test_merged_segment_is_a_small_part_of_the_retention():
    assert plan_merge(segments(MERGED_SEGMENTS), Retention(keep_s=100, bytes_max=AMPLE.bytes_max)) == []
    assert plan_merge(segments(MERGED_SEGMENTS), Retention(keep_s=AMPLE.keep_s, bytes_max=10_000)) == []
