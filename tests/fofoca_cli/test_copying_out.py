"""Tests for `fofoca job cp` from a task that sends a malicious tar stream."""

import io
import os
import tarfile
from pathlib import Path

import pytest

from fofoca_cli.commands.cp import TarExtractor


def entry(name: str, kind: bytes = tarfile.REGTYPE, link: str = "", mode: int = 0o644) -> tarfile.TarInfo:
    made = tarfile.TarInfo(name)
    made.type = kind
    made.linkname = link
    made.mode = mode
    made.size = 4 if kind == tarfile.REGTYPE else 0
    return made


def unpack(target: Path, *entries: tarfile.TarInfo) -> TarExtractor:
    stream = io.BytesIO()
    with tarfile.open(fileobj=stream, mode="w") as tar:
        for member in entries:
            tar.addfile(member, io.BytesIO(b"data"))
    reader, writer = os.pipe()
    unpacking = TarExtractor(reader, target)
    with os.fdopen(writer, "wb") as pipe:
        pipe.write(stream.getvalue())
    unpacking.join()
    return unpacking


def test_files_and_links_are_extracted_under_new_name(tmp_path: Path) -> None:
    inside = (
        entry("old", tarfile.DIRTYPE, mode=0o755),
        entry("old/link", tarfile.SYMTYPE, "file"),
        entry("old/file"),
        entry("old/twin", tarfile.LNKTYPE, "old/file"),
        entry("old/none", tarfile.SYMTYPE, "not/there"),
    )
    assert unpack(tmp_path / "new", *inside).failed is None
    assert (tmp_path / "new/link").read_bytes() == b"data"
    assert os.readlink(tmp_path / "new/link") == "file"
    assert (tmp_path / "new/twin").stat().st_ino == (tmp_path / "new/file").stat().st_ino
    assert os.readlink(tmp_path / "new/none") == "not/there"


@pytest.mark.parametrize(
    "hostile",
    [
        (entry("../out"),),
        (entry("top/../../out"),),
        (entry("top/twin", tarfile.LNKTYPE, "../../out"),),
        (entry("top/device", tarfile.CHRTYPE),),
    ],
    ids=["above", "around", "hard link", "device"],
)
def test_escaping_paths_and_special_files_fail_extraction(tmp_path: Path, hostile: tuple[tarfile.TarInfo, ...]) -> None:
    target = tmp_path / "deep" / "target"
    target.mkdir(parents=True)
    (tmp_path / "out").write_bytes(b"untouched")
    assert unpack(target, *hostile).failed is not None
    assert_outside_untouched(tmp_path)


@pytest.mark.parametrize(
    "links",
    [
        (entry("top/link", tarfile.SYMTYPE, "../../.."), entry("top/link/out")),
        (entry("top/link", tarfile.SYMTYPE, "/"),),
        (entry("top/a", tarfile.SYMTYPE, "."), entry("top/a/b", tarfile.SYMTYPE, "../../../out")),
        (entry("top/b", tarfile.SYMTYPE, "a/../../out"), entry("top/a", tarfile.SYMTYPE, ".")),
    ],
    ids=["through a link", "absolute link", "link in a link", "by a later link"],
)
def test_escaping_symlinks_are_skipped_and_rest_is_extracted(
    tmp_path: Path, links: tuple[tarfile.TarInfo, ...]
) -> None:
    """An image's log file can be a link to /dev/stdout, and the rest of the directory must still be copied."""
    target = tmp_path / "deep" / "target"
    target.mkdir(parents=True)
    (tmp_path / "out").write_bytes(b"untouched")
    unpacked = unpack(target, *links, entry("top/file"))
    assert unpacked.failed is None
    assert len(unpacked.skipped_links) == 1
    assert (target / "top/file").read_bytes() == b"data"
    assert_outside_untouched(tmp_path)


def assert_outside_untouched(tmp_path: Path) -> None:
    target = tmp_path / "deep" / "target"
    assert (tmp_path / "out").read_bytes() == b"untouched"
    assert [path.name for path in tmp_path.iterdir()] in (["deep", "out"], ["out", "deep"])
    links = [path for path in target.rglob("*") if path.is_symlink()]
    assert all(Path(os.path.realpath(path)).is_relative_to(target) for path in links)


def test_set_id_bits_are_stripped(tmp_path: Path) -> None:
    assert unpack(tmp_path, entry("tool", mode=0o6755)).failed is None
    assert (tmp_path / "tool").stat().st_mode & 0o7000 == 0


def test_named_pipe_is_reported_and_not_created(tmp_path: Path) -> None:
    result = unpack(tmp_path, entry("pipe", tarfile.FIFOTYPE), entry("file"))
    assert (result.failed, result.skipped_pipes, os.listdir(tmp_path)) == (None, ["pipe"], ["file"])
