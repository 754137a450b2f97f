"""Test each row of the manual's table of failures, with and without high availability."""

from pathlib import Path

import pytest

from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.waiting import eventually

MANUAL = Path(__file__).parents[3] / "docs/operations/high-availability.md"
ROWS = {
    "Agent crash": "agent",
    "Host failure, with HA": "host",
    "Host failure, without HA": "host",
    "Host and disk loss, with HA": "disk",
    "Host and disk loss, without HA": "disk",
    "Network partition": "network",
}
"""Maps each failure in the manual's table to the word that starts the name of its test."""
HOME = "n3"
"""The node that accepts the jobs and that each test makes fail."""
HOSTS = [HostSpec(cpus=2), HostSpec(cpus=8), HostSpec(cpus=4)]
with_and_without_ha = pytest.mark.parametrize("ha", [True, False], ids=["with HA", "without HA"])


def start_job(shell: Shell, home: str, *options: str, runs_on: str) -> int:
    """Start a job that runs until the test finishes it, and that can restart on any node."""
    others = sorted(shell.cluster.hosts.keys() - {runs_on})
    shell.ok("cordon", *others)
    job = shell.at(home).submit(*options, "--", "idle")
    assert shell.wait_for_task(job, "running")["node"] == runs_on
    shell.ok("uncordon", *others)
    return job


def submit_held(shell: Shell) -> int:
    return shell.at(HOME).submit("--hold", "--", "idle")


def wait_for_restart(shell: Shell, job: int) -> None:
    eventually("the job restarts", lambda: shell.attempts(job) == [1, 2])
    shell.wait_for_task(job, "running")


def finish(shell: Shell, *jobs: int) -> None:
    for job in jobs:
        shell.finish(job)
    shell.ok("wait", *jobs)


def restore_home(shell: Shell, ha: bool) -> None:
    shell.start_hosts(HOME)
    shell.wait_for_all_nodes()
    if ha:
        eventually("a host may fail again", lambda: shell.ok("cluster", "--json").json["hosts_that_may_be_lost"])


def test_each_failure_in_manual_has_test() -> None:
    table = MANUAL.read_text().split("## Failure scenarios")[1].split("\n##")[0]
    rows = [line.split("|")[1].strip() for line in table.splitlines() if line.startswith("| ")][1:]
    assert rows == [*ROWS]
    assert {f"test_{word}" for word in ROWS.values()} == {
        name.split("_is_")[0] for name in globals() if "_is_lost" in name or "_is_cut" in name
    }


@with_and_without_ha
@with_shell
def test_agent_is_lost_and_tasks_keep_running(shell: Shell, ha: bool) -> None:
    shell.start_cluster(HOSTS, ha=ha)
    jobs = [start_job(shell, HOME, runs_on=name) for name in (HOME, "n2")]
    shell.cluster.hosts[HOME].crash()
    shell.advance(2)
    restore_home(shell, ha)
    assert [shell.job(job)["state"] for job in jobs] == ["running", "running"]
    finish(shell, *jobs)
    assert [shell.attempts(job) for job in jobs] == [[1], [1]]


@with_and_without_ha
@with_shell
def test_network_is_cut_and_outdated_attempts_are_stopped(shell: Shell, ha: bool) -> None:
    shell.start_cluster(HOSTS, ha=ha)
    of_others = start_job(shell, "n1", runs_on=HOME)
    once = start_job(shell, "n1", "--on-lost", "fail", runs_on=HOME)
    held = submit_held(shell)
    shell.cluster.network.partition([HOME], ["n1", "n2"])
    wait_for_restart(shell, of_others)
    shell.cluster.network.heal()
    shell.wait_for_all_nodes()
    eventually("the outdated attempt stops", lambda: [run.attempt for run in shell.running(of_others)] == [2])
    eventually("the home node responds", lambda: shell("release", held).code == 0)
    finish(shell, of_others, held)
    assert shell.attempts(of_others) == [1, 2]
    assert shell.attempts(once) == [1]


@with_and_without_ha
@with_shell
def test_host_is_lost_and_returns(shell: Shell, ha: bool) -> None:
    shell.start_cluster(HOSTS, ha=ha)
    of_others = start_job(shell, "n1", runs_on=HOME)
    of_home = start_job(shell, HOME, runs_on=HOME)
    held = submit_held(shell)
    shell.cluster.hosts[HOME].power_cut()
    wait_for_restart(shell, of_others)
    moved = shell.task(of_others)
    assert moved["node"] != HOME
    if ha:
        wait_for_restart(shell, of_home)
        shell.ok("release", held)
        eventually("the held job starts", lambda: shell.attempts(held) == [1])
        restore_home(shell, ha)
    else:
        assert shell.attempts(of_home) == [1], "the job waits for its home node"
        restore_home(shell, ha)
        wait_for_restart(shell, of_home)
        shell.ok("release", held)
    finish(shell, of_others, of_home, held)
    assert [shell.attempts(job) for job in (of_others, of_home, held)] == [[1, 2], [1, 2], [1]]
    assert shell.task(of_others)["node"] == moved["node"]
    eventually("the host has no containers", lambda: shell.nodes()[HOME]["containers"] == 0)


@with_and_without_ha
@with_shell
def test_disk_is_lost_with_its_host(shell: Shell, ha: bool) -> None:
    shell.start_cluster(HOSTS, ha=ha)
    of_others = start_job(shell, "n1", runs_on=HOME)
    of_home = start_job(shell, HOME, runs_on="n2")
    held = submit_held(shell)
    shell.cluster.hosts[HOME].destroy()
    wait_for_restart(shell, of_others)
    if ha:
        eventually("the held job is available", lambda: shell("release", held).code == 0)
        finish(shell, of_others, of_home, held)
    shell.cluster.add_host(HostSpec(), HOME)
    restore_home(shell, ha)
    if ha:
        assert {shell.job(job)["state"] for job in (of_home, held)} == {"succeeded"}
    else:
        assert shell("job", held).code != 0
        new_job = start_job(shell, HOME, runs_on="n1")
        assert new_job not in (of_home, held)
        finish(shell, of_others, new_job)
    assert shell.attempts(of_home) == [1]
