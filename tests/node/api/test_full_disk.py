"""Tests for detecting a full disk, which the API reports as status 507 regardless of the source of the error."""

import errno
import os
from pathlib import Path

import msgspec
import pytest

from node.api.framework.problems import from_error
from node.base.errors import DiskFull
from node.driver.disk_space import DiskSpace
from node.images.errors import NoSpace
from node.ledger.sqlite.space_reserve import STEP_BYTES, SpaceReserve


@pytest.mark.parametrize(
    "error", [DiskFull("full"), NoSpace("image: full"), OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))]
)
def test_out_of_space_errors_map_to_507(error: Exception) -> None:
    response = from_error(error)
    document = msgspec.json.decode(bytes(response.body))
    assert (response.status_code, document["type"]) == (507, "urn:fofoca:problem:disk-full")
    assert "full" in document["detail"]


def test_new_work_is_refused_below_disk_reserve(tmp_path: Path) -> None:
    free = os.statvfs(tmp_path).f_bavail * os.statvfs(tmp_path).f_frsize
    assert DiskSpace(tmp_path, free // 2, spare(tmp_path)).check()
    full = DiskSpace(tmp_path, free * 2, spare(tmp_path))
    assert not full.check()
    with pytest.raises(DiskFull, match="reserve_disk_bytes"):
        full.require()


def test_disk_without_free_inodes_is_full(tmp_path: Path) -> None:
    def statvfs_with(files: int, free_files: int) -> os.statvfs_result:
        return os.statvfs_result((4096, 4096, 1 << 30, 1 << 30, 1 << 30, files, free_files, free_files, 0, 255))

    full = DiskSpace(tmp_path, 1 << 20, spare(tmp_path), lambda _: statvfs_with(100_000, 17))
    assert not full.check()
    with pytest.raises(DiskFull, match="17 inodes free"):
        full.require()
    assert DiskSpace(tmp_path, 1 << 20, spare(tmp_path), lambda _: statvfs_with(0, 0)).check(), "some don't count them"


def test_new_work_is_refused_while_ledger_uses_its_reserve(tmp_path: Path) -> None:
    reserve = spare(tmp_path)
    disk = DiskSpace(tmp_path, 0, reserve)
    assert disk.check()
    reserve.release_step()
    with pytest.raises(DiskFull):
        disk.require()
    assert disk.check()
    disk.require()


def test_read_only_disk_is_distinguished_from_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reserve = spare(tmp_path)
    disk = DiskSpace(tmp_path, 0, reserve)
    assert disk.check()

    def refuse() -> None:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    monkeypatch.setattr(reserve, "test_write", refuse)
    assert not disk.check()
    assert disk.fault == "its disk refuses writes (Read-only file system)"
    with pytest.raises(DiskFull, match="refuses writes"):
        disk.require()


def spare(directory: Path) -> SpaceReserve:
    return SpaceReserve(directory / "spare", 2 * STEP_BYTES)
