"""Tests for `fofoca job cp` into a task. An unreadable local file must not look like a successful copy."""

import os
import tarfile
import threading
from collections.abc import Callable, Iterator
from io import BytesIO
from pathlib import Path
from types import SimpleNamespace

import pytest

from fofoca.tar.members import TarError
from fofoca_cli.commands import cp
from fofoca_cli.support.exit_codes import CommandError
from node.base.errors import AgentUnreachable
from node.containers.runtime import copy_files


class Session:
    """A fake exec session that collects its input. `complete` is set when the input reaches EOF."""

    def __init__(self) -> None:
        self.received = b""
        self.complete = False
        self._done = threading.Event()

    def feed(self, read: Callable[[int], bytes]) -> None:
        def run() -> None:
            try:
                while piece := read(1000):
                    self.received += piece
                self.complete = True
            except OSError:
                pass
            self._done.set()

        threading.Thread(target=run, daemon=True).start()

    def close(self) -> None:
        self._done.set()

    def output(self) -> Iterator[tuple[bytes, bytes, int | None]]:
        assert self._done.wait(10)
        if not self.complete:
            raise AgentUnreachable("here", "the session is closed")
        yield b"", b"", 0


@pytest.fixture
def source(tmp_path: Path) -> Path:
    (tmp_path / "source").mkdir()
    for name in "abc":
        (tmp_path / "source" / name).write_text(name * 100)
    return tmp_path / "source"


def test_directory_is_copied_completely(source: Path) -> None:
    session = Session()
    cp.put(session, str(source))  # type: ignore[arg-type]
    with tarfile.open(fileobj=BytesIO(session.received)) as tar:
        assert sorted(tar.getnames()) == ["source", "source/a", "source/b", "source/c"]


def test_unreadable_file_is_named_and_copy_is_aborted(source: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def unreadable(_writer: object, entry: tarfile.TarInfo) -> tarfile.TarInfo:
        if entry.name.endswith("/b"):
            raise PermissionError(13, "Permission denied", "source/b")
        return entry

    monkeypatch.setattr(cp.TarWriter, "_reset_owner", unreadable)
    session = Session()
    with pytest.raises(CommandError, match=r"Cannot copy all of .* Permission denied: 'source/b'"):
        cp.put(session, str(source))  # type: ignore[arg-type]
    assert not session.complete


def put(target: Path, monkeypatch: pytest.MonkeyPatch, entry: tarfile.TarInfo) -> None:
    """Extract one entry with the code that runs inside a task."""
    stream = BytesIO()
    with tarfile.open(fileobj=stream, mode="w") as tar:
        tar.addfile(entry)
    monkeypatch.setattr(copy_files.sys, "stdin", SimpleNamespace(buffer=BytesIO(stream.getvalue())))
    copy_files.put(str(target))


def test_unprivileged_extraction_strips_set_id_bits_and_stays_inside_target(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    target = tmp_path / "target"
    target.mkdir()
    tool = tarfile.TarInfo("tool")
    tool.mode = 0o6777
    put(target, monkeypatch, tool)
    assert (target / "tool").stat().st_mode & 0o7777 == 0o755
    with pytest.raises(TarError, match="outside the destination"):
        put(target, monkeypatch, tarfile.TarInfo("../out"))
    put(target, monkeypatch, tarfile.TarInfo("/absolute"))
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["absolute", "target", "tool"]


def archive(**files: bytes) -> bytes:
    stream = BytesIO()
    with tarfile.open(fileobj=stream, mode="w") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            tar.addfile(entry, BytesIO(content))
    return stream.getvalue()


def extract(target: Path, monkeypatch: pytest.MonkeyPatch, data: bytes) -> dict[str, bytes]:
    monkeypatch.setattr(copy_files.sys, "stdin", SimpleNamespace(buffer=BytesIO(data)))
    copy_files.put(str(target))
    return {path.name: path.read_bytes() for path in target.iterdir()}


def test_file_is_replaced_only_when_complete_and_its_links_keep_their_content(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "a").write_bytes(b"old")
    (tmp_path / "hard").hardlink_to(tmp_path / "a")
    with pytest.raises(TarError, match="truncated"):
        extract(tmp_path, monkeypatch, archive(a=bytes(300_000))[:100_000])
    assert extract(tmp_path, monkeypatch, archive()) == {"a": b"old", "hard": b"old"}
    assert extract(tmp_path, monkeypatch, archive(a=b"new")) == {"a": b"new", "hard": b"old"}


def test_archive_with_hard_links_can_be_extracted_twice(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    link = tarfile.TarInfo("b")
    link.type = tarfile.LNKTYPE
    link.linkname = "a"
    for content in (b"first", b"second"):
        data = archive(a=content)[:1024] + link.tobuf() + archive()
        assert extract(tmp_path, monkeypatch, data) == {"a": content, "b": content}


@pytest.mark.parametrize("rest", [b"", b"b", b"x" * 2048], ids=["nothing", "part of a header", "no header"])
def test_archive_without_end_marker_is_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rest: bytes) -> None:
    with pytest.raises(TarError, match=r"truncated|damaged"):
        extract(tmp_path, monkeypatch, archive(a=b"a", b=b"b")[:1024] + rest)


def test_local_files_lose_set_id_bits_and_shared_write_access(source: Path) -> None:
    (source / "a").chmod(0o6777)
    session = Session()
    cp.put(session, str(source))  # type: ignore[arg-type]
    with tarfile.open(fileobj=BytesIO(session.received)) as tar:
        assert tar.getmember("source/a").mode == 0o755


def test_root_restores_modes_times_and_pipes_of_an_exported_directory(
    source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def attributes(top: Path) -> dict[Path, tuple[int, float]]:
        return {path.relative_to(top): (path.lstat().st_mode, path.lstat().st_mtime) for path in (top, *top.rglob("*"))}

    monkeypatch.setattr(os, "geteuid", lambda: 0)
    (source / "shared").mkdir()
    (source / "shared/hard").hardlink_to(source / "a")
    (source / "link").symlink_to("b")
    os.mkfifo(source / "pipe")
    for name, mode in {".": 0o1777, "shared": 0o2775, "a": 0o664, "b": 0o4750, "pipe": 0o622}.items():
        (source / name).chmod(mode)
    for path in (source, *source.rglob("*")):
        os.utime(path, (1000, 1000), follow_symlinks=False)
    exported = BytesIO()
    with monkeypatch.context() as patch:
        patch.setattr(copy_files.sys, "stdout", SimpleNamespace(buffer=exported))
        copy_files.get(f"{source}/.")
    (target := tmp_path / "target").mkdir()
    for _ in range(2):  # The second import overwrites the first.
        monkeypatch.setattr(copy_files.sys, "stdin", SimpleNamespace(buffer=BytesIO(exported.getvalue())))
        copy_files.put(str(target))
        assert attributes(target) == attributes(source)
