"""Tests for hold, release, requeue, cordon and drain, and for the options of submit that control when a job starts."""

from collections.abc import Callable
from typing import Any

import pytest

from fofoca_cli.commands import control
from node.base.errors import ApiProblem, InvalidValue
from node.base.notation.job_syntax import parse_dependencies


def test_hold_continues_after_refusal_and_reports_it(fofoca: Callable[..., Any], agent: Any) -> None:
    refused = {"job": "2", "problem": {"status": 409, "code": "conflict", "detail": "job 2 has ended"}}
    agent.prepare(
        "POST", "/v1/job-actions", [{"job": "1", "state": "pending"}, refused, {"job": "3", "state": "pending"}]
    )
    result = fofoca("hold", "1", "2", "3")
    assert (result.code, result.out, result.err) == (1, "", "fofoca: job 2 has ended\n")
    assert [path for _, path, _ in agent.requests] == ["/v1/job-actions"]


@pytest.mark.parametrize("command", ["cordon", "service rm"])
def test_unknown_target_does_not_stop_remaining_targets(fofoca: Callable[..., Any], agent: Any, command: str) -> None:
    verb, path = {
        "cordon": ("POST", "/v1/nodes/{}/cordon"),
        "service rm": ("DELETE", "/v1/services/{}"),
    }[command]
    names = ("a", "b", "c")
    for name in (names[0], names[2]):
        agent.prepare(verb, path.format(name), {"state": "running"})
    agent.prepare("GET", "/v1/nodes", [])
    result = fofoca(*command.split(), *names)
    assert (result.code, result.err.count("\n")) == (2, 1)
    assert path.format(names[1]) in result.err
    assert [requested_path for method, requested_path, _ in agent.requests if method == verb][-3:] == [
        path.format(name) for name in names
    ]


def test_release_of_unheld_job_explains_why_it_is_pending(fofoca: Callable[..., Any], agent: Any) -> None:
    waits = {"id": 1, "waits_for": "begin", "untried": {"waiting": "0"}, "listed": []}
    part = {"id": 3, "waits_for": "resources", "untried": {"waiting": "0", "held": "1-9"}, "listed": []}
    agent.prepare("GET", "/v1/jobs", [waits, {**waits, "id": 2, "waits_for": "hold"}, part])
    agent.prepare(
        "GET", "/v1/jobs/1/explain", {"summary": "1 task waiting: not to begin before noon", "pending_tasks": 1}
    )
    agent.prepare("POST", "/v1/job-actions", [{"job": job, "state": "pending"} for job in "123"])
    result = fofoca("release", "1", "2", "3")
    expected = "fofoca: Job 1 is not held: 1 task waiting: not to begin before noon\n"
    assert (result.code, result.out, result.err) == (0, "", expected)


