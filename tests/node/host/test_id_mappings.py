"""Tests for id mappings between containers, disks and the host.

No id is mapped twice, and a user's own ids map to themselves.
"""

from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.host.mounts.idmap import NOBODY, IdMap, range_mapping
from node.host.mounts.volumes import LARGE_ID_ON_DISK, VolumeRoot
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT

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
        ends = sorted((getattr(id_map, side), getattr(id_map, side) + id_map.count) for id_map in maps)
        assert all(end <= start for (_, end), (start, _) in pairwise(ends))
    assert all(id_map.count > 0 for id_map in maps)


@given(own=own_ids, first=st.integers(0, 10 * WIDTH), count=st.integers(1, WIDTH), inside=st.integers(0, WIDTH - 1))
def test_volume_id_mapping_covers_only_the_configured_number_of_ids(
    own: list[int], first: int, count: int, inside: int
) -> None:
    mapping = range_mapping(FIRST, WIDTH, own)
    on_host = mapping.on_disk(first, count).host_user(first + inside)
    assert on_host == (mapping.host_user(inside) if inside < count else NOBODY)


@pytest.mark.parametrize(("lowest", "step"), [(2, 3), (1000, 3), (1_234_600_000, 977), (70_000, 4_000_037)])
@pytest.mark.parametrize("count", [64, 65, 128, 1024])
def test_user_with_very_many_groups_keeps_all_of_them(lowest: int, step: int, count: int) -> None:
    """The kernel accepts less than one page of text and at most 340 lines."""
    groups = range(lowest, lowest + step * count, step)
    first = 1_900_000_000
    mapping = range_mapping(first, WIDTH, (), groups)
    assert all(mapping.host_group(gid) == gid for gid in groups)
    assert len("".join(f"{group.on_disk} {group.on_host} {group.count}\n" for group in mapping.groups)) < 4096
    assert len(mapping.groups) <= 340
    ends = sorted((group.on_host, group.on_host + group.count) for group in mapping.groups)
    assert all(end <= start for (_, end), (start, _) in pairwise(ends))


def test_gaps_between_system_groups_are_not_mapped_to_the_host() -> None:
    mapping = range_mapping(FIRST, WIDTH, (), (24, 26, *range(1_234_600_000, 1_234_700_000, 100)))
    assert mapping.host_group(25) != 25


@pytest.mark.parametrize(
    ("root", "on_disk"),
    [
        (VolumeRoot("data", Path("/data")), 1_234_601_105),
        (VolumeRoot(PERSONAL_VOLUMES_ROOT, Path("/data")), LARGE_ID_ON_DISK),
        (VolumeRoot("data", Path("/data"), first_id=200_000, last_id=265_535), 200_000 + LARGE_ID_ON_DISK),
    ],
)
def test_user_with_large_id_can_own_files_in_volume(root: VolumeRoot, on_disk: int) -> None:
    uid = 1_234_601_105
    mapping = root.mapping(range_mapping(FIRST, WIDTH, (uid,), (uid,)), (uid, uid))
    assert root.first_id + root.stored_ids((uid, uid))[0] == on_disk
    assert (mapping.host_user(on_disk), mapping.host_group(on_disk)) == (uid, uid)
    assert mapping.host_user(root.first_id + 65_535) == FIRST + 65_535


def test_mapping_without_preserved_ids_is_plain_range() -> None:
    assert range_mapping(FIRST, WIDTH).users == range_mapping(FIRST, WIDTH).groups == (IdMap(0, FIRST, WIDTH),)
