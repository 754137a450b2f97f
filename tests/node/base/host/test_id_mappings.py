"""Tests for id mappings between containers, disks and the host.

No id is mapped twice, and a user's own ids map to themselves.
"""

from __future__ import annotations

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from node.base.host.mounts.idmap import NOBODY, IdMap, range_mapping
from scheduler.model.spec.user import GROUPS_MAX

WIDTH = 65_536
FIRST = 700_000_000
own_ids = st.lists(st.integers(0, 3 * WIDTH), max_size=8)


@given(own=own_ids, inside=st.integers(0, 3 * WIDTH))
def test_user_ids_are_preserved_and_others_map_into_range(own: list[int], inside: int) -> None:
    on_host = range_mapping(FIRST, WIDTH, own).host_user(inside)
    assert on_host == (inside if inside in own else FIRST + inside if inside < WIDTH else NOBODY)


@given(own=own_ids)
def test_no_id_is_mapped_twice(own: list[int]) -> None:
    """The kernel rejects overlapping maps."""
    maps = range_mapping(FIRST, WIDTH, own).users
    for side in ("on_disk", "on_host"):
        ends = sorted((getattr(each, side), getattr(each, side) + each.count) for each in maps)
        assert all(end <= start for (_, end), (start, _) in pairwise(ends))
    assert all(each.count > 0 for each in maps)


@given(own=own_ids, first=st.integers(0, 10 * WIDTH), count=st.integers(1, WIDTH), inside=st.integers(0, WIDTH - 1))
def test_volume_id_mapping_covers_only_the_configured_number_of_ids(
    own: list[int], first: int, count: int, inside: int
) -> None:
    mapping = range_mapping(FIRST, WIDTH, own)
    on_host = mapping.on_disk(first, count).host_user(first + inside)
    assert on_host == (mapping.host_user(inside) if inside < count else NOBODY)


def test_user_with_very_many_groups_keeps_all_of_them() -> None:
    """The kernel accepts less than one page of text and at most 340 lines."""
    own = range(900_000, 900_000 + 3 * GROUPS_MAX, 3)
    for groups in (own, range(1000, 1000 + 3 * GROUPS_MAX, 3)):
        mapping = range_mapping(4_000_000_000, WIDTH, (), groups)
        assert all(mapping.host_group(each) == each for each in groups)
        text = "".join(f"{each.on_disk} {each.on_host} {each.count}\n" for each in mapping.groups)
        assert len(text) < 4096


def test_mapping_without_preserved_ids_is_plain_range() -> None:
    assert range_mapping(FIRST, WIDTH).users == range_mapping(FIRST, WIDTH).groups == (IdMap(0, FIRST, WIDTH),)
