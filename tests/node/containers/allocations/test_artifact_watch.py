"""The file operations that the kernel reports."""

import mmap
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


def test_change_through_a_memory_map_is_a_write(tmp_path):
    (tmp_path / "model").write_text("old")
    saves = Saves(5, 0.0, lambda _: True)
    with closing(ArtifactWatch(tmp_path, ["*"], (), saves)) as watch:
        with (tmp_path / "model").open("r+b") as file, mmap.mmap(file.fileno(), 0) as content:
            content[:] = b"new"
        watch.poll([])
    assert saves.has_written


def test_directory_that_is_gone_before_its_creation_is_read_does_not_stop_the_watch(tmp_path):
    saves = Saves(5, 0.0, lambda _: True)
    with closing(ArtifactWatch(tmp_path, ["*"], (), saves)) as watch:
        (tmp_path / "gone").mkdir()
        (tmp_path / "gone").rmdir()
        with (tmp_path / "model").open("w"):
            watch.poll([])
            assert saves.obstacle() == ("model", "is open for writing")


@pytest.mark.parametrize(("mode", "is_log"), [("w", True), ("w+", False)])
def test_file_that_stays_open_across_saves_is_no_log_if_it_may_be_a_database(tmp_path, mode, is_log):
    saves = Saves(5, 0.0, lambda _: True)
    with closing(ArtifactWatch(tmp_path, ["*"], (), saves)) as watch, (tmp_path / "file").open(mode):
        for second in range(1, 4):
            watch.poll([os.getpid()])
            saves.advance(second)
            (tmp_path / "model").write_text(str(second))
        watch.poll([os.getpid()])
    assert ("file" in saves.logs) == is_log


def test_file_that_grows_during_a_poll_is_no_small_write(tmp_path, monkeypatch):
    def grow_after_sample(name):
        growth = sample(name)
        (tmp_path / name).write_bytes(bytes(1 << 20))
        return growth

    saves = Saves(5, 0.0, lambda _: True)
    with closing(ArtifactWatch(tmp_path, ["*"], (), saves)) as watch, (tmp_path / "shard").open("wb", 0) as file:
        sample = watch._growth
        monkeypatch.setattr(watch, "_growth", grow_after_sample)
        file.write(b"header")
        watch.poll([])
    assert (saves.has_written, saves.current().is_minor) == (True, False)
