"""The client's rules for macOS and Windows, as far as Linux can run them."""

import os
import shutil
import socket
import stat

import pytest

from fofoca import gitignore, local_system, submitter
from fofoca.errors import ClientError
from fofoca.job_body import job_body


@pytest.fixture
def windows(monkeypatch):
    monkeypatch.setattr(local_system, "IS_LINUX", False)
    monkeypatch.setattr(local_system, "IS_WINDOWS", True)


@pytest.mark.parametrize(
    ("local", "remote"),
    [(r"C:\data\a.csv", "/c/data/a.csv"), (r"\\?\D:\x", "/d/x"), (r"a\b", "a/b"), ("/tmp", "/tmp"), ("a:b", "a:b")],
)
def test_windows_path_becomes_a_linux_path(windows, local, remote):
    assert local_system.linux_path(local) == remote


def test_only_words_that_are_local_paths_are_converted(windows, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "data").mkdir()
    command = [r".\go", r"data\in", r"--out=data\{n}", r"\d+", r"a\nb", r"cat data\in", "data"]
    body = job_body(command, {"artifacts": [r"out\*.csv"], "each_line": [r"data\1"]})
    assert body["argv"] == ["./go", "data/in", "--out=data/{n}", *command[3:]]
    assert (body["files"]["artifacts"], body["rows"]["values"]) == (["out/*.csv"], [["data/1"]])


def test_backslashes_stay_on_linux(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert job_body([r".\go"], {})["argv"] == [r".\go"]


@pytest.mark.parametrize(("content", "mode"), [(b"#!/bin/sh", 0o755), (b"\x7fELF", 0o755), (b"# text", 0o644)])
def test_content_decides_whether_a_windows_file_is_executable(windows, tmp_path, content, mode):
    path = tmp_path / "file.exe"
    path.write_bytes(content)
    path.chmod(0o777 ^ mode | 0o400)
    status = local_system.file_status(path)
    assert status.st_mode == stat.S_IFREG | mode
    assert (status.st_size, status.st_mtime_ns) == (len(content), path.stat().st_mtime_ns)


@pytest.mark.parametrize("command", [["sh", "go.sh"], ["./go.sh"], ["sh", "-c", "true && ./go.sh"]])
def test_script_with_crlf_is_refused(tmp_path, command):
    (tmp_path / "go.sh").write_bytes(b"#!/bin/sh\r\ntrue\r\n")
    submitter._check_line_endings(["python3", "go.sh"], tmp_path)
    with pytest.raises(ClientError, match="LF endings"):
        submitter._check_line_endings(command, tmp_path)


@pytest.mark.parametrize("ignores_case", [False, True])
def test_ignore_rules_follow_the_file_system_and_accept_backslashes(tmp_path, monkeypatch, ignores_case):
    monkeypatch.setattr(gitignore, "IS_WINDOWS", True)
    (tmp_path / ".fofocaignore").write_text("Data\\raw\n")
    if ignores_case:
        (tmp_path / ".FOFOCAIGNORE").symlink_to(".fofocaignore")
    rules = gitignore.rules_for(tmp_path, ".fofocaignore")
    matches = [rules.below(*name.split("/")).last_match(is_directory=True) for name in ("Data/raw", "data/RAW")]
    assert list(map(bool, matches)) == [True, ignores_case]


def test_only_linux_exports_its_search_path(monkeypatch):
    variables = {"PATH": "/bin", "SEED": "1"}
    assert local_system.exportable(variables) == variables
    monkeypatch.setattr(local_system, "IS_LINUX", False)
    assert local_system.exportable(variables) == {"SEED": "1"}


def test_stepwise_wait_keeps_the_timeout_of_a_socket(windows, monkeypatch):
    monkeypatch.setattr(local_system, "INTERRUPT_CHECK_S", 0.001)
    first, second = socket.socketpair()
    with first, second:
        first.settimeout(0.01)
        with pytest.raises(TimeoutError):
            local_system.receive(first, 1)
        second.send(b"ab")
        assert (local_system.receive(first, 1), first.gettimeout()) == (b"a", 0.01)


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("lsof"), reason="lsof is not installed")
def test_lsof_finds_the_open_files_without_proc(tmp_path, monkeypatch):
    monkeypatch.setattr(local_system, "IS_LINUX", False)
    (tmp_path / "read me").touch()
    with open(tmp_path / "read me"), open(tmp_path / "log", "a"):
        found = {os.path.basename(p): writes for p, writes in local_system.open_files().items() if str(tmp_path) in p}
    assert found == {"read me": False, "log": True}
