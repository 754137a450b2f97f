"""A warm worker that cleans its work directory leaves the user's volumes alone."""

import os
import subprocess
import sys

import pytest

CALL = """
import os, pathlib, subprocess
from fofoca.functions.worker import layout
layout.ROOT = os.path.abspath("work")
from fofoca.functions.worker.work_directory import work_directory
subprocess.run(["mount", "--bind", "volume", "work/my données"], check=True)
work_directory.record(may_have_changed=False)
pathlib.Path("work/scratch").touch()
pathlib.Path("work/my données/result").touch()
assert work_directory.restore()
"""


@pytest.mark.root
def test_new_files_in_a_mounted_volume_are_not_deleted(tmp_path, monkeypatch):
    monkeypatch.setenv("FOFOCA_FRESH_DIRECTORY", "1")
    (tmp_path / "work/my données").mkdir(parents=True)
    (tmp_path / "volume").mkdir()
    subprocess.run(["unshare", "--mount", sys.executable, "-c", CALL], cwd=tmp_path, check=True)
    assert os.listdir(tmp_path / "work") == ["my données"]
    assert os.listdir(tmp_path / "volume") == ["result"]