def test_drain_wait_reports_tasks_that_cannot_leave(
    fofoca: Callable[..., Any], agent: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(control, "POLL_INTERVAL_S", 0.0)
    stays = {"name": "n2", "state": "alive", "containers": 1, "trouble": "1 task can't leave: its home is away: n1"}
    agent.prepare("GET", "/v1/volumes", [])
    agent.prepare("POST", "/v1/nodes/n2/drain", {"warnings": ["no other node has room now for ana's web"]})
    agent.prepare("GET", "/v1/nodes", [stays], [stays], [{**stays, "containers": 0}])
    result = fofoca("drain", "n2", "--wait")
    messages = ("no other node has room now for ana's web", "1 task can't leave: its home is away: n1")
    assert (result.code, result.err) == (0, "".join(f"fofoca: n2: {message}\n" for message in messages))


def test_drain_sends_deadline_in_seconds(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("GET", "/v1/volumes", [])
    agent.prepare("POST", "/v1/nodes/n2/drain?deadline_s=1800.0", {})
    assert fofoca("drain", "n2", "--deadline", "30m").code == 0


def test_submit_sends_dependencies_and_hold(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("POST", "/v1/jobs", {"id": 1001, "home": "n1"})
    fofoca("submit", "--dependency", "afterok:7:8,after:9+5m", "--hold", "--kill-on-invalid-dep", "--", "x")
    assert agent.requests[0][2]["queueing"] == {
        "after": [
            {"kind": "afterok", "job": 7},
            {"kind": "afterok", "job": 8},
            {"kind": "after", "job": 9, "delay_s": 300.0},
        ],
        "hold": True,
        "unmet": "cancel",
    }


def test_question_mark_separates_alternative_dependencies() -> None:
    assert parse_dependencies("afterok:1?afterany:2") == {
        "after": [{"kind": "afterok", "job": 1}, {"kind": "afterany", "job": 2}],
        "after_any": True,
    }


@pytest.mark.parametrize("text", ["afterok", "afterok:", "later:1", "afterok:x", "afterok:1,after:2?afterany:3", ":1"])
def test_invalid_dependency_is_rejected(text: str) -> None:
    with pytest.raises(InvalidValue) as refusal:
        parse_dependencies(text)
    assert refusal.value.field == "dependency"


@pytest.mark.parametrize("command", ["wait", "job", "hold", "cancel", "explain"])
def test_invalid_job_id_is_rejected(fofoca: Callable[..., Any], command: str) -> None:
    for text in ("1abc", "0", "1.x", "9" * 40):
        result = fofoca(command, text)
        assert result.code == 2
        assert f"{text!r} is not a valid job ID. Use a whole number such as 12001" in result.err


def test_wait_checks_all_ids_before_waiting(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("GET", "/v1/jobs/1001", {"id": 1001, "state": "running", "tasks": []})
    agent.prepare("GET", "/v1/jobs/99999", ApiProblem(404, {"detail": "no job 99999"}))
    result = fofoca("wait", "1001", "99999")
    assert (result.code, result.err) == (2, "fofoca: no job 99999\n")
    assert len(agent.requests) == 2


def test_server_validation_error_names_cli_option(fofoca: Callable[..., Any], agent: Any) -> None:
    for field, option in (
        ("memory_bytes", "--memory"),
        ("time_limit_s", "--time"),
        ("queueing.partition", "--partition"),
        ("queueing.licences", "--licence"),
        ("queueing.after.job", "--dependency"),
        ("files.secrets.name", "--secret"),
        ("limits.rlimits.nofile", "--rlimit"),
        ("life.health.interval_s", "--health-interval"),
        ("argv", "argv"),
    ):
        problem = {"detail": f"{field}: 0 is not valid; ask for more", "field": field}
        agent.prepare("POST", "/v1/jobs", ApiProblem(400, problem))
        assert fofoca("submit", "--", "x").err == f"fofoca: {option}: 0 is not valid; ask for more\n"


def test_rejected_field_is_named_by_the_typed_alias(fofoca: Callable[..., Any], agent: Any) -> None:
    problem = {"detail": 'memory_bytes: "x" has other words', "field": "memory_bytes", "value": "x"}
    agent.prepare("POST", "/v1/jobs", ApiProblem(400, problem))
    assert fofoca("submit", "--mem", "1G", "--", "x").err == "fofoca: --mem: 'x' has other words\n"


def test_empty_command_gets_default_job_name(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("POST", "/v1/jobs", {"id": 1, "home": "n1"})
    fofoca("submit", "--", "")
    assert agent.requests[-1][2] == {"name": "job", "argv": [""]}


@pytest.mark.parametrize(("command", "action"), [("pause", "freeze"), ("unpause", "thaw")])
def test_job_id_without_index_selects_all_running_tasks(fofoca, agent, command, action):
    agent.prepare("GET", "/v1/jobs/1", {"tasks": [{"index": 3}, {"index": 4}, {"index": 7}]})
    finished = ApiProblem(404, {"detail": "Task 1.4 is not running."})
    for index in (0, 3, 4, 7):
        agent.prepare("POST", f"/v1/jobs/1/{action}?task={index}", finished if index == 4 else {})
    result = fofoca("job", command, "1")
    assert (result.code, result.err) == (0, "fofoca: Task 1.4 is not running.\n")
    assert [method for method, _, _ in agent.requests] == ["GET", "POST", "POST", "POST"]
    assert fofoca("job", command, "1.0").code == 0
    assert len(agent.requests) == 5
    agent.prepare("GET", "/v1/jobs/2", {"tasks": []})
    assert fofoca("job", command, "2").code == 2
