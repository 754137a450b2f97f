"""On a terminal, lists have one line per row and fit its width. Pipes get the released columns."""

import os
import select
import subprocess
import sys
import termios
from typing import Any

import pytest

from fofoca.transport.agents import ApiResponse
from fofoca_cli import output
from fofoca_cli.compact_table import truncate

LONG = "a-very-long-name-" * 3
ASKED = {"command": ["sh", "-c", "echo 日本語 " * 9 + "END"], "image": LONG, "cpu_milli": 2000, "memory_bytes": 1 << 30}
AMOUNTS = {"cpu_milli": 128_000, "memory_bytes": 512 << 30}
TOO_LARGE = "the job requests 64 cores, and the largest node has 2"


def job(number: int, state: str) -> dict[str, Any]:
    return {"id": number, "name": LONG, "owner": LONG, "home": LONG, "state": state, "submitted_unix_s": number,
            "tasks": {state: 10_000, "lost": 3}, "asked": ASKED}  # fmt: skip


def node(name: str, state: str) -> dict[str, Any]:
    return {"name": name, "state": state, "committed": AMOUNTS, "allocatable": AMOUNTS, "used": AMOUNTS,
            "labels": {"rack": LONG}}  # fmt: skip


def matches(*jobs: dict[str, Any], total: int = 0) -> dict[str, Any]:
    return {"complete": True, "total": {"jobs": total or len(jobs)}, "jobs": jobs}


@pytest.fixture(autouse=True)
def cluster(agent: Any) -> None:
    waiting = {"job": 2, "name": "train", "position": 1, "owner": LONG, "account": LONG, "priority": 0, "wanted": 1,
               "waiting_s": 500, "quota": "", "asked": ASKED}  # fmt: skip
    stuck = {**waiting, "job": 3, "position": None, "unschedulable": TOO_LARGE}
    service = {"name": LONG, "owner": LONG, "version": 1, "state": "degraded", "ready": 0, "replicas": 1, "image": LONG,
               "publish": ["80:80/tcp"], "failed_version": 2, "failed_reason": LONG, "instances": [],
               "doing": "", "versions": [1, 2]}  # fmt: skip
    agent.prepare("GET", "/v1/jobs", [job(1, "running"), job(2, "pending"), *(job(n, "failed") for n in range(3, 43))])
    agent.prepare("GET", "/v1/search", matches(job(1, "running"), job(2, "pending")))
    agent.prepare("GET", "/v1/queue", {"leader": "n1", "waiting": 2, "jobs": [waiting, stuck]})
    agent.prepare("GET", "/v1/nodes", [node("n1", "alive"), node("n2", "failed")])
    agent.prepare("GET", "/v1/services", [service])


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(output, "terminal_columns", lambda: 80)


@pytest.mark.parametrize("columns", [20, 80, 120])
@pytest.mark.parametrize(
    ("command", "count"), [("jobs", 19), ("queue", 3), ("nodes", 3), ("service ls", 2), ("top --once", 11)]
)
def test_each_row_is_one_line_that_fits(fofoca, monkeypatch, command, count, columns):
    monkeypatch.setattr(output, "terminal_columns", lambda: columns)
    lines = fofoca(*command.split()).out.splitlines()
    assert len(lines) == count
    assert [truncate(line, columns) for line in lines] == lines


def test_active_and_recent_jobs_come_first(fofoca, terminal):
    lines = fofoca("jobs").out.splitlines()
    assert [line.split()[0] for line in lines[1:5]] == ["1", "2", "42", "41"]
    assert lines[-1] == "... and 25 older finished jobs (--wide shows all)"


def test_wide_shows_every_job_and_column(fofoca, terminal):
    text = fofoca("jobs", "--wide").out
    assert (len(text.splitlines()), text.count("END"), text.count("…")) == (43, 42, 0)


