"""Test schedules: the interface that programs rely on, and failover of their controller."""

from typing import Any

from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.waiting import eventually


def schedule(shell: Shell, name: str) -> dict[str, Any]:
    (entry,) = (entry for entry in shell.ok("schedule", "ls", "--json").json if entry["name"] == name)
    return entry


@with_shell
def test_schedule_survives_controller_failure_without_duplicate_runs(shell: Shell) -> None:
    shell.start_cluster([HostSpec()] * 3, ha=True)
    shell.ok("submit", "--every", "5s", "--name", "tick", "--", "exit", 0)
    eventually("it ran", lambda: any(run["state"] == "succeeded" for run in schedule(shell, "tick")["runs"]))
    job = schedule(shell, "tick")["runs"][0]["job"]
    assert shell.ok("explain", job).out.endswith("started by schedule tick\n")
    assert {job["schedule"] for job in shell.ok("jobs", "--json").json} == {"tick"}
    lost = schedule(shell, "tick")["keeper"]
    before = schedule(shell, "tick")["runs"][-1]["unix_s"]
    shell.cluster.hosts[lost].crash()
    eventually(
        "another node takes over",
        lambda: (
            schedule(shell, "tick")["keeper"] != lost and schedule(shell, "tick")["runs"][-1]["unix_s"] > before + 10
        ),
    )
    shell.start_hosts(lost)
    shell.ok("schedule", "pause", "tick")
    shell.wait_for_all_nodes()
    runs = [run["unix_s"] for run in schedule(shell, "tick")["runs"]]
    assert len(set(runs)) == len(runs)
    eventually("all home nodes list their runs", lambda: len(shell.ok("jobs", "--json").json) >= 2)
    shell.ok("schedule", "rm", "tick")
    assert shell.ok("schedule", "ls", "--json").json == []


@with_shell
def test_schedule_usage_errors_are_reported(shell: Shell) -> None:
    shell.start_cluster([HostSpec()] * 3, ha=True)
    shell.ok("submit", "--every", "day@03:00", "--timezone", "America/Sao_Paulo", "--", "date")
    for words, expected_error in (
        (("submit", "--every", "day@03:00", "--", "date"), "Schedule date already exists"),
        (("submit", "--every", "sometimes", "--name", "x", "--", "date"), "--every: 'sometimes' is not valid"),
        (("submit", "--every", "day", "--timezone", "Brazil", "--name", "x", "--", "date"), "--timezone: 'Brazil'"),
        (("submit", "--overlap", "skip", "--", "date"), "--overlap requires --every"),
        (("schedule", "show", "dat"), "Schedule 'dat' not found. Did you mean date?"),
        (("schedule", "create", "x"), "A schedule needs --every"),
    ):
        refused = shell(*words)
        assert refused.code == 2, refused
        assert expected_error in refused.err
    shell.ok("schedule", "rm", "date")


@with_shell
def test_suspension_stops_a_user_s_workloads_and_survives_a_restart(shell: Shell) -> None:
    shell.start_cluster([HostSpec()] * 3, ha=True)
    ana = shell.with_token("ana")
    small = ("--image", "busybox", "--cpu", "10m", "--memory", "16M")
    ana.ok("submit", "--every", "daily", "--name", "nightly", *small, "--", "date")
    ana.ok("service", "deploy", "web", *small, "--", "sleep", "600")

    def running() -> list[Any]:
        return [job for job in shell.ok("jobs", "--json").json if (job["owner"], job["state"]) == ("ana", "running")]

    eventually("the service runs", running)
    assert "schedules: nightly\n  services: web" in shell.ok("user", "suspend", "ana").out
    eventually("the service has stopped", lambda: not running())
    for host in shell.cluster.hosts.values():
        host.crash()
    shell.start_hosts(*shell.cluster.hosts)
    shell.wait_for_all_nodes()
    assert "User ana is suspended" in ana("jobs").err
    assert schedule(shell, "nightly")["paused"]
    shell.ok("user", "resume", "ana")
    eventually("the service runs again", running)
    assert not schedule(ana, "nightly")["paused"]
    ana.ok("schedule", "rm", "nightly")
    ana.ok("service", "rm", "web")
