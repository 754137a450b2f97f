"""Tests for `fofoca logs`."""

import json
import os
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

from fofoca.transport.agents import ApiResponse
from fofoca_cli import task_output, timed_output
from node.base.errors import AgentUnreachable, ApiProblem
from node.base.log_streams import join_offsets


def piece(data: bytes, end: int, ended: bool) -> ApiResponse:
    return ApiResponse(200, {"x-next-offset": str(end), "x-ended": "1" if ended else "0"}, data)


@pytest.fixture
def one_task(agent: Any) -> Any:
    agent.prepare("GET", "/v1/jobs/1", {"id": 1, "runs": [], "tasks": [{"index": 0}]})
    return agent


def test_output_bytes_are_passed_through(fofoca: Callable[..., Any], one_task: Any) -> None:
    one_task.prepare("GET", "/v1/jobs/1/logs", piece(b"a\nb", 3, False), piece(b"c", 4, True))
    assert fofoca("logs", "1", "--stdout").out == "a\nbc"
    assert [given["offset"] for _, path, given in one_task.requests if path.endswith("logs")] == [0, 3]


def test_stdout_is_printed_before_stderr(fofoca: Callable[..., Any], one_task: Any) -> None:
    one_task.prepare("GET", "/v1/jobs/1/logs", piece(b"out\n", 4, True), piece(b"err\n", 4, True))
    assert fofoca("logs", "1").out == "out\nerr\n"
    assert [given["stream"] for _, path, given in one_task.requests if path.endswith("logs")] == ["stdout", "stderr"]


