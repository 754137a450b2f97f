"""Tests that node numbers are unique, small and stable, and that job IDs resolve to the right home."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scheduler.model.job_id import SHORT_NUMBER_MAX
from scheduler.model.node_numbers import NumberClaim, choose_number
from scheduler.model.timeline import HomeIndex, Timeline


def claim(node: str, number: int, *, boot_epoch: int = 1, unsettled: bool = True) -> NumberClaim:
    return NumberClaim(unsettled, boot_epoch, node, number)


def test_first_node_takes_number_one() -> None:
    assert choose_number(claim("a", 0), {}) == 1


def test_new_node_takes_smallest_free_number() -> None:
    assert choose_number(claim("c", 0), {"a": claim("a", 1), "b": claim("b", 3)}) == 2


def test_node_that_booted_earlier_wins_node_number_conflict() -> None:
    early = claim("b", 1, boot_epoch=10)
    late = claim("a", 1, boot_epoch=11)
    assert choose_number(early, {"a": late}) == 1
    assert choose_number(late, {"b": early}) == 2


def test_established_node_keeps_its_number_against_node_that_booted_earlier() -> None:
    settled = claim("z", 1, boot_epoch=99, unsettled=False)
    assert choose_number(settled, {"a": claim("a", 1, boot_epoch=1)}) == 1


@given(st.integers(0, 2**32))
def test_concurrently_starting_nodes_converge_to_distinct_numbers(seed: int) -> None:
    rng = random.Random(seed)
    claims = {f"n{i}": claim(f"n{i}", 0, boot_epoch=rng.randrange(3)) for i in range(8)}
    for _ in range(16):
        for name in rng.sample(sorted(claims), len(claims)):
            mine = claims[name]
            claims[name] = claim(name, choose_number(mine, claims), boot_epoch=mine.boot_epoch)
    numbers = [held.number for held in claims.values()]
    assert sorted(numbers) == list(range(1, 9)), f"seed {seed}: {numbers}"


def test_nodes_that_claimed_one_number_resolve_the_conflict_in_one_round() -> None:
    claims = {f"n{index}": claim(f"n{index}", 2, boot_epoch=index % 7) for index in range(100)}
    claims["first"] = claim("first", 1, unsettled=False)
    numbers = [choose_number(own, claims) for own in claims.values()]
    assert sorted(numbers) == list(range(1, 102))


def test_numbers_of_absent_nodes_are_reused_last_and_oldest_first() -> None:
    assert choose_number(claim("c", 0), {"a": claim("a", 1)}, former=[2, 3]) == 4
    all_claims = {f"n{number}": claim(f"n{number}", number) for number in range(4, 1000)}
    assert choose_number(claim("c", 0), all_claims, former=[3, 1, 2]) == 1000
    assert choose_number(claim("c", 0), all_claims, former=[3, 1, 2, 1000], highest=SHORT_NUMBER_MAX) == 3


def test_ids_with_shared_node_number_resolve_to_issuing_home() -> None:
    """Two nodes had number 2: n2 from the start, and n3 while n2 was unreachable."""
    index = HomeIndex()
    index.set("n1", 1, ())
    index.set("n2", 2, (Timeline("a"),))
    index.set("n3", 2, (Timeline("b", 5000),))
    assert [index.home_of(job_id) for job_id in (1001, 1002, 4999_002, 5000_002, 9999_002, 1004)] == [
        "n1", "n2", "n2", "n3", "n3", None,
    ]  # fmt: skip
    index.set("n3", 4, (Timeline("c", 6000, number=4), Timeline("b", 5000, 5001, number=2)))
    assert [index.home_of(job_id) for job_id in (1002, 5000_002, 6000_004)] == ["n2", "n3", "n3"], (
        "it kept its old jobs"
    )
    index.remove("n2")
    assert index.home_of(1002) == "n3", "who would know that it is gone"


@pytest.mark.parametrize("names", [("old", "new"), ("new", "old")])
def test_jobs_of_renamed_host_resolve_to_new_name(names: tuple[str, str]) -> None:
    """The node's old name stays in the index for up to a day."""
    index = HomeIndex()
    for name in names:
        index.set(name, 2, (Timeline("a"),), boot_epoch=8 if name == "new" else 7)
    assert index.home_of(1002) == "new"


@pytest.mark.parametrize("names", [("n2", "copy"), ("copy", "n2")])
def test_jobs_unknown_to_copied_data_directory_resolve_to_original_home(names: tuple[str, str]) -> None:
    index = HomeIndex()
    timelines = {"n2": (Timeline("a"),), "copy": (Timeline("b", 5000), Timeline("a", 1, 20))}
    for name in names:
        index.set(name, 2, timelines[name], boot_epoch=8 if name == "copy" else 7)
    assert [index.home_of(job_id) for job_id in (20_002, 21_002, 4999_002, 5000_002)] == ["copy", "n2", "n2", "copy"]
