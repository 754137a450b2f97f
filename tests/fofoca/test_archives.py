"""Archives are deterministic, and extraction stays inside its directory."""

import io
import os
import tarfile
import tracemalloc
from pathlib import Path

import pytest

from fofoca.archives import ArchiveError, extract, find_matches, pack_bytes, pack_matches, pack_path, read_files
from node.containers.allocations.work_directories import describe_missing


def tar_of(*entries: tuple[str, bytes, str]) -> list[bytes]:
    """Return an archive of empty (name, type, link target) entries."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, kind, link in entries:
            entry = tarfile.TarInfo(name)
            entry.type = kind
            entry.linkname = link
            archive.addfile(entry)
    return [buffer.getvalue()]


def test_directory_round_trips_and_digest_depends_only_on_content(tmp_path: Path) -> None:
    source = tmp_path / "data"
    name = "ação " + "x" * 200
    (source / "empty").mkdir(parents=True)
    (source / name).write_text("one")
    (source / name).chmod(0o700)
    (source / "link").symlink_to(name)
    archive = pack_path("data", tmp_path)
    extract(archive.chunks(), tmp_path / "out", archive.digest)
    copy = tmp_path / "out/data"
    assert ((copy / "link").read_text(), (copy / "link").is_symlink(), (copy / "empty").is_dir()) == ("one", True, True)
    assert os.access(copy / name, os.X_OK)
    os.utime(source / name, (1, 1))
    assert pack_path("data", tmp_path).digest == archive.digest
    (source / name).write_text("two")
    assert pack_path("data", tmp_path).digest != archive.digest


@pytest.mark.parametrize(("path", "name"), [("b/f", "b/f"), ("./b/", "b/f"), (".", "b/f"), ("../a/b/f", "f")])
def test_only_paths_below_the_base_keep_their_directories(tmp_path: Path, path: str, name: str) -> None:
    (tmp_path / "a/b").mkdir(parents=True)
    (tmp_path / "a/b/f").write_text("x")
    assert read_files(pack_path(path, tmp_path / "a").chunks()) == {name: b"x"}


def test_extraction_never_writes_outside_the_directory(tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "file").write_text("intact")
    for entries in (
        [("../outside/file", tarfile.REGTYPE, "")],
        [(f"{outside}/file", tarfile.REGTYPE, "")],
        [("link", tarfile.SYMTYPE, str(outside)), ("link/file", tarfile.REGTYPE, "")],
        [("hard", tarfile.LNKTYPE, f"{outside}/file")],
        [("pipe", tarfile.FIFOTYPE, "")],
    ):
        with pytest.raises(ArchiveError):
            extract(tar_of(*entries), tmp_path / "target")
    extract(tar_of(("name", tarfile.SYMTYPE, f"{outside}/file"), ("name", tarfile.REGTYPE, "")), tmp_path / "target")
    assert [path.read_text() for path in outside.iterdir()] == ["intact"]


def test_artifacts_do_not_follow_links_out_of_the_work_directory(tmp_path: Path) -> None:
    (tmp_path / "work").mkdir()
    (tmp_path / "private").write_text("private")
    (tmp_path / "work/up").symlink_to(tmp_path)
    (tmp_path / "work/out").symlink_to(tmp_path / "private")
    assert find_matches(tmp_path / "work", "up/private") == find_matches(tmp_path / "work", "*/*") == []
    assert read_files(pack_matches(tmp_path / "work", find_matches(tmp_path / "work", "*"), "/run/work")) == {}


@pytest.mark.parametrize("target", ["../run/model", "/run/work/run/model", "../latest/model"])
def test_artifact_that_is_a_link_has_the_content_of_its_target(tmp_path: Path, target: str) -> None:
    for name in ("run", "out"):
        (tmp_path / name).mkdir()
    (tmp_path / "run/model").write_text("weights")
    (tmp_path / "latest").symlink_to("run")
    (tmp_path / "out/best").symlink_to(target)
    stored = read_files(pack_matches(tmp_path, ["latest", "out", "out/best"], "/run/work"))
    assert stored == {"latest/model": b"weights", "out/best": b"weights"}
    assert not describe_missing(tmp_path, {"latest": ["latest"], "out/best": ["out/best"]}, "/run/work")
    assert "below a symbolic link" in describe_missing(tmp_path, {"latest/model": []}, "/run/work")


@pytest.mark.parametrize("target", ["../private", "/run/work/../private", "{outside}/private", "link", "missing"])
def test_required_artifact_that_links_outside_or_to_nothing_is_missing(tmp_path: Path, target: str) -> None:
    work = tmp_path / "work"
    work.mkdir()
    (tmp_path / "private").write_text("private")
    (work / "link").symlink_to(target.format(outside=tmp_path))
    assert read_files(pack_matches(work, ["link"], "/run/work")) == {}
    assert "target is not in the work directory" in describe_missing(work, {"link": ["link"]}, "/run/work")
    assert not describe_missing(work, {"l*": ["link"]}, "/run/work")


def test_truncated_archive_is_rejected_and_leaves_the_existing_file(tmp_path: Path) -> None:
    archive = pack_bytes({"f": bytes(5000)})
    (tmp_path / "f").write_text("old")
    with pytest.raises(ArchiveError):
        extract([b"".join(archive.chunks())[:2000]], tmp_path, archive.digest)
    assert [path.read_text() for path in tmp_path.iterdir()] == ["old"]
    with pytest.raises(ArchiveError, match="does not match"):
        read_files(pack_bytes({"g": b""}).chunks(), archive.digest)


def test_memory_does_not_grow_with_file_size(tmp_path: Path) -> None:
    with (tmp_path / "big").open("wb") as file:
        file.truncate(48 << 20)
    tracemalloc.start()
    try:
        archive = pack_path("big", tmp_path)
        extract(archive.chunks(), tmp_path / "out", archive.digest)
        assert tracemalloc.get_traced_memory()[1] < 16 << 20
    finally:
        tracemalloc.stop()
