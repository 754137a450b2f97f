"""Reading the artifacts of a running task."""

import fcntl
import os
import signal

import pytest

from fofoca.archives import ArchiveError, extract, pack_labelled
from node.containers.allocations.live_artifacts import Snapshot, scan


@pytest.fixture
def work(tmp_path):
    (tmp_path / "work/out").mkdir(parents=True)
    (tmp_path / "work/out/model").write_text("weights")
    return tmp_path / "work"


def packed(work, versions, label="label"):
    return b"".join(pack_labelled(Snapshot(work, "/run/work", versions, ()).entries(), label))


@pytest.mark.parametrize("pattern", ["*", "."])
def test_checkpoint_retains_times_and_inner_links_but_no_special_files(work, tmp_path, pattern):
    (work / "out/link").symlink_to("model")
    os.mkfifo(work / "out/pipe")
    os.utime(work / "out/model", (1000, 1000))
    names = extract([packed(work, scan(work, [pattern], "/run/work"))], tmp_path / "next")
    assert names == ["out/link", "out/model"]
    assert (tmp_path / "next/out/link").is_symlink()
    assert (tmp_path / "next/out/link").read_text() == "weights"
    assert (tmp_path / "next/out/model").stat().st_mtime == 1000


def test_declared_link_is_stored_as_its_target(work, tmp_path):
    (work / "latest").symlink_to("/run/work/out/model")
    extract([packed(work, scan(work, ["latest"], "/run/work"))], tmp_path / "next")
    assert (tmp_path / "next/latest").read_text() == "weights"


def test_label_makes_the_archive_unique(work):
    versions = scan(work, ["out"], "/run/work")
    assert packed(work, versions, "first") != packed(work, versions, "second")


@pytest.mark.parametrize(("mode", "is_open"), [("r", False), ("a", True), ("r+", True)])
def test_only_a_writer_makes_a_file_open(work, mode, is_open):
    with (work / "out/model").open(mode):
        assert scan(work, ["out"], "/run/work")["out/model"].is_open == is_open


def test_file_that_changed_after_the_scan_is_not_packed(work):
    versions = scan(work, ["out"], "/run/work")
    (work / "out/model").write_text("w")
    with pytest.raises(ArchiveError, match="out/model changed"):
        packed(work, versions)


def test_directory_that_became_a_link_after_the_scan_is_not_followed(work, tmp_path):
    versions = scan(work, ["out/model"], "/run/work")
    (work / "out").rename(tmp_path / "outside")
    (work / "out").symlink_to(tmp_path / "outside")
    with pytest.raises(OSError, match="symbolic links"):
        packed(work, versions)


def test_absolute_link_to_another_artifact_becomes_relative(work, tmp_path):
    (work / "latest").symlink_to("/run/work/out/model")
    extract([packed(work, scan(work, ["latest", "out"], "/run/work"))], tmp_path / "next")
    assert os.readlink(tmp_path / "next/latest") == "out/model"


@pytest.mark.parametrize(("size_bytes", "is_renamed"), [(10, False), (10, True), (1 << 20, True), (1 << 20, False)])
def test_pinned_file_outlives_its_replacement_unless_it_is_large_and_overwritten(work, size_bytes, is_renamed):
    (work / "out/model").write_bytes(b"1" * size_bytes)
    os.utime(work / "out/model", (1000, 1000))
    snapshot = Snapshot(work, "/run/work", scan(work, ["out"], "/run/work"), ())
    snapshot.pin(0)
    (work / "out" / ("next" if is_renamed else "model")).write_bytes(b"2" * size_bytes)
    if is_renamed:
        (work / "out/next").rename(work / "out/model")
    if is_renamed or size_bytes == 10:
        assert b"1" * size_bytes in b"".join(pack_labelled(snapshot.entries(), "label"))
    else:
        with pytest.raises(ArchiveError, match="out/model changed"):
            b"".join(pack_labelled(snapshot.entries(), "label"))


def test_task_that_opens_a_file_during_a_scan_does_not_terminate_the_agent(work, monkeypatch):
    def open_during_lease(descriptor, command, argument, control=fcntl.fcntl):
        control(descriptor, command, argument)
        if command == fcntl.F_SETLEASE:
            with pytest.raises(BlockingIOError):
                os.open(work / "out/model", os.O_WRONLY | os.O_NONBLOCK)

    received = []
    monkeypatch.setattr(fcntl, "fcntl", open_during_lease)
    handler = signal.signal(signal.SIGIO, lambda number, _: received.append(number))
    try:
        assert "out/model" in scan(work, ["out"], "/run/work")
    finally:
        signal.signal(signal.SIGIO, handler)
    assert not received
