"""Damaged files are moved aside instead of deleted or overwritten, and queries delete nothing."""

from collections.abc import Callable
from pathlib import Path

import pytest

from node.containers.runtime.directory import REMOVED_SUFFIX, all_directories, finish_removals
from node.driver import load_history
from node.driver.home_registry import HomeRegistry
from node.driver.task_history import TaskHistory
from node.host.set_aside import set_aside
from node.network.records import AttachmentRecords
from node.peers.events.log import EventLog

DAMAGE = b"\xc1 damaged" * 100
READERS: dict[str, Callable[[Path], object]] = {
    "events": lambda path: EventLog(path, 60.0, 10).close(),
    "homes": HomeRegistry,
    "load": load_history._read,
    "task-usage": TaskHistory(dict).restore,
    "network.json": lambda path: AttachmentRecords(path.parent),
}


@pytest.mark.parametrize("name", READERS)
async def test_damaged_file_is_preserved(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_bytes(DAMAGE)
    READERS[name](tmp_path / name)
    assert [path.read_bytes() for path in tmp_path.glob(f"{name}.aside-*")] == [DAMAGE]


def test_moving_damaged_file_aside_never_replaces_an_earlier_copy(tmp_path: Path) -> None:
    for text in ("one", "two", "", "three"):
        (tmp_path / "file").write_text(text)
        set_aside(tmp_path / "file", "test")
    assert sorted(path.read_text() for path in tmp_path.iterdir()) == ["one", "three", "two"]


def test_listing_containers_deletes_nothing(tmp_path: Path) -> None:
    (half_removed := tmp_path / f".1.0.1{REMOVED_SUFFIX}").mkdir()
    assert all_directories(tmp_path) == []
    assert half_removed.exists()
    finish_removals(tmp_path)
    assert not half_removed.exists()
