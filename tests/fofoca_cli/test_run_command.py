"""Tests for `fofoca run`, which exits with the job's exit code."""

import json
import os
from collections.abc import Callable
from typing import Any

import pytest

from fofoca.transport.agents import ApiResponse

EMPTY_LOG = ApiResponse(200, {"x-next-offset": "0", "x-ended": "1"}, b"")


def task(index: int = 0, state: str = "succeeded", **result: Any) -> dict[str, Any]:
    return {"index": index, "state": state, "node": "n1", **result}


def prepare(agent: Any, state: str, *tasks: dict[str, Any]) -> None:
    agent.prepare("POST", "/v1/jobs?attached=1", {"id": 1, "home": "n1"})
    agent.prepare("GET", "/v1/jobs/1", {"id": 1, "name": "true", "state": state, "tasks": list(tasks)})
    agent.prepare("GET", "/v1/jobs/1/logs", EMPTY_LOG)


@pytest.mark.parametrize(
    ("state", "tasks", "code"),
    [
        ("succeeded", [task()], 0),
        ("failed", [task(state="failed", exit_code=7)], 7),
        ("failed", [task(0, "failed", exit_code=3), task(1), task(2, "failed", exit_code=5)], 5),
        ("failed", [task(state="failed", exit_code=137)], 137),
        ("failed", [task(state="failed", exit_code=-1)], 1),
        ("cancelled", [task(state="cancelled")], 1),
        ("lost", [task(state="lost")], 1),
    ],
)
def test_exit_code_comes_from_tasks(
    fofoca: Callable[..., Any], agent: Any, state: str, tasks: list[dict[str, Any]], code: int
) -> None:
    prepare(agent, state, *tasks)
    assert fofoca("run", "--image", "x", "--", "true").code == code


@pytest.mark.parametrize(("data", "code"), [(b"", 0), (b"line\n", 2)])
def test_input_is_refused_during_an_upgrade(
    fofoca: Callable[..., Any], agent: Any, monkeypatch: pytest.MonkeyPatch, data: bytes, code: int
) -> None:
    prepare(agent, "succeeded", task())
    agent.prepare("GET", "/v1/cluster/version", {"active": 10})
    reader, writer = os.pipe()
    with open(reader) as stdin, open(writer, "wb", buffering=0) as pipe:
        monkeypatch.setattr("sys.stdin", stdin)
        pipe.write(data)
        assert fofoca("run", "--image", "x", "--", "true").code == code


def test_stdout_and_stderr_stay_separate(fofoca: Callable[..., Any], agent: Any) -> None:
    prepare(agent, "succeeded", task())
    written = {"stdout": b"out\n", "stderr": b"err\n"}
    original_get = agent.get

    def get(path: str, **query: Any) -> ApiResponse:
        if path.endswith("/logs"):
            return ApiResponse(200, {"x-next-offset": "4", "x-ended": "1"}, written[query["stream"]])
        reply: ApiResponse = original_get(path, **query)
        return reply

    agent.get = get
    result = fofoca("run", "--image", "x", "--", "true")
    assert (result.code, result.out, result.err) == (0, "out\n", "err\n")


def test_failure_is_reported_unless_quiet(fofoca: Callable[..., Any], agent: Any) -> None:
    prepare(agent, "failed", task(state="failed", exit_code=7, reason="exit code 7"))
    assert (
        fofoca("run", "--image", "x", "--", "false").err == "fofoca: job 1 (true) failed: task 0 on n1: exit code 7\n"
    )
    assert fofoca("run", "-q", "--image", "x", "--", "false").err == ""


def test_interrupt_cancels_job(fofoca: Callable[..., Any], agent: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    prepare(agent, "cancelled", task(state="cancelled"))
    agent.prepare("DELETE", "/v1/jobs/1", {})

    def interrupted(*_: Any) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("fofoca_cli.commands.run._wait", interrupted)
    assert fofoca("run", "--image", "x", "--", "sleep", "9").code == 130
    assert ("DELETE", "/v1/jobs/1", None) in agent.requests


def test_missing_output_turns_success_into_exit_code_74(fofoca: Callable[..., Any], agent: Any) -> None:
    gap = {"stream": "stdout", "start": 1000, "end": 3000, "why": "its node's disk did not take them", "attempt": 1}
    torn = ApiResponse(200, {"x-next-offset": "3000", "x-ended": "1", "x-gaps": json.dumps([gap])}, b"")
    prepare(agent, "succeeded", task())
    agent.prepare("GET", "/v1/jobs/1/logs", torn, EMPTY_LOG)
    result = fofoca("run", "--image", "x", "--", "true")
    assert result.code == 74
    assert "2,000 bytes of stdout between byte 1,000 and byte 3,000 are missing: its node's disk" in result.err
    prepare(agent, "failed", task(state="failed", exit_code=7))
    agent.prepare("GET", "/v1/jobs/1/logs", torn, EMPTY_LOG)
    assert fofoca("run", "--image", "x", "--", "true").code == 7


def test_nothing_is_submitted_without_command(fofoca: Callable[..., Any], agent: Any) -> None:
    assert fofoca("run").code == 2
    assert agent.requests == []
