"""Node numbers are unique, small and kept."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scheduler.model.job_id import SHORT_NUMBER_MAX
from scheduler.model.node_numbers import NumberClaim, choose_number
from scheduler.model.timeline import HomeIndex, Timeline


def claim(node: str, number: int, *, boot_epoch: int = 1, unsettled: bool = True) -> NumberClaim:
    return NumberClaim(unsettled, boot_epoch, node, number)


def test_the_first_node_takes_number_one() -> None:
    assert choose_number(claim("a", 0), {}) == 1


def test_a_newcomer_takes_the_smallest_free_number() -> None:
    assert choose_number(claim("c", 0), {"a": claim("a", 1), "b": claim("b", 3)}) == 2


def test_of_two_equal_claims_the_earlier_boot_keeps_it() -> None:
    early, late = claim("b", 1, boot_epoch=10), claim("a", 1, boot_epoch=11)
    assert choose_number(early, {"a": late}) == 1
    assert choose_number(late, {"b": early}) == 2


def test_a_settled_claim_beats_an_earlier_boot() -> None:
    settled = claim("z", 1, boot_epoch=99, unsettled=False)
    assert choose_number(settled, {"a": claim("a", 1, boot_epoch=1)}) == 1


@given(st.integers(0, 2**32))
def test_nodes_that_start_at_once_end_with_different_numbers(seed: int) -> None:
    rng = random.Random(seed)
    claims = {f"n{i}": claim(f"n{i}", 0, boot_epoch=rng.randrange(3)) for i in range(8)}
    for _ in range(16):
        for name in rng.sample(sorted(claims), len(claims)):
            mine = claims[name]
            claims[name] = claim(name, choose_number(mine, claims), boot_epoch=mine.boot_epoch)
    numbers = [held.number for held in claims.values()]
    assert sorted(numbers) == list(range(1, 9)), f"seed {seed}: {numbers}"


def test_a_number_of_a_node_that_is_away_is_taken_last_and_the_longest_silent_ones_first() -> None:
    assert choose_number(claim("c", 0), {"a": claim("a", 1)}, former=[2, 3]) == 4
    everybody = {f"n{number}": claim(f"n{number}", number) for number in range(4, 1000)}
    assert choose_number(claim("c", 0), everybody, former=[3, 1, 2]) == 1000
    assert choose_number(claim("c", 0), everybody, former=[3, 1, 2, 1000], highest=SHORT_NUMBER_MAX) == 3


def test_ids_of_one_number_lead_to_the_home_that_gave_them_out() -> None:
    """Two nodes had number 2: n2 from the beginning, n3 while n2 was away."""
    index = HomeIndex()
    index.set("n1", 1, ())
    index.set("n2", 2, (Timeline("a"),))
    index.set("n3", 2, (Timeline("b", 5000),))
    assert [index.home_of(each) for each in (1001, 1002, 4999_002, 5000_002, 9999_002, 1004)] == [
        "n1", "n2", "n2", "n3", "n3", None,
    ]  # fmt: skip
    index.set("n3", 4, (Timeline("c", 6000, number=4), Timeline("b", 5000, 5001, number=2)))
    assert [index.home_of(each) for each in (1002, 5000_002, 6000_004)] == ["n2", "n3", "n3"], "it kept its old jobs"
    index.remove("n2")
    assert index.home_of(1002) == "n3", "who would know that it is gone"


@pytest.mark.parametrize("names", [("old", "new"), ("new", "old")])
def test_the_jobs_of_a_host_with_another_name_are_asked_of_it_by_that_name(names: tuple[str, str]) -> None:
    """The node of its old name is remembered for a while: up to a day."""
    index = HomeIndex()
    for name in names:
        index.set(name, 2, (Timeline("a"),), boot_epoch=8 if name == "new" else 7)
    assert index.home_of(1002) == "new"


@pytest.mark.parametrize("names", [("n2", "copy"), ("copy", "n2")])
def test_jobs_that_a_copy_of_a_homes_directory_does_not_know_are_asked_of_the_home(names: tuple[str, str]) -> None:
    index = HomeIndex()
    said = {"n2": (Timeline("a"),), "copy": (Timeline("b", 5000), Timeline("a", 1, 20))}
    for name in names:
        index.set(name, 2, said[name], boot_epoch=8 if name == "copy" else 7)
    assert [index.home_of(each) for each in (20_002, 21_002, 4999_002, 5000_002)] == ["copy", "n2", "n2", "copy"]
