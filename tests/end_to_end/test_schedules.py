"""Test schedules on a lab of three nodes: the interface that programs rely on, and failover of their controller."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.command_line import FOFOCA, TIMEOUT_FACTOR, CommandLine, eventually
from tests.end_to_end.transcript import commands_of

pytestmark = [pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems())), pytest.mark.slow]


@pytest.fixture(scope="module")
def lab(fofoca: CommandLine) -> Iterator[CommandLine]:
    fofoca.ok("lab", "up", "--nodes", 3)
    yield fofoca
    fofoca("lab", "down")


def schedule(lab: CommandLine, name: str) -> dict[str, Any]:
    (entry,) = (each for each in lab.ok("schedule", "ls", "--json").json if each["name"] == name)
    return entry


def test_schedule_survives_controller_failure_without_duplicate_runs(lab: CommandLine) -> None:
    lab.ok("submit", "--every", "5s", "--name", "tick", "--", "date")
    eventually("it ran", lambda: any(run["state"] == "succeeded" for run in schedule(lab, "tick")["runs"]))
    job = schedule(lab, "tick")["runs"][0]["job"]
    assert lab.ok("explain", job).out.endswith("started by schedule tick\n")
    assert {each["schedule"] for each in lab.ok("jobs", "--json").json} == {"tick"}
    lost = schedule(lab, "tick")["keeper"]
    before = schedule(lab, "tick")["runs"][-1]["unix_s"]
    lab.ok("lab", "kill", lost)
    eventually(
        "another node goes on with it",
        lambda: schedule(lab, "tick")["keeper"] != lost and schedule(lab, "tick")["runs"][-1]["unix_s"] > before + 10,
        120,
    )
    lab.ok("lab", "start", lost)
    lab.ok("schedule", "pause", "tick")
    eventually("all nodes are there", lambda: all(node["state"] == "alive" for node in lab.ok("nodes", "--json").json))
    runs = [run["unix_s"] for run in schedule(lab, "tick")["runs"]]
    assert len(set(runs)) == len(runs)
    eventually("all home nodes list their runs", lambda: len(lab.ok("jobs", "--json").json) >= 2)
    lab.ok("schedule", "rm", "tick")
    assert lab.ok("schedule", "ls", "--json").json == []


def test_schedule_usage_errors_are_reported(lab: CommandLine) -> None:
    lab.ok("submit", "--every", "day@03:00", "--timezone", "America/Sao_Paulo", "--", "date")
    for words, expected_error in (
        (("submit", "--every", "day@03:00", "--", "date"), "Schedule date already exists"),
        (("submit", "--every", "sometimes", "--name", "x", "--", "date"), "--every: 'sometimes' is not valid"),
        (("submit", "--every", "day", "--timezone", "Brazil", "--name", "x", "--", "date"), "--timezone: 'Brazil'"),
        (("submit", "--overlap", "skip", "--", "date"), "--overlap requires --every"),
        (("schedule", "show", "dat"), "Schedule 'dat' not found. Did you mean date?"),
        (("schedule", "create", "x"), "A schedule needs --every"),
    ):
        refused = lab(*words)
        assert refused.code == 2, refused
        assert expected_error in refused.err
    lab.ok("schedule", "rm", "date")


def test_manuals_schedule_example_works(fofoca: CommandLine, tmp_path: Path) -> None:
    own_lab = CommandLine(f"{fofoca.lab}t")
    environment = own_lab.full_environment()
    environment["PATH"] = f"{Path(FOFOCA).parent}:{environment['PATH']}"
    outputs = {}
    try:
        for command in commands_of("docs/guides/cron-jobs.md", "Create a schedule"):
            if command.startswith(("fofoca", "sleep")):
                ran = subprocess.run(
                    ["bash", "-c", command], env=environment, cwd=tmp_path, capture_output=True, text=True, check=False,
                    timeout=120 * TIMEOUT_FACTOR,
                )  # fmt: skip
                assert ran.returncode == 0, (command, ran.stderr)
                outputs[command] = ran.stdout
            if command.startswith("sleep"):  # A busy machine can need longer than the page waits.
                eventually("a run has succeeded", lambda: "succeeded" in own_lab.ok("schedule", "show", "tick").out, 60)
    finally:
        subprocess.run([FOFOCA, "lab", "down"], env=environment, capture_output=True, check=False)
    assert "succeeded" in outputs["fofoca schedule show tick"]


def test_suspension_stops_a_user_s_workloads_and_survives_a_restart(lab: CommandLine) -> None:
    ana = CommandLine(lab.lab, {"FOFOCA_TOKEN": lab.ok("token", "create", "ana").out.strip()})
    small = ("--image", "busybox", "--cpu", "10m", "--memory", "16M")
    ana.ok("submit", "--every", "daily", "--name", "nightly", *small, "--", "date")
    ana.ok("service", "deploy", "web", *small, "--", "sleep", "600")

    def running() -> list[Any]:
        return [job for job in lab.ok("jobs", "--json").json if (job["owner"], job["state"]) == ("ana", "running")]

    eventually("the service runs", running)
    assert "schedules: nightly\n  services: web" in lab.ok("user", "suspend", "ana").out
    eventually("the service has stopped", lambda: not running())
    for action in ("kill", "start"):
        for node in ("n1", "n2", "n3"):
            lab.ok("lab", action, node)
    eventually("all nodes are there", lambda: all(node["state"] == "alive" for node in lab.ok("nodes", "--json").json))
    assert "User ana is suspended" in ana("jobs").err
    assert schedule(lab, "nightly")["paused"]
    lab.ok("user", "resume", "ana")
    eventually("the service runs again", running)
    assert not schedule(ana, "nightly")["paused"]
    ana.ok("schedule", "rm", "nightly")
    ana.ok("service", "rm", "web")
