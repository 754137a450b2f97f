"""Tests that the data directory has restrictive permissions and never belongs to another user."""

import os
import stat
from pathlib import Path

import pytest

from node.agent.data_directory import DataDirectory
from node.host.errors import HostError
from tests.privileges import needs_root_account


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_prepare_creates_all_directories_and_is_idempotent(tmp_path: Path) -> None:
    data = DataDirectory(tmp_path / "var/fofoca")
    data.prepare()
    data.prepare()
    assert mode(data.images) == mode(data.run) == 0o700
    assert mode(data.root) == mode(data.containers) == 0o711, "mapped root must pass, nobody may list"


def test_prepare_tightens_loose_permissions(tmp_path: Path) -> None:
    data = DataDirectory(tmp_path)
    data.images.mkdir()
    data.images.chmod(0o777)
    tmp_path.chmod(0o755)
    data.prepare()
    assert mode(data.images) == 0o700
    assert mode(data.root) == 0o711


def test_symlink_is_not_followed(tmp_path: Path) -> None:
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "real")
    with pytest.raises(HostError, match="links are not followed"):
        DataDirectory(tmp_path / "link").prepare()


@needs_root_account
def test_directory_owned_by_another_user_is_rejected(tmp_path: Path) -> None:
    os.chown(tmp_path, 12345, 12345)
    with pytest.raises(HostError, match="belongs to uid 12345"):
        DataDirectory(tmp_path).prepare()


def test_unwritable_path_is_named_in_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(HostError, match="file/data"):
        DataDirectory(tmp_path / "file/data").prepare()
