"""Tests for detecting redirected input, and for reading it more than once."""

import os
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from fofoca.errors import ApiProblem
from fofoca.local_system import may_have_data
from fofoca_cli import task_input
from tests.waiting import eventually


def test_only_open_or_unread_input_may_have_data(tmp_path: Path) -> None:
    (tmp_path / "empty").touch()
    for path, expected in ((os.devnull, False), (tmp_path / "empty", False), ("/dev/zero", True), (__file__, True)):
        with open(path, "rb") as file:
            assert may_have_data(file.fileno()) is expected, path
    reader, writer = os.pipe()
    with open(reader, "rb", buffering=0) as pipe:
        assert may_have_data(reader)
        os.write(writer, b"x")
        os.close(writer)
        assert may_have_data(reader)
        pipe.read(1)
        assert not may_have_data(reader)


def test_only_the_latest_part_of_a_pipe_can_be_read_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_input, "KEPT_BYTES_MAX", 4)
    reader, writer = os.pipe()
    with open(reader, "rb"), open(writer, "wb", buffering=0) as pipe:
        source = task_input.RepeatableInput(reader)
        for offset, chunk in ((0, b"ab"), (2, b"cd"), (4, b"ef")):
            pipe.write(chunk)
            assert source.chunk_at(offset) == chunk
        pipe.close()
        assert [source.chunk_at(offset) for offset in (6, 2, 4, 6)] == [b"", b"cd", b"ef", b""]
        with pytest.raises(OSError, match="Redirect it from a file"):
            source.chunk_at(0)


def test_file_is_read_from_its_position_which_stays(tmp_path: Path) -> None:
    (tmp_path / "lines").write_bytes(b"1\n2\n")
    with open(tmp_path / "lines", "rb", buffering=0) as file:
        file.read(2)
        source = task_input.RepeatableInput(file.fileno())
        assert [source.chunk_at(offset) for offset in (0, 2, 0)] == [b"2\n", b"", b"2\n"]
        assert file.read() == b"2\n"


@pytest.mark.parametrize("statuses", [(403,), (503, 403)])
def test_job_is_cancelled_if_a_running_task_cannot_get_its_input(
    agent: Any, monkeypatch: pytest.MonkeyPatch, statuses: tuple[int, ...]
) -> None:
    monkeypatch.setattr(task_input, "LOST_ATTEMPT_S", 0.0)
    agent.prepare("GET", "/v1/jobs/1", {"tasks": [{"index": 0, "attempt": 1, "state": "running"}]})
    agent.prepare("POST", "/v1/jobs/1/exec", *(ApiProblem(status, {}) for status in statuses))
    with open(__file__, "rb") as file, closing(task_input.InputForwarder(agent, 1, file.fileno())) as forwarder:
        eventually("the job is cancelled", lambda: ("DELETE", "/v1/jobs/1", None) in agent.requests)
    assert "status 403" in forwarder.failure
