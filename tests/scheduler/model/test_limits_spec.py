"""Tests that invalid limits are rejected with the field name, and that nodes that cannot apply the limits are
excluded.
"""

import pytest

from scheduler.model.errors import InvalidSpec
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.limits import HugePages, Limits, check
from scheduler.model.validate import validate
from scheduler.placement.fit import first_unmet
from scheduler.placement.requirements import describe_missing, requirements

PLAIN = {"limits": "cpuset,hugetlb-2MB"}
TWO_CORES = {**PLAIN, "max.core": "1", "max.memory-node": "0"}


def spec_with(limits: Limits) -> JobSpec:
    return JobSpec("a", ("true",), Resources(1, 1), limits=limits)


@pytest.mark.parametrize(
    ("limits", "said"),
    [
        (Limits(cores="0,2-3"), "no core 3"),
        (Limits(memory_nodes="1"), "no memory node 1"),
    ],
)
def test_node_without_requested_cores_or_memory_nodes_is_excluded(limits: Limits, said: str) -> None:
    required = requirements(spec_with(limits))
    lacking = first_unmet(required, TWO_CORES)
    assert lacking is not None
    assert describe_missing(lacking) == said
    assert first_unmet(requirements(spec_with(Limits(cores="0-1", memory_nodes="0"))), TWO_CORES) is None
    assert first_unmet(required, PLAIN) is None, "a node that does not say how many it has finds out at the start"


@pytest.mark.parametrize("size_bytes", [-1, 3 << 20, (2 << 20) + 1, 1 << 62])
def test_huge_page_size_must_be_valid_multiple_of_page(size_bytes: int) -> None:
    check(Limits(huge_pages=(HugePages(page="2MB", bytes=4 << 20),)))
    with pytest.raises(InvalidSpec, match=r"limits\.huge_pages\.bytes"):
        check(Limits(huge_pages=(HugePages(page="2MB", bytes=size_bytes),)))


def test_cpu_limit_below_kernel_minimum_quota_is_rejected() -> None:
    """The kernel's minimum quota is one millisecond per period."""
    for cpu_milli, period_us in ((50, 10_000), (999, 1_000)):
        spec = JobSpec(
            "a", ("true",), Resources(1, 1 << 20), Resources(cpu_milli), limits=Limits(cpu_period_us=period_us)
        )
        with pytest.raises(InvalidSpec, match=r"limit\.cpu_milli.*1 ms"):
            validate(spec)
    for cpu_milli, period_us in ((100, 10_000), (5, 100_000), (0, 1_000)):
        validate(
            JobSpec("a", ("true",), Resources(1, 1 << 20), Resources(cpu_milli), limits=Limits(cpu_period_us=period_us))
        )
