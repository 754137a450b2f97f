"""Tests for the requests, output and exit codes of submit, wait, job, jobs, explain and cancel."""

import json
from collections.abc import Callable
from typing import Any

import pytest

from fofoca.transport.agents import ApiResponse
from fofoca_cli.support import task_pages
from node.base.errors import AgentUnreachable, ApiProblem, NoAgent
from scheduler.model.job import JobSpec
from scheduler.model.job_name import job_name
from scheduler.model.resources import Resources
from scheduler.model.validate import validate
from scheduler.placement.diagnosis import ExhaustedDimension
from tests.fofoca_cli.job_responses import BAD, job

OK = {"index": 0, "state": "succeeded", "node": "n2", "attempt": 1, "exit_code": 0, "reason": ""}


def test_submit_prints_only_id_and_sends_only_given_options(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("POST", "/v1/jobs", {"id": 1001, "home": "n1"})
    result = fofoca("submit", "--name", "n", "--cpu", "250m", "--memory", "64M", "--image", "busybox", "--array", "0-9",
                    "--time", "60s", "--stop-grace", "1m", "--env", "A=b=c", "--", "echo", "--name", "-x")  # fmt: skip
    assert (result.code, result.out, result.err) == (0, "1001\n", "")
    assert agent.requests == [
        (
            "POST",
            "/v1/jobs",
            {
                "name": "n",
                "argv": ["echo", "--name", "-x"],
                "cpu_milli": 250,
                "memory_bytes": 64 << 20,
                "image": "busybox",
                "env": {"A": "b=c"},
                "array": "0-9",
                "time_limit_s": 60,
                "stop_grace_s": 60,
            },
        )
    ]


def test_command_needs_no_double_dash(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("POST", "/v1/jobs", {"id": 5, "home": "n1"})
    assert fofoca("submit", "ls", "-l", "--time").code == 0
    assert agent.requests[0][2] == {"name": "ls", "argv": ["ls", "-l", "--time"]}


@pytest.mark.parametrize("command", ["./_build.sh", "übung.sh", "x" * 64, "-", "a b", "日本.py", "/bin/ls"])
def test_every_command_yields_valid_job_name(command: str) -> None:
    validate(JobSpec(name=job_name(command), argv=(command,), request=Resources(cpu_milli=1000, memory_bytes=1 << 30)))


def test_empty_option_value_is_rejected(fofoca: Callable[..., Any], agent: Any) -> None:
    for option in ("dependency", "time", "begin", "partition", "array"):
        result = fofoca("submit", f"--{option}=", "--", "true")
        assert (result.code, result.err.startswith(f"fofoca: --{option}: '' is not valid")) == (2, True)
    for option in ("swap", "memory", "health-http"):
        result = fofoca("update", "1001", "--cpu", "2", f"--{option}=")
        assert (result.code, result.err.startswith(f"fofoca: --{option}: '' is not valid")) == (2, True)
    assert not agent.requests


def test_limit_may_exceed_request(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("POST", "/v1/jobs", {"id": 5, "home": "n1"})
    fofoca("submit", "--limit-memory", "1G", "--", "x")
    assert agent.requests[0][2]["limit"] == {"memory_bytes": 1 << 30}


def test_wait_returns_0_1_or_124(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("GET", "/v1/jobs/1", job("running"), job("succeeded", OK))
    assert fofoca("wait", "1").code == 0
    agent.prepare("GET", "/v1/jobs/2", job("failed", OK, BAD, job_id=2))
    result = fofoca("wait", "1", "2")
    assert result.code == 1
    assert result.err == "fofoca: job 2 (x) failed: task 1 on n3: exit code 7\n"
    agent.prepare("GET", "/v1/jobs/3", job("running"))
    result = fofoca("wait", "3", "--timeout", "20ms")
    assert result.code == 124
    assert result.err == "fofoca: Job 3 did not finish within 20ms.\n"


def test_wait_survives_agent_restart(fofoca: Callable[..., Any], agent: Any) -> None:
    unreachable = ApiProblem(503, {"title": "home unreachable", "detail": "n1 does not answer"})
    gone = AgentUnreachable("http://x", "connection refused")
    agent.prepare("GET", "/v1/jobs/1", job("running"), unreachable, gone, job("succeeded", OK))
    assert fofoca("wait", "1").code == 0


def test_wait_timeout_reports_unreachable_home(fofoca: Callable[..., Any], agent: Any) -> None:
    unreachable = ApiProblem(503, {"title": "Another node can't be reached", "detail": "node n1: no answer"})
    agent.prepare("GET", "/v1/jobs/1", unreachable)
    result = fofoca("wait", "1", "--timeout", "20ms")
    assert result.code == 124
    assert result.err.startswith("fofoca: Cannot determine within 20ms whether job 1 has finished: node n1: no answer")


def test_unresponsive_agent_has_different_exit_code_than_missing_agent(fofoca, agent):
    agent.prepare("GET", "/v1/jobs/1", AgentUnreachable("http://x", "no answer within 10 s"))
    assert (fofoca("job", "1").code, fofoca("wait", "1", "--timeout", "20ms").code) == (75, 124)
    agent.prepare("GET", "/v1/jobs/1", NoAgent("http://x", "connection refused"))
    assert (fofoca("job", "1").code, fofoca("wait", "1").code) == (2, 2)


def test_wait_for_unknown_job_fails_immediately(fofoca: Callable[..., Any], agent: Any) -> None:
    assert fofoca("wait", "77").code == 2


def test_json_output_is_unmodified_response(fofoca: Callable[..., Any], agent: Any) -> None:
    said = job("failed", OK, BAD)
    agent.prepare("GET", "/v1/jobs/1001", said)
    assert json.loads(fofoca("job", "1001", "--json").out) == said


def test_job_is_shown_with_its_tasks(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("GET", "/v1/jobs/1001", job("failed", OK, BAD))
    lines = fofoca("job", "1001").out.splitlines()
    assert lines[0] == "1001 (x) failed, owner lab, home n1"
    assert lines[1].split() == ["TASK", "STATE", "NODE", "ATTEMPT", "EXIT", "REASON"]
    assert lines[2].split() == ["1", "failed", "n3", "1", "7"]
    assert lines[4:] == ["Failed tasks: 1 (1 of 2)"]


def test_selected_task_is_shown_without_failure_of_another_task(fofoca: Callable[..., Any], agent: Any) -> None:
    last = {"task": 1, "attempt": 1, "node": "n3", "reason": "time limit", "unix_s": 0, "last_lines": ""}
    for task in (OK, BAD):
        agent.prepare("GET", f"/v1/jobs/1001.{task['index']}", job("failed", task) | {"last_failure": last})
    assert "time limit" not in fofoca("job", "1001.0").out
    assert "time limit" in fofoca("job", "1001.1").out


def test_wait_explains_that_it_cannot_select_tasks(fofoca: Callable[..., Any]) -> None:
    assert "This command cannot select tasks." in fofoca("wait", "1001.1").err


def test_tasks_beyond_first_page_are_included(
    fofoca: Callable[..., Any], agent: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_pages, "TASKS_PER_PAGE", 2)
    tasks = [
        {"index": index, "state": "succeeded", "node": "n1", "attempt": 1, "exit_code": 0, "reason": "", "previous": []}
        for index in range(5)
    ]
    tasks[4] |= {"state": "failed", "exit_code": 7, "reason": "exit code 7"}
    last = {"task": 4, "attempt": 1, "node": "n1", "reason": "exit code 7", "unix_s": 0, "last_lines": ""}
    whole = {**job("failed", *tasks), "last_failure": last}
    pages = [{**whole, "tasks": tasks[first : first + 2]} for first in (0, 2, 4)]
    agent.prepare("GET", "/v1/jobs/1001", *pages)
    assert [task["index"] for task in json.loads(fofoca("job", "1001", "--json").out)["tasks"]] == [0, 1, 2, 3, 4]
    agent.prepare("GET", "/v1/jobs/1001", pages[0])
    assert fofoca("wait", "1001").err.strip().endswith("failed: task 4 on n1: exit code 7")
    agent.prepare("GET", "/v1/jobs/1001", *pages)
    lines = fofoca("job", "1001").out.splitlines()
    assert [line.split()[0] for line in lines[3:6]] == ["4", "0", "1"]
    assert lines[6:] == ["... and 2 more (--json shows all)", "Failed tasks: 4 (1 of 5)"]


def test_jobs_names_missing_homes(fofoca: Callable[..., Any], agent: Any) -> None:
    listed = [{**job("running"), "tasks": {"running": 2, "pending": 0}}]
    without, whole = (ApiResponse(200, {"x-fofoca-missing": "n3"}, json.dumps(body).encode()) for body in ([], listed))
    agent.prepare("GET", "/v1/jobs", without, whole)
    result = fofoca("jobs")
    assert agent.requests[-1][2] == {"whole": 1}
    assert result.code == 0
    assert "2 running" in result.out
    assert "pending" not in result.out
    assert (
        result.err
        == "fofoca: No response from n3. Jobs submitted there are listed only if other nodes have a record of them.\n"
    )
    assert fofoca("jobs", "--last", "1").err.endswith("Jobs submitted there are not listed.\n")
    assert json.loads(fofoca("jobs", "--json").out) == listed


def test_explain_prints_summary_and_reasons(fofoca: Callable[..., Any], agent: Any) -> None:
    response = {
        "id": 1001, "state": "pending", "summary": "waits for memory", "position": 2, "waiting": 5, "leader": "n1",
        "reasons": [{"text": "memory: short on 3 nodes"}],
    }  # fmt: skip
    agent.prepare("GET", "/v1/jobs/1001/explain", response)
    assert fofoca("explain", "1001").out.splitlines() == [
        "1001 pending: waits for memory",
        "  memory: short on 3 nodes",
    ]


def test_explain_prints_each_reason_and_position_once(fofoca: Callable[..., Any], agent: Any) -> None:
    short = ExhaustedDimension("cpu", 2000, 1000, 2, 1).describe(3)
    response = {
        "id": 1001, "state": "pending",
        "summary": f"1 task waiting: {short}; position 2 of 5 in the queue of leader n1",
        "reasons": [{"text": short}], "position": 2, "waiting": 5, "leader": "n1", "start_in_s": 3540.0,
    }  # fmt: skip
    agent.prepare("GET", "/v1/jobs/1001/explain", response)
    first, position, start = fofoca("explain", "1001").out.splitlines()
    assert (first, position) == (
        f"1001 pending: 1 task waiting: {short}",
        "  position 2 of 5 in the queue of leader n1",
    )
    assert start == "  expected start: in about 59m, or sooner if running tasks finish early"


@pytest.mark.parametrize(
    ("asked", "said"),
    [
        ({"image": "host", "directory": "/home/ana", "file": "/home/ana/job.sh"},
         "the script /home/ana/job.sh on the host file system"),
        ({"image": "busybox", "directory": "/home/ana"}, "the script. Image: busybox"),
        ({"image": "nginx"}, "the image's default command. Image: nginx"),
        ({"image": "busybox", "command": ["echo", "a b"]}, "echo 'a b'. Image: busybox"),
    ],
)  # fmt: skip
def test_job_shows_its_command_and_image(
    fofoca: Callable[..., Any], agent: Any, asked: dict[str, Any], said: str
) -> None:
    amounts = {"cpu_milli": 1000, "memory_bytes": 64 << 20}
    agent.prepare("GET", "/v1/jobs/1001", job("running", OK) | {"asked": asked | amounts})
    assert fofoca("job", "1001").out.splitlines()[-1] == f"Command: {said}. Each task requests 1 core, 64M"


def test_job_shows_a_long_command_in_full(fofoca, agent):
    commands = {"asked": {"command": ["echo", "a"]}, "full_command": ["echo", "a", "END"]}
    agent.prepare("GET", "/v1/jobs/1001", job("running", OK) | commands)
    assert "Command: echo a END." in fofoca("job", "1001").out


def test_explain_and_job_start_with_last_failure(fofoca: Callable[..., Any], agent: Any) -> None:
    failure = {"task": 3, "attempt": 4, "node": "n2", "reason": "exit code 1", "unix_s": 0.0, "last_lines": "a\nFATAL"}
    response = {"id": 1001, "state": "pending", "summary": "1 task waiting: a pause", "last_failure": failure}
    agent.prepare("GET", "/v1/jobs/1001/explain", response)
    agent.prepare("GET", "/v1/jobs/1001", job("pending", OK) | {"last_failure": failure})
    said = ["attempt 4 of task 3 on n2 ended: exit code 1", "    a", "    FATAL"]
    assert fofoca("explain", "1001").out.splitlines() == [
        f"1001 pending: {said[0]}",
        *said[1:],
        "  1 task waiting: a pause",
    ]
    assert fofoca("job", "1001").out.splitlines()[1:4] == said


def test_cancelling_finished_job_is_reported(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("DELETE", "/v1/jobs/1?reruns=1", {"id": 1, "state": "cancelled"})
    agent.prepare("POST", "/v1/job-actions", [{"job": "1", "state": "cancelled"}, {"job": "2", "state": "succeeded"}])
    assert fofoca("cancel", "1").code == 0
    result = fofoca("cancel", "1", "2")
    assert (result.code, result.err) == (1, "fofoca: Job 2 has already finished (succeeded).\n")


def test_cancelling_job_with_lost_record_stops_its_orphans(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("DELETE", "/v1/jobs/1002?reruns=1", ApiProblem(404, {"detail": "no job 1002"}))
    agent.prepare("GET", "/v1/nodes", [{"name": "n1", "orphans": {}}, {"name": "n3", "orphans": {"n2": 1}}])
    agent.prepare("DELETE", "/v1/nodes/n3/tasks/1002", [{}], ApiProblem(404, {"detail": "n3 runs nothing of it"}))
    ended = fofoca("cancel", "1002")
    assert (ended.code, ended.err) == (0, "fofoca: The record of job 1002 is lost. Stopping its tasks on n3.\n")
    unknown = fofoca("cancel", "1002")
    assert unknown.code == 2
    assert "no job 1002" in unknown.err


def test_cancelling_job_of_removed_home_stops_its_orphans_only_as_a_whole(fofoca, agent):
    for selector in ("1002", "1002.3"):
        agent.prepare("DELETE", f"/v1/jobs/{selector}?reruns=1", ApiProblem(409, {"detail": "n2 was removed"}))
    agent.prepare("GET", "/v1/nodes", [{"name": "n3", "orphans": {"n2": 5}}])
    agent.prepare("DELETE", "/v1/nodes/n3/tasks/1002", [{}])
    assert "n2 was removed" in fofoca("cancel", "1002.3").err
    assert "Stopping its tasks on n3" in fofoca("cancel", "1002").err


def test_unreachable_home_and_unknown_job_have_different_exit_codes(fofoca: Callable[..., Any], agent: Any) -> None:
    unreachable = {"type": "urn:fofoca:problem:node-unreachable", "detail": "node n2: it alone knows job 1002"}
    agent.prepare("GET", "/v1/jobs/1002", ApiProblem(503, unreachable))
    agent.prepare("GET", "/v1/jobs/1003", ApiProblem(404, {"detail": "no job 1003"}))
    assert [fofoca("job", id).code for id in ("1002", "1003")] == [75, 2]


@pytest.mark.parametrize(("options", "gib"), [((), 2), (("--partition", "big"), 8), (("--memory", "3G"), 3)])
def test_submitted_script_gets_its_partitions_default_memory(fofoca, agent, tmp_path, options, gib):
    script = tmp_path / "job.sh"
    script.write_text("#!/bin/sh\n#SBATCH -c 2\ntrue\n")
    partitions = [
        {"name": "main", "default": True, "memory_per_cpu_bytes": 1 << 30},
        {"name": "big", "memory_per_node_bytes": 8 << 30},
    ]
    agent.prepare("GET", "/v1/settings/policy", [])
    agent.prepare("GET", "/v1/settings/partition", partitions)
    agent.prepare("POST", "/v1/jobs", {"id": 1001})
    assert fofoca("submit", *options, str(script)).code == 0
    (body,) = [body for method, _, body in agent.requests if method == "POST"]
    assert body["memory_bytes"] == gib << 30
