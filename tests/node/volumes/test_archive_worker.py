"""A volume's archive preserves its files, agrees with GNU tar, and cannot reach outside the volume."""

import os
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from node.volumes import archive_worker, staging
from node.volumes.transfer import WORKER

pytestmark = pytest.mark.root(confined=True)
END = bytes(1024)


def worker(action: str, directory: Path, data: bytes = b"", advice: str = "") -> subprocess.CompletedProcess[bytes]:
    directory.mkdir(exist_ok=True)
    command = [sys.executable, "-I", "-S", str(WORKER), action, str(directory), advice]
    return subprocess.run(command, input=data, capture_output=True, check=False)


def member(name: str, kind: bytes = tarfile.REGTYPE, **fields: object) -> bytes:
    entry = tarfile.TarInfo(name)
    entry.type = kind
    for field, value in fields.items():
        setattr(entry, field, value)
    return entry.tobuf()


def describe(top: Path) -> dict[str, object]:
    files: dict[str, object] = {}
    for path in (top, *top.rglob("*")):
        status = path.lstat()
        content = os.readlink(path) if path.is_symlink() else path.read_bytes() if path.is_file() else None
        names = os.listxattr(path, follow_symlinks=False)
        files[str(path.relative_to(top))] = (
            (status.st_mode, status.st_uid, status.st_gid, status.st_nlink, status.st_mtime_ns, content),
            status.st_blocks < 1000,
            {name: os.getxattr(path, name, follow_symlinks=False) for name in names},
        )
    return files


@pytest.fixture
def volume(tmp_path: Path) -> Path:
    top = tmp_path / "volume"
    (top / "d" / ("long" * 40)).mkdir(parents=True)
    for name in ("sparse", "d/spärse-" + "x" * 120):
        with (top / name).open("wb") as file:
            file.seek(3 << 20)
            file.write(b"middle")
            file.truncate((8 << 20) + 5)
    (top / os.fsdecode(b"latin-\xe9")).write_text("x")
    (top / "program").write_text("text")
    os.chown(top / "program", 1000, 65535)
    (top / "program").chmod(0o4750)
    for name in ("program", "sparse", "d"):
        os.setxattr(top / name, "user.binary", b"\0\xff\n")
    os.link(top / "sparse", top / "z-hard")
    (top / "link").symlink_to("/etc/passwd")
    os.mkfifo(top / "pipe")
    os.mknod(top / "whiteout", 0o20000)
    return top


@pytest.mark.parametrize("action", ["unpack", "merge"])
def test_round_trip_preserves_files_and_agrees_with_gnu_tar(volume: Path, tmp_path: Path, action: str) -> None:
    archive = worker("pack", volume).stdout
    assert len(archive) < 100_000
    options = ["--xattrs", "--numeric-owner", "--sparse", "--format=posix"]
    from_gnu = subprocess.run(["tar", "-c", *options, "-C", volume, "."], capture_output=True, check=True).stdout
    for name, data in (("ours", archive), ("theirs", from_gnu)):
        assert worker(action, tmp_path / name, data).stderr == b""
        assert describe(tmp_path / name) == describe(volume)
    (tmp_path / "gnu").mkdir()
    subprocess.run(["tar", "-xp", *options[:2], "-C", tmp_path / "gnu"], input=archive, check=True)
    assert describe(tmp_path / "gnu") == describe(volume)


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (member("d") + END, "d is a file in the archive, but a directory in the volume"),
        (b"junk", "the input is not a tar archive"),
        (b"junk" * 500, "the input is not a tar archive"),
        (member("a"), "truncated: its end marker is missing"),
        (member("program", size=5000) + b"new", "truncated: it ends in the middle of an entry"),
        (member("../a") + END, "outside the volume"),
    ],
    ids=["conflict", "short text", "long text", "no end", "cut file", "parent"],
)
def test_bad_archive_is_explained_and_leaves_old_files(volume: Path, data: bytes, reason: str) -> None:
    result = worker("merge", volume, data)
    assert (result.returncode, reason in result.stderr.decode()) == (1, True), result.stderr
    assert ((volume / "program").read_text(), list(volume.glob(".fofoca*"))) == ("text", [])


def test_links_and_devices_cannot_reach_outside_the_volume(tmp_path: Path) -> None:
    (outside := tmp_path / "outside").mkdir()
    (outside / "secret").touch()
    worker("unpack", tmp_path / "v", member("way", tarfile.SYMTYPE, linkname=str(outside)) + member("way/x") + END)
    worker("unpack", tmp_path / "v", member("hard", tarfile.LNKTYPE, linkname=str(outside / "secret")) + END)
    device = worker("unpack", tmp_path / "v", member("null", tarfile.CHRTYPE, devmajor=1, devminor=3) + END)
    assert (device.returncode, b"devices are omitted" in device.stderr) == (0, True)
    assert (os.listdir(outside), os.listdir(tmp_path / "v")) == (["secret"], ["way"])


CHANGES = (
    member("program") * 2
    + member("new/deep/file")
    + member("link", tarfile.DIRTYPE)
    + member("link/file")
    + member("sparse", tarfile.LNKTYPE, linkname="program")
)


@pytest.mark.parametrize(
    "ending",
    [b"", member("cut", size=5000), member("d") + END, member("x", tarfile.LNKTYPE, linkname="absent") + END],
    ids=["no end", "cut file", "conflict", "dangling link"],
)
def test_failed_merge_changes_no_file(volume: Path, ending: bytes) -> None:
    before = describe(volume)
    assert worker("merge", volume, CHANGES + ending).returncode == 1
    assert describe(volume) | {".": None} == before | {".": None}


def test_merge_replaces_only_the_files_of_the_archive(volume: Path) -> None:
    assert staging.PENDING == archive_worker.PENDING
    (volume / staging.PENDING / "0").mkdir(parents=True)
    assert worker("merge", volume, CHANGES + END).returncode == 0
    assert [(volume / name).read_text() for name in ("program", "new/deep/file", "link/file", "sparse")] == [""] * 4
    assert (volume / "z-hard").stat().st_size > 8 << 20
    assert not (volume / staging.PENDING).exists()


@pytest.mark.parametrize("kind", [tarfile.REGTYPE, tarfile.DIRTYPE])
def test_inexact_merge_is_refused_and_changes_nothing(tmp_path: Path, kind: bytes) -> None:
    archive = member("first") + member("second", kind, uid=70_000) + END
    refused = worker("merge", tmp_path, archive, "Accept it")
    assert (refused.returncode, refused.stderr.endswith(b"Accept it\n"), os.listdir(tmp_path)) == (1, True, [])
    assert worker("merge", tmp_path, archive).returncode == 0
