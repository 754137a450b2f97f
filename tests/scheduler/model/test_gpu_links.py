"""Jobs get linked GPUs, and leave linked GPUs to others."""

import pytest

from scheduler.model.gpu_links import closest_gpus


def distance(one: int, other: int) -> int:
    """GPUs 2N and 2N+1 have an NVLink, and each four share a PCI switch."""
    return 0 if one // 2 == other // 2 else 2 if one // 4 == other // 4 else 5


@pytest.mark.parametrize(
    ("free", "count", "expected"),
    [
        ("01234567", 1, "0"),
        ("01234567", 2, "01"),
        ("1234567", 2, "23"),
        ("0124567", 1, "2"),
        ("012345", 2, "45"),
        ("0124567", 4, "4567"),
        ("0246", 2, "02"),
        ("0456", 3, "456"),
        ("01", 3, "01"),
        ("01", 0, ""),
    ],
)
def test_closest_gpus_are_chosen_without_splitting_others(free: str, count: int, expected: str) -> None:
    assert closest_gpus(list(map(int, free)), count, distance) == list(map(int, expected))