def test_queue_shows_names_and_reasons(fofoca, terminal):
    _, first, second = fofoca("queue").out.splitlines()
    assert "train" in first
    assert "waiting for resources" in first
    assert "unschedulable: needs 64 cores" in second


def test_queue_names_waiting_jobs_that_are_not_queued(fofoca, agent, terminal):
    held = matches(*(job(number, "pending") for number in (11, 10, 9, 8)), total=6)
    agent.prepare("GET", "/v1/search", held, matches(job(5, "pending")), matches())
    assert fofoca("queue").err.splitlines() == [
        "Not in the queue (held): 11, 10, 9, 8 and others",
        "Not in the queue (dependency): 5",
    ]


def test_amounts_of_failed_node_are_not_shown_as_current(fofoca, terminal):
    assert ["128" in line for line in fofoca("nodes").out.splitlines()[1:]] == [True, False]


def test_pipe_keeps_released_order_and_columns(fofoca):
    assert [line.split()[0] for line in fofoca("jobs").out.splitlines()[1:]] == [str(n) for n in range(1, 43)]
    head, _, stuck = fofoca("queue").out.splitlines()
    assert head.split()[:3] == ["PLACE", "JOB", "OWNER"]
    assert TOO_LARGE in stuck


@pytest.mark.parametrize("options", [(), ("--tail", "1")])
def test_logs_report_failed_node_once_and_print_other_tasks(fofoca, agent, options):
    tasks = [{"index": index, "state": "succeeded", "node": "n1" if index == 3 else "n2"} for index in range(5)]
    agent.prepare("GET", "/v1/jobs/7", {"id": 7, "counts": {"succeeded": 5}, "tasks": tasks, "runs": []})
    agent.prepare("GET", "/v1/jobs/7/logs", ApiResponse(200, {"x-ended": "1"}, b"done\n"))
    result = fofoca("logs", "7", "--stdout", *options)
    assert result.err == "fofoca: Node n2 is unreachable, so the output of tasks 0-2,4 is missing.\n"
    assert (result.code, result.out) == (74, "[3] done\n")
    assert {query["task"] for _, path, query in agent.requests if path.endswith("/logs")} == {3}


def test_q_quits_live_screen_and_restores_terminal():
    keyboard, screen = os.openpty()
    settings = termios.tcgetattr(screen)
    program = "from fofoca_cli.live_screen import show_until_quit; show_until_quit(lambda *size: print('tables'))"
    process = subprocess.Popen([sys.executable, "-c", program], stdin=screen, stdout=screen)
    try:
        select.select([keyboard], [], [], 10)  # A dumb terminal gets no output before the exit.
        os.write(keyboard, b"q\n")
        assert process.wait(60) == 0
        assert termios.tcgetattr(screen) == settings
    finally:
        process.kill()
        process.wait()
        os.close(keyboard)
        os.close(screen)


def test_job_list_shows_where_a_job_runs(fofoca, agent, terminal):
    agent.responses["GET", "/v1/jobs"] = [[job(1, "running") | {"nodes": ["n4", "n5"]}]]
    assert "n4,n5" in fofoca("job", "ls").out


def test_node_shows_its_ratios_and_the_usage_of_its_tasks(fofoca, agent, terminal):
    ratios = {"cpu": 1.5, "memory": 1.0}
    details = {"address": "10.0.0.1:7070", "capacity": AMOUNTS, "overcommit": ratios, "permitted": ratios}
    task = {"job": 1001, "index": 0, "name": "train", "owner": "ana", "ended": False, "home_away": "", **AMOUNTS}
    agent.prepare("GET", "/v1/nodes/n1", node("n1", "alive") | details)
    agent.prepare("GET", "/v1/nodes/n1/tasks", [task | {"used_cpu_milli": 250, "used_memory_bytes": 5 << 20}])
    text = fofoca("node", "show", "n1").out
    assert "x1.5 of the allocatable CPU" in text
    assert text.splitlines()[-1].split() == ["1001.0", "train", "ana", "128", "250m", "512G", "5M"]
