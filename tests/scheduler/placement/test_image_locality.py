"""Tests that placement prefers nodes that have the job's image but never waits for them."""

from hypothesis import given
from hypothesis import strategies as st

from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.image_locality import (
    HELD_MAX,
    PREFIX_BYTES,
    WEIGHT,
    decode,
    encode,
    image_prefixes,
    locality,
    prefix,
)
from scheduler.placement.node import Membership
from scheduler.placement.score import POLICIES

digests = st.integers(0, 2**256 - 1).map(lambda number: f"sha256:{number:064x}")
A = "sha256:" + "a" * 64
B = "sha256:" + "b" * 64


def view(*, free_milli: dict[str, int], images: dict[str, list[str]]) -> ClusterView:
    view = ClusterView("n1", 1, POLICIES["best-fit"], 10)
    for number, (name, milli) in enumerate(free_milli.items(), 1):
        view.set_membership(name, Membership.ALIVE, number)
        capacity = Resources(1000, 1 << 30)
        committed = Resources(1000 - milli, 0)
        view.update_report(Report(name, number, 1, 1, capacity, capacity, committed))
        view.update_images(name, decode(encode(images.get(name, []))))
    return view


def placed(cluster: ClusterView, image: str, count: int = 1) -> dict[str, int]:
    return cluster.place(Resources(100, 1 << 20), (), count, 7, image_prefixes(image))


@given(st.lists(digests, max_size=200))
def test_gossiped_image_list_fits_one_kilobyte_and_keeps_first_images(held: list[str]) -> None:
    value = encode(held)
    assert len(value) <= 1024
    assert decode(value) == {prefix(digest) for digest in held[:HELD_MAX]}


@given(st.binary(max_size=4096))
def test_decoded_image_list_is_bounded_for_any_input(value: bytes) -> None:
    held = decode(value)
    assert len(held) <= HELD_MAX
    assert all(len(prefix) == PREFIX_BYTES for prefix in held)


@given(st.lists(digests, max_size=8), st.lists(digests, max_size=8))
def test_locality_score_is_bounded_and_maximal_with_all_images(need: list[str], held: list[str]) -> None:
    score = locality(image_prefixes(";".join(need)), decode(encode(held)))
    assert 0 <= score <= WEIGHT
    assert score == WEIGHT or not need or set(map(prefix, need)) - set(map(prefix, held))


def test_node_with_image_wins_tie() -> None:
    for holder in ("n1", "n2", "n3"):
        cluster = view(free_milli=dict.fromkeys(("n1", "n2", "n3"), 800), images={holder: [A]})
        assert placed(cluster, A) == {holder: 1}


def test_node_with_more_images_of_stack_is_preferred() -> None:
    cluster = view(free_milli=dict.fromkeys(("n1", "n2"), 800), images={"n1": [A], "n2": [A, B]})
    assert placed(cluster, f"{A};{B}") == {"n2": 1}


def test_locality_does_not_override_better_fit_or_delay_placement() -> None:
    assert placed(view(free_milli={"n1": 900, "n2": 200}, images={"n1": [A]}), A) == {"n2": 1}
    assert placed(view(free_milli={"n1": 50, "n2": 900}, images={"n1": [A]}), A) == {"n2": 1}
    assert sum(placed(view(free_milli={"n1": 300, "n2": 900}, images={"n1": [A]}), A, 10).values()) == 10


def test_job_without_image_ignores_locality() -> None:
    plain = view(free_milli={"n1": 500, "n2": 400}, images={})
    holding = view(free_milli={"n1": 500, "n2": 400}, images={"n1": [A]})
    assert placed(plain, "", 5) == placed(holding, "", 5)
