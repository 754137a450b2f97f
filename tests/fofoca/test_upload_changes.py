"""An executor detects changes to the files that it has uploaded."""

import logging
from contextlib import closing
from pathlib import Path

import pytest

from fofoca.functions.upload_changes import UploadChanges


@pytest.mark.parametrize("name", ["model.py", "new.py"])
def test_modified_or_new_file_is_reported_once_per_edit(tmp_path: Path, name: str) -> None:
    (tmp_path / "model.py").write_text("old")
    changes = UploadChanges([tmp_path])
    assert changes.changes(throttle=False) == []
    (tmp_path / name).write_text("edited")
    assert changes.changes(throttle=False) == [str((tmp_path / name).resolve())]
    assert changes.changes(throttle=False) == []
    (tmp_path / name).write_text("edited again")
    assert changes.changes(throttle=False)


def test_removed_files_bytecode_and_logs_are_ignored(tmp_path: Path) -> None:
    (tmp_path / "data").touch()
    changes = UploadChanges([tmp_path, tmp_path / "data"])
    (tmp_path / "data").unlink()
    (tmp_path / "__pycache__").mkdir()
    (tmp_path / "__pycache__/model.pyc").touch()
    with closing(logging.FileHandler(tmp_path / "run.log")):
        assert changes.changes(throttle=False) == []