def test_lines_of_several_tasks_are_prefixed(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("GET", "/v1/jobs/1", {"id": 1, "runs": [], "tasks": [{"index": 3}, {"index": 4}]})
    responses = [piece(b"one\ntw", 6, False), piece(b"o", 7, True), piece(b"", 0, True), piece(b"x\n", 2, True)]
    agent.prepare("GET", "/v1/jobs/1/logs", *responses, piece(b"", 0, True))
    assert fofoca("logs", "1").out == "[3] one\n[3] two\n[4] x\n"


@pytest.mark.parametrize(("size", "between"), [(100_000, ""), (1 << 20, "\n[3] ")])
def test_long_line_has_a_prefix_only_at_the_start_of_a_line(fofoca, agent, size: int, between: str) -> None:
    agent.prepare("GET", "/v1/jobs/1", {"id": 1, "runs": [], "tasks": [{"index": 3}, {"index": 4}]})
    responses = [piece(b"x" * size, size, False), piece(b"y", size + 1, True), piece(b"z" * size, size, True)]
    agent.prepare("GET", "/v1/jobs/1/logs", *responses)
    expected = f"[3] X{between}y\n[4] Z\n"
    assert fofoca("logs", "1", "--stdout").out.replace("x" * size, "X").replace("z" * size, "Z") == expected


def both_streams(stdout: bytes, stderr: bytes, other_headers: dict[str, str]) -> ApiResponse:
    offset = join_offsets({"stdout": len(stdout), "stderr": len(stderr)})
    headers = {"x-next-offset": offset, "x-size": str(len(stdout + stderr)), "x-attempt": "1", "x-newest-attempt": "1"}
    return ApiResponse(200, headers | other_headers, stdout + stderr)


@pytest.mark.parametrize(
    "insufficient",
    [
        both_streams(b"a", b"", {"x-size": "2"}),
        both_streams(b"a" * task_output.SHORT_BYTES, b"", {}),  # The size then excludes stderr.
        both_streams(b"a", b"", {"x-gaps": "[{}]"}),
        both_streams(b"a", b"", {"x-newest-attempt": "2"}),
        ApiProblem(503, {"title": "unreachable"}),
    ],
    ids=["long", "at the limit", "gap", "earlier attempt", "error"],
)
def test_many_tasks_take_one_request_each_if_that_is_sufficient(
    fofoca: Callable[..., Any], agent: Any, insufficient: ApiResponse | ApiProblem
) -> None:
    agent.prepare("GET", "/v1/jobs/1", {"id": 1, "runs": [], "tasks": [{"index": index} for index in range(10)]})
    separate = piece(b"out\n", 4, True), piece(b"err\n", 4, True)
    agent.prepare("GET", "/v1/jobs/1/logs", insufficient, *separate, both_streams(b"out", b"err", {}))
    assert fofoca("logs", "1").out == "".join(f"[{index}] out\n[{index}] err\n" for index in range(10))
    assert sum(path.endswith("logs") for _, path, _ in agent.requests) == 3 + 9


def test_follow_stops_when_task_finishes(fofoca: Callable[..., Any], one_task: Any) -> None:
    one_task.prepare("GET", "/v1/jobs/1/logs", piece(b"a", 1, False), piece(b"", 1, False), piece(b"b", 2, True))
    assert fofoca("logs", "-f", "1").out == "ab"


def test_following_keeps_stderr_out_of_the_prefixed_lines_of_stdout(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare(
        "GET", "/v1/jobs/1", {"id": 1, "runs": [], "state": "succeeded", "tasks": [{"index": 3}, {"index": 4}]}
    )
    first_poll = [piece(b"abc", 3, False), piece(b"WARN\n", 5, True), piece(b"out", 3, True), piece(b"err\n", 4, True)]
    agent.prepare("GET", "/v1/jobs/1/logs", *first_poll, piece(b"def\n", 7, True))
    assert sorted(fofoca("logs", "-f", "1").out.splitlines()) == ["[3] WARN", "[3] abcdef", "[4] err", "[4] out"]
    streams = [given["stream"] for _, path, given in agent.requests if path.endswith("logs")]
    assert streams == ["stdout", "stderr", "stdout", "stderr", "stdout"]


def test_single_array_task_is_requested_directly(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("GET", "/v1/jobs/1.3", {"id": 1, "runs": [], "tasks": [{"index": 3}]})
    agent.prepare("GET", "/v1/jobs/1/logs", piece(b"x", 1, True))
    assert fofoca("logs", "1", "--task", "3", "--stderr").out == "x"
    assert agent.requests[1][2] == {
        "task": 3,
        "stream": "stderr",
        "offset": 0,
        "limit": 1 << 20,
        "alone": 1,
        "whole": 1,
    }


def test_logs_stop_at_initial_output_size(fofoca: Callable[..., Any], one_task: Any) -> None:
    sized = [piece(b"ab", end, False)._replace(headers={"x-next-offset": str(end), "x-size": "4"}) for end in (2, 4, 6)]
    one_task.prepare("GET", "/v1/jobs/1/logs", *sized)
    assert fofoca("logs", "1", "--stdout").out == "abab"


def test_attempt_is_selected_by_number_or_previous(fofoca: Callable[..., Any], one_task: Any) -> None:
    response = piece(b"old", 3, True)._replace(headers={"x-next-offset": "3", "x-ended": "1", "x-attempt": "2"})
    for words, expected_attempt in ((("--attempt", "2"), 2), (("--previous",), "previous")):
        one_task.requests.clear()
        one_task.prepare("GET", "/v1/jobs/1/logs", response)
        assert fofoca("logs", "1", *words).out == "oldold"
        given = [given for _, path, given in one_task.requests if path.endswith("logs")]
        assert [(query["attempt"], query["alone"]) for query in given] == [(expected_attempt, 1), (2, 1)]
    assert fofoca("logs", "1", "--attempt", "2", "--previous").code == 2


def test_both_streams_come_from_last_attempt_with_output(fofoca: Callable[..., Any], one_task: Any) -> None:
    headers = {"x-next-offset": "6", "x-ended": "1", "x-attempt": "2", "x-newest-attempt": "3"}
    one_task.prepare("GET", "/v1/jobs/1/logs", piece(b"FATAL\n", 6, True)._replace(headers=headers))
    result = fofoca("logs", "1")
    assert (result.code, result.err) == (0, "fofoca: Attempt 3 has no output yet. Showing attempt 2.\n")
    assert [given.get("attempt") for _, path, given in one_task.requests if path.endswith("logs")] == [None, 2]


@pytest.mark.parametrize(
    ("gap", "newest", "words", "code"),
    [
        ({"start": 5, "end": 9}, 1, (), 74),
        ({"start": 5, "end": None}, 1, (), 74),
        ({"start": 5, "end": None}, 2, ("-f",), 0),
        ({"start": 5, "end": None}, 2, ("--attempt", "1"), 74),
    ],
)
def test_missing_output_is_reported_and_sets_exit_code(
    fofoca: Callable[..., Any], one_task: Any, gap: dict[str, Any], newest: int, words: tuple[str, ...], code: int
) -> None:
    """The exit code stays 0 if only the possible tail of a lost attempt is missing and the command follows the next
    attempt.
    """
    gaps = json.dumps([{"stream": "stdout", "why": "n2 is gone", "attempt": 1, **gap}])
    headers = {"x-next-offset": "9", "x-ended": "1", "x-newest-attempt": str(newest), "x-gaps": gaps}
    one_task.prepare("GET", "/v1/jobs/1/logs", piece(b"", 9, True)._replace(headers=headers))
    result = fofoca("logs", "1", "--stdout", *words)
    assert result.code == code
    assert "n2 is gone" in result.err


BROKEN = AgentUnreachable("n1", "the connection broke")


@pytest.mark.parametrize("words", [("--stdout",), ("--stdout", "-f")])
def test_logs_resume_after_agent_connection_breaks(
    fofoca: Callable[..., Any], one_task: Any, words: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_output, "RETRY_S", 0.0)
    unreachable = ApiProblem(503, {"detail": "n1 does not answer"})
    one_task.prepare("GET", "/v1/jobs/1/logs", piece(b"ab", 2, False), BROKEN, unreachable, piece(b"cd", 4, True))
    result = fofoca("logs", "1", *words)
    assert (result.out, result.err, result.code) == ("abcd", "", 0)


@pytest.mark.parametrize("timed", [(), ("--timestamps",)])
def test_unavailable_remainder_is_reported_with_exit_code(
    fofoca: Callable[..., Any], one_task: Any, timed: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_output, "RESUME_TIMEOUT_S", 0.0)
    one_task.prepare("GET", "/v1/jobs/1/logs", stamped("01.000Z a"), BROKEN)
    result = fofoca("logs", "1", *timed)
    assert ("a\n" in result.out, result.code) == (True, 74)
    assert "the connection broke" in result.err


def test_logs_fail_immediately_if_first_request_fails(fofoca: Callable[..., Any], one_task: Any) -> None:
    one_task.prepare("GET", "/v1/jobs/1/logs", BROKEN)
    assert fofoca("logs", "1").code not in (0, 74)


def test_slow_reader_gets_all_output_and_sends_keepalives(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_output, "KEEPALIVE_INTERVAL_S", 0.02)
    read_end, write_end = os.pipe()
    notified = threading.Event()
    received = bytearray()

    def read() -> None:
        notified.wait(10)  # read nothing before the first keepalive
        while piece := os.read(read_end, 65536):
            received.extend(piece)

    reader = threading.Thread(target=read)
    reader.start()
    task_output.write_with_keepalive(write_end, b"x" * 300_000, notified.set, always=True)
    os.close(write_end)
    reader.join()
    os.close(read_end)
    assert len(received) == 300_000


def stamped(*lines: str, ended: bool = False, **headers: str) -> ApiResponse:
    text = "".join(f"2026-12-23T13:00:{line}\n" for line in lines).encode()
    return ApiResponse(200, {"x-next-offset": str(len(text)), "x-ended": "1" if ended else "0", **headers}, text)


def instances(*jobs: int) -> dict[str, Any]:
    return {"name": "web", "owner": "ana", "instances": [{"job": job} for job in jobs]}


def test_service_logs_merge_instances_by_timestamp(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("GET", "/v1/services/web", instances(7, 8))
    agent.prepare("GET", "/v1/jobs/7/logs", stamped("01.000Z a", "04.000Z d", ended=True), stamped(ended=True))
    agent.prepare("GET", "/v1/jobs/8/logs", stamped("03.000Z c", ended=True), stamped("02.000Z b", ended=True))
    assert fofoca("logs", "web").out == "[7] a\n[8] b\n[8] c\n[7] d\n"
    agent.prepare("GET", "/v1/jobs/7/logs", stamped("01.000Z a", ended=True))
    agent.prepare("GET", "/v1/jobs/8/logs", stamped(ended=True))
    assert fofoca("logs", "web", "--stdout", "-t").out == "[7] 2026-12-23T13:00:01.000Z a\n"


def test_following_service_includes_new_instances_until_removal(
    fofoca: Callable[..., Any], agent: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timed_output, "DISCOVERY_INTERVAL_S", 0.0)
    gone = ApiProblem(404, {"detail": "no service web"})
    agent.prepare("GET", "/v1/services/web", instances(7), instances(7), instances(7, 8), gone)
    agent.prepare("GET", "/v1/jobs/7/logs", stamped("01.000Z a"), stamped("02.000Z b", ended=True))
    agent.prepare("GET", "/v1/jobs/8/logs", stamped("03.000Z c"), stamped("04.000Z d", ended=True))
    assert fofoca("logs", "web", "-f").out == "[7] a\n[7] b\n[8] c\n[8] d\n"


def test_instance_with_unreachable_home_does_not_hide_others(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("GET", "/v1/services/web", instances(7, 8))
    agent.prepare("GET", "/v1/jobs/7/logs", ApiProblem(503, {"detail": "n3 does not answer"}))
    agent.prepare("GET", "/v1/jobs/8/logs", stamped("01.000Z a", ended=True))
    result = fofoca("logs", "web", "--stdout")
    assert (result.code, result.out, result.err) == (74, "[8] a\n", "fofoca: 7: n3 does not answer\n")


def test_tail_covers_both_streams(fofoca: Callable[..., Any], one_task: Any) -> None:
    responses = stamped("01.000Z a", "04.000Z d", ended=True), stamped("02.000Z b", "03.000Z c", ended=True)
    one_task.prepare("GET", "/v1/jobs/1/logs", *responses)
    assert fofoca("logs", "1", "--tail", "2", "--since", "1h").out == "c\nd\n"
    given = one_task.requests[-1][2]
    assert (given["tail"], given["timestamps"]) == (2, 1)
    assert 3590 < time.time() - given["since"] < 3610
    assert "Use an age or a point in time" in fofoca("logs", "1", "--since", "soon").err


@pytest.mark.parametrize("options", [(), ("--follow",)])
def test_progress_bar_is_one_line_in_its_place(fofoca: Callable[..., Any], agent: Any, options) -> None:
    agent.prepare("GET", "/v1/jobs/1", {"id": 1, "runs": [], "state": "succeeded", "tasks": [{"index": 0}]})
    agent.prepare("GET", "/v1/jobs/1/logs", stamped("01.000Z a", "02.000Z 1%\r2%", ended=True), stamped(ended=True))
    assert fofoca("logs", "1", "--tail", "2", *options).out == "a\n1%\r2%\n"


def test_task_that_never_ran_prints_reason(fofoca: Callable[..., Any], agent: Any) -> None:
    reason = "the image has no command nosuch"
    agent.prepare(
        "GET", "/v1/jobs/1", {"id": 1, "runs": [], "tasks": [{"index": 0, "state": "failed", "reason": reason}]}
    )
    agent.prepare("GET", "/v1/jobs/1/logs", piece(b"", 0, True))
    assert fofoca("logs", "1").err == f"fofoca: Task 0 has no output: {reason}\n"


def test_service_that_is_down_reports_why_and_shows_past_instances(fofoca: Callable[..., Any], agent: Any) -> None:
    waiting = {"job": 8, "node": "", "reason": "node n3 failed"}
    agent.prepare("GET", "/v1/services/web", {**instances(), "instances": [waiting]})
    agent.prepare("GET", "/v1/jobs", [{"id": 7}])
    agent.prepare("GET", "/v1/jobs/7/logs", stamped("01.000Z a", ended=True))
    agent.prepare("GET", "/v1/jobs/8/logs", stamped(ended=True))
    result = fofoca("logs", "web", "--stdout")
    assert (result.out, result.err) == ("[7] a\n", "fofoca: web is not running: node n3 failed\n")


@pytest.mark.parametrize(("start", "subject"), [(0, "the stdout"), (9, "the stdout after byte 9")])
def test_unreadable_output_names_offset_only_if_part_was_read(
    fofoca: Callable[..., Any], one_task: Any, start: int, subject: str
) -> None:
    gaps = json.dumps([{"stream": "stdout", "why": "n2 is gone", "attempt": 1, "start": start, "end": None}])
    headers = {"x-next-offset": str(start), "x-ended": "1", "x-newest-attempt": "1", "x-gaps": gaps}
    one_task.prepare("GET", "/v1/jobs/1/logs", piece(b"", start, True)._replace(headers=headers))
    assert f"Cannot read {subject}: n2 is gone" in fofoca("logs", "1", "--stdout").err
