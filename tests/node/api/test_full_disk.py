"""No space left is an answer of its own: 507, whoever found out."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import msgspec
import pytest

from node.api.framework.problems import from_error
from node.base.errors import DiskFull
from node.containers.images.errors import NoSpace
from node.driver.disk_space import DiskSpace
from node.ledger.sqlite.space_reserve import STEP_BYTES, SpaceReserve


@pytest.mark.parametrize(
    "error", [DiskFull("full"), NoSpace("image: full"), OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))]
)
def test_no_space_left_is_told_as_such(error: Exception) -> None:
    answer = from_error(error)
    document = msgspec.json.decode(bytes(answer.body))
    assert (answer.status_code, document["type"]) == (507, "urn:fofoca:problem:disk-full")
    assert "full" in document["detail"]


def test_below_the_reserve_nothing_new_is_taken(tmp_path: Path) -> None:
    free = os.statvfs(tmp_path).f_bavail * os.statvfs(tmp_path).f_frsize
    assert DiskSpace(tmp_path, free // 2, spare(tmp_path)).check()
    full = DiskSpace(tmp_path, free * 2, spare(tmp_path))
    assert not full.check()
    with pytest.raises(DiskFull, match="reserve_disk_bytes"):
        full.require()


def test_a_disk_without_inodes_is_full_with_room_left(tmp_path: Path) -> None:
    def told(files: int, free_files: int) -> os.statvfs_result:
        return os.statvfs_result((4096, 4096, 1 << 30, 1 << 30, 1 << 30, files, free_files, free_files, 0, 255))

    full = DiskSpace(tmp_path, 1 << 20, spare(tmp_path), lambda _: told(100_000, 17))
    assert not full.check()
    with pytest.raises(DiskFull, match="17 inodes free"):
        full.require()
    assert DiskSpace(tmp_path, 1 << 20, spare(tmp_path), lambda _: told(0, 0)).check(), "some don't count them"


def test_as_long_as_the_ledger_lives_on_its_spare_room_nothing_new_is_taken(tmp_path: Path) -> None:
    set_aside = spare(tmp_path)
    room = DiskSpace(tmp_path, 0, set_aside)
    assert room.check()
    set_aside.give()
    with pytest.raises(DiskFull):
        room.require()
    assert room.check()
    room.require()


def test_a_disk_that_refuses_writes_is_told_from_a_full_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    set_aside = spare(tmp_path)
    disk = DiskSpace(tmp_path, 0, set_aside)
    assert disk.check()

    def refuse() -> None:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    monkeypatch.setattr(set_aside, "rewrite", refuse)
    assert not disk.check()
    assert disk.trouble == "its disk refuses writes (Read-only file system)"
    with pytest.raises(DiskFull, match="refuses writes"):
        disk.require()


def spare(folder: Path) -> SpaceReserve:
    return SpaceReserve(folder / "spare", 2 * STEP_BYTES)
