"""The file operations that the kernel reports."""

import os
from contextlib import closing

import pytest

from node.containers.allocations.artifact_watch import ArtifactWatch
from scheduler.executor.saves import Saves


@pytest.mark.parametrize(("mode", "is_log"), [("a", True), ("w", False), ("w+", False)])
def test_open_mode_is_found_even_if_the_first_search_missed_the_process(tmp_path, mode, is_log):
    saves = Saves(5, 0.0, lambda _: True)
    with closing(ArtifactWatch(tmp_path, ["*"], (), saves)) as watch:
        (tmp_path / "new").mkdir()
        with (tmp_path / "new/file").open(mode):
            watch.poll([])
            assert saves.obstacle() == ("new/file", "is open for writing")
            saves.advance(1)
            watch.poll([os.getpid()])
    assert ("new/file" in saves.logs) == is_log


@pytest.mark.parametrize(("mode", "is_log"), [("a", True), ("w", False)])
def test_reopened_file_is_a_log_only_if_it_keeps_its_content(tmp_path, mode, is_log):
    saves = Saves(5, 0.0, lambda _: True)
    with closing(ArtifactWatch(tmp_path, ["*"], (), saves)) as watch:
        for second in range(1, 9):
            with (tmp_path / "file").open(mode) as file:
                file.write(str(second) * second)
            saves.advance(second)
            watch.poll([])
    assert ("file" in saves.logs) == is_log
