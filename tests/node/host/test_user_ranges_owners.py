"""Tests that owners' uid ranges are disjoint, permanent and never reused."""

import os
from pathlib import Path

import pytest
import trio

from node.host.errors import HostError
from node.host.user_ranges import RANGE_WIDTH, RangesExhausted, RangeTaken, UserRanges

FAR_ID = 1_500_000_000
"""The start of ranges that no container on this machine uses."""


async def test_owner_ranges_are_disjoint_and_survive_restart(tmp_path: Path) -> None:
    ranges = UserRanges(tmp_path / "ranges.json", 100_000, 10)
    bases = {owner: await ranges.base(owner) for owner in ("ann", "bob", "cyd")}
    assert sorted(bases.values()) == [100_000 + slot * RANGE_WIDTH for slot in range(3)]
    again = UserRanges(tmp_path / "ranges.json", 100_000, 10)
    assert {owner: await again.base(owner) for owner in ("cyd", "bob", "ann")} == bases
    assert await again.base("dan") not in bases.values()


async def test_concurrent_owners_get_distinct_ranges(tmp_path: Path) -> None:
    ranges = UserRanges(tmp_path / "ranges.json", 100_000, 100)
    bases: dict[str, set[int]] = {}

    async def request_range(owner: str) -> None:
        bases.setdefault(owner, set()).add(await ranges.base(owner))

    async with trio.open_nursery() as nursery:
        for index in range(40):
            nursery.start_soon(request_range, f"owner{index % 20}")
    assert all(len(owner_bases) == 1 for owner_bases in bases.values())
    assert len({base for owner_bases in bases.values() for base in owner_bases}) == 20


async def test_range_exhaustion_rejects_only_new_owners(tmp_path: Path) -> None:
    ranges = UserRanges(tmp_path / "ranges.json", 100_000, 1)
    ranges.active_owners = lambda: ["ann"]
    base = await ranges.base("ann")
    with pytest.raises(RangesExhausted, match="All 1 user id ranges"):
        await ranges.base("bob")
    assert await ranges.base("ann") == base


async def test_node_serves_more_owners_than_it_has_ranges(tmp_path: Path) -> None:
    ranges = UserRanges(tmp_path / "ranges.json", FAR_ID, 4)
    ranges.active_owners = lambda: ["ann"]
    await ranges.reserve([FAR_ID])
    taken = {FAR_ID, await ranges.base("ann"), await ranges.base("ann+host")}
    (free,) = {await ranges.base(f"customer{number}") for number in range(5)}
    assert free not in taken
    assert await UserRanges(tmp_path / "ranges.json", FAR_ID, 4).base("customer4") == free


async def test_range_is_not_reused_while_a_process_has_it(tmp_path: Path) -> None:
    ranges = UserRanges(tmp_path / "ranges.json", os.getuid(), 1)
    await ranges.base("ann")
    with pytest.raises(RangesExhausted):
        await ranges.base("bob")


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
async def test_range_is_reused_only_after_its_files_are_removed(tmp_path: Path) -> None:
    layer = tmp_path / "containers" / "1.0.1" / "fs"
    layer.mkdir(parents=True)
    ranges = UserRanges(tmp_path / "ranges.json", FAR_ID, 1, [tmp_path / "containers", tmp_path / "absent"])
    os.chown(layer, await ranges.base("ann") + 33, -1)
    with pytest.raises(RangesExhausted):
        await ranges.base("bob")
    layer.rmdir()
    assert await ranges.base("bob") == FAR_ID


async def test_range_that_is_requested_during_the_search_is_not_reused(tmp_path: Path) -> None:
    class SlowSearch(UserRanges):
        def _used_slots(self) -> set[int]:
            trio.from_thread.run(self.base, "ann")
            return super()._used_slots()

    ranges = SlowSearch(tmp_path / "ranges.json", FAR_ID, 1)
    await ranges.base("ann")
    with pytest.raises(RangesExhausted):
        await ranges.base("bob")


async def test_range_is_not_assigned_if_it_cannot_be_persisted(tmp_path: Path) -> None:
    ranges = UserRanges(tmp_path / "missing" / "ranges.json", 100_000, 10)
    with pytest.raises(OSError):
        await ranges.base("ann")
    (tmp_path / "missing").mkdir()
    assert await ranges.base("bob") == 100_000


def test_corrupt_file_is_reported_and_not_overwritten(tmp_path: Path) -> None:
    (tmp_path / "ranges.json").write_text("{")
    with pytest.raises(HostError, match="is corrupt"):
        UserRanges(tmp_path / "ranges.json", 100_000, 10)


async def test_host_account_uids_are_excluded_from_container_ranges(tmp_path: Path) -> None:
    ranges = UserRanges(tmp_path / "ranges.json", 100_000, 10)
    await ranges.reserve((1000, 100_005, 100_000 + 2 * RANGE_WIDTH, 5_000_000))
    bases = [await ranges.base(owner) for owner in ("ann", "bob", "cyd")]
    assert bases == [100_000 + slot * RANGE_WIDTH for slot in (1, 3, 4)]
    again = UserRanges(tmp_path / "ranges.json", 100_000, 10)
    assert [again.is_container(uid) for uid in (1000, 100_005, bases[0] + 7, bases[2] + RANGE_WIDTH)] == [
        False, False, True, False,
    ]  # fmt: skip
    with pytest.raises(RangeTaken, match="first_user_id"):
        await again.reserve((bases[1] + 3,))
