"""Tests for image uploads. A directory is converted to a tar, and a tar in any common compression is sent unchanged."""

import bz2
import gzip
import io
import lzma
import os
import subprocess
import tarfile
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from node.base.errors import InvalidValue
from node.images import upload


def tar_of(names: list[str]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name in names:
            entry = tarfile.TarInfo(name)
            entry.size = len(name)
            tar.addfile(entry, io.BytesIO(name.encode()))
    return buffer.getvalue()


@pytest.mark.parametrize("compress", [bytes, gzip.compress, bz2.compress, lzma.compress])
def test_tar_is_sent_unchanged_regardless_of_file_name(tmp_path: Path, compress: Callable[[bytes], bytes]) -> None:
    path = tmp_path / "image.anything"
    path.write_bytes(compress(tar_of(["bin/sh", "etc/passwd"])))
    assert b"".join(upload.read(path)) == path.read_bytes()


def test_directory_becomes_tar_without_user_names(tmp_path: Path) -> None:
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / "sh").write_text("x" * 1_000_000)
    (tmp_path / "link").symlink_to("bin/sh")
    os.mkfifo(tmp_path / "pipe")
    data = b"".join(upload.read(tmp_path))
    with tarfile.open(fileobj=io.BytesIO(data)) as tar:
        assert sorted(tar.getnames()) == [".", "./bin", "./bin/sh", "./link", "./pipe"]
        assert {entry.uname for entry in tar} == {""}
        assert tar.getmember("./bin/sh").size == 1_000_000


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (b"", "neither|directory or a tar"),
        (b"hello" * 200, "directory or a tar"),
        (gzip.compress(b"x" * 600, mtime=0), "a tar"),
    ],
)
def test_non_tar_file_is_rejected_immediately(tmp_path: Path, content: bytes, said: str) -> None:
    path = tmp_path / "file"
    path.write_bytes(content)
    with pytest.raises(InvalidValue, match=said):
        upload.read(path)


def test_truncated_gzip_is_rejected_immediately(tmp_path: Path) -> None:
    path = tmp_path / "image.tar.gz"
    path.write_bytes(gzip.compress(tar_of(["x"] * 50), mtime=0)[:40])
    with pytest.raises(InvalidValue, match=r"The archive is (truncated|damaged)"):
        upload.read(path)


def test_corrupted_gzip_is_rejected_immediately(tmp_path: Path) -> None:
    path = tmp_path / "image.tar.gz"
    compressed = gzip.compress(os.urandom(2000), mtime=0)
    path.write_bytes(compressed[:12] + b"\xff" * 400 + compressed[400:])
    with pytest.raises(InvalidValue, match=r"The archive is (truncated|damaged)"):
        upload.read(path)


def test_v7_tar_can_be_read_from_pipe(tmp_path: Path) -> None:
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/x").write_text("x" * 600_000)
    tar = subprocess.run(["tar", "-C", tmp_path, "--format=v7", "-c", "etc"], capture_output=True, check=True).stdout
    os.mkfifo(tmp_path / "pipe")
    writer = threading.Thread(target=(tmp_path / "pipe").write_bytes, args=(tar,))
    writer.start()
    assert b"".join(upload.read(tmp_path / "pipe")) == tar
    writer.join()


def test_missing_path_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(InvalidValue, match="No such file"):
        upload.read(tmp_path / "nothing")


@pytest.mark.slow
def test_closing_stream_early_leaks_no_thread(tmp_path: Path) -> None:
    (tmp_path / "big").write_bytes(bytes(5_000_000))
    before = threading.active_count()
    chunks = upload.read(tmp_path)
    next(chunks)
    chunks.close()  # type: ignore[attr-defined]
    for thread in threading.enumerate():
        if thread is not threading.main_thread() and thread.daemon:
            thread.join(2)
    assert threading.active_count() <= before
