"""Tests for the errors of `fofoca volume ls` and `fofoca volume import`."""

from __future__ import annotations

import subprocess
import sys
import tarfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from node.cli import archive_input
from node.command_support.exit_codes import CommandError
from node.containers.runtime import copy_files

ARCHIVE = tarfile.TarInfo("d/s").tobuf() + bytes(1024)


@pytest.mark.parametrize(
    ("role", "owner", "refused"),
    [("user", "bo", True), ("user", "ana", False), ("operator", "bo", False), ("admin", "bo", False)],
)
def test_only_operators_list_another_users_volumes(
    fofoca: Any, agent: Any, role: str, owner: str, refused: bool
) -> None:
    agent.prepare("GET", "/v1/version", {"user": "ana", "role": role})
    agent.prepare("GET", "/v1/volumes", [])
    result = fofoca("volume", "ls", "--owner", owner)
    assert (result.code, "Only operators can list" in result.err) == (2 if refused else 0, refused)


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (ARCHIVE, "d/s is a file in the archive, but a directory in the volume"),
        (b"junk", "the input is not a tar archive"),
        (b"junk" * 500, "the input is not a tar archive"),
        (tarfile.TarInfo("a").tobuf(), "the archive is truncated or damaged at byte 512"),
    ],
    ids=["conflict", "short text", "long text", "truncated"],
)
def test_import_error_names_the_volume_and_the_cause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, data: bytes, reason: str
) -> None:
    volume, source = tmp_path / "volume", tmp_path / "input"
    (volume / "d/s").mkdir(parents=True)
    source.write_bytes(data)
    command = [sys.executable, "-I", copy_files.__file__, "0", "put", str(volume)]
    copy = subprocess.run(command, input=data, capture_output=True, check=False)
    session: Any = SimpleNamespace(feed=lambda _read: None, output=lambda: [(b"", copy.stderr, copy.returncode)])
    monkeypatch.setattr(archive_input, "MOUNT_POINT", str(volume))
    with source.open() as stdin:
        monkeypatch.setattr(sys, "stdin", stdin)
        with pytest.raises(CommandError, match=f"^Cannot import into the volume data: {reason}"):
            archive_input.put_archive(session, "data")
