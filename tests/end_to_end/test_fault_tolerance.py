"""Test each row of the manual's table of failures, with and without high availability."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.end_to_end.command_line import CommandLine, eventually, lab_leftovers

pytestmark = [
    pytest.mark.slow,
    pytest.mark.root,
    pytest.mark.skipif(shutil.which("etcd") is None, reason="no etcd (on Debian: apt-get install etcd-server)"),
]
MANUAL = Path(__file__).parents[2] / "docs/operations/high-availability.md"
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
LOSS_S = 90.0
"""The maximum time until a failure is detected and the affected tasks have started elsewhere."""


@dataclass
class Cluster:
    """A lab of three nodes, and a directory in which its tasks record each start."""

    fofoca: CommandLine
    protected: bool
    starts: Path

    def submit(self, home: str, *words: str, runs_on: str = "") -> int:
        """Submit a job that runs until `finish` is called."""
        others = [name for name in ("n1", "n2", "n3") if runs_on not in ("", name)]
        if others:
            self.fofoca.ok("cordon", *others)
        line = f"cd {self.starts}; echo $FOFOCA_ATTEMPT >>$FOFOCA_JOB_ID; until [ -e end ]; do sleep 0.2; done"
        command = ("submit", "--cpu", "100m", "--memory", "16M", *words, "--", "sh", "-c", line)
        job = int(self.fofoca.ok("lab", "exec", home, "--", "fofoca", *command).out)
        if "--hold" not in words:
            eventually("it has started", lambda: self.started(job) == [1])
        if others:
            self.fofoca.ok("uncordon", *others)
        return job

    def started(self, job: int) -> list[int]:
        """Return the numbers of the attempts that have started."""
        file = self.starts / str(job)
        return [int(line) for line in file.read_text().split()] if file.exists() else []

    def state(self, job: int) -> str:
        """Return the job's state as a node other than its home reports it, or "" if that node does not find the job."""
        result = self.fofoca("job", job, "--json")
        return str(result.json["state"]) if result.code == 0 else ""

    def runs_again(self, job: int) -> bool:
        return self.started(job) == [1, 2] and self.state(job) == "running"

    def finish(self, *jobs: int) -> None:
        """Let the jobs exit, and wait until all have succeeded."""
        (self.starts / "end").touch()
        eventually("all end well", lambda: {self.state(job) for job in jobs} == {"succeeded"}, LOSS_S)
        (self.starts / "end").unlink()

    def restore_home(self) -> None:
        """Restart the home node's host and wait until the cluster has fully recovered."""
        self.fofoca.ok("lab", "start", HOME)
        eventually("all are alive", lambda: {node["state"] for node in self.fofoca.nodes().values()} == {"alive"})
        if self.protected:
            eventually("a host may be lost again", self.may_lose_a_host, LOSS_S)

    def may_lose_a_host(self) -> bool:
        return bool(self.fofoca.ok("cluster", "--json").json["hosts_that_may_be_lost"])


@pytest.fixture(scope="module", params=[True, False], ids=["protected", "alone"])
def cluster(
    request: pytest.FixtureRequest, fofoca: CommandLine, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Cluster]:
    assert lab_leftovers(fofoca.lab) == []
    protected = ["--protected"] if request.param else []
    fofoca.ok("lab", "up", "--nodes", 3, "--runtime", "process", *protected, timeout_s=200)
    yield Cluster(fofoca, request.param, tmp_path_factory.mktemp("starts"))
    fofoca("lab", "down", timeout_s=120)
    assert lab_leftovers(fofoca.lab) == []


def test_each_failure_in_manual_has_test() -> None:
    table = MANUAL.read_text().split("## Failure scenarios")[1].split("\n##")[0]
    rows = [line.split("|")[1].strip() for line in table.splitlines() if line.startswith("| ")][1:]
    assert rows == [*ROWS]
    assert {f"test_{word}" for word in ROWS.values()} == {
        name.split("_is_")[0] for name in globals() if "_is_lost" in name or "_is_cut" in name
    }


def test_agent_is_lost_and_tasks_keep_running(cluster: Cluster) -> None:
    here, there = (cluster.submit(HOME, runs_on=name) for name in (HOME, "n2"))
    cluster.fofoca.ok("lab", "kill", HOME)
    cluster.restore_home()
    assert (cluster.state(here), cluster.state(there)) == ("running", "running")
    cluster.finish(here, there)
    assert (cluster.started(here), cluster.started(there)) == ([1], [1])


def test_network_is_cut_and_outdated_attempts_are_stopped(cluster: Cluster) -> None:
    """The home node is isolated.

    The other nodes restart the tasks that it ran for them, except those that must not run twice.
    """
    of_others = cluster.submit("n1", runs_on=HOME)
    once = cluster.submit("n1", "--on-lost", "fail", runs_on=HOME)
    waits = cluster.submit(HOME, "--hold")
    cluster.fofoca.ok("lab", "cut", HOME)
    eventually("it runs elsewhere", lambda: cluster.runs_again(of_others), LOSS_S)
    cluster.fofoca.ok("lab", "heal")
    eventually("all are alive", lambda: {node["state"] for node in cluster.fofoca.nodes().values()} == {"alive"})
    eventually("the home answers", lambda: cluster.fofoca("release", waits).code == 0, LOSS_S)
    cluster.finish(of_others, waits)
    assert cluster.started(of_others) == [1, 2]
    assert cluster.started(once) == [1]


def test_host_is_lost_and_returns(cluster: Cluster) -> None:
    of_others = cluster.submit("n1", runs_on=HOME)
    of_home, waits = cluster.submit(HOME, runs_on=HOME), cluster.submit(HOME, "--hold")
    cluster.fofoca.ok("lab", "kill", HOME, "--host")
    eventually("what others took runs elsewhere", lambda: cluster.runs_again(of_others), LOSS_S)
    if cluster.protected:
        eventually("so does what it took itself", lambda: cluster.runs_again(of_home), LOSS_S)
        cluster.fofoca.ok("release", waits)
        eventually("a waiting job starts", lambda: cluster.started(waits) == [1])
        cluster.restore_home()
    else:
        assert cluster.started(of_home) == [1], "it waits for its home"
        cluster.restore_home()
        eventually("it starts again", lambda: cluster.runs_again(of_home), LOSS_S)
        cluster.fofoca.ok("release", waits)
    cluster.finish(of_others, of_home, waits)
    assert (cluster.started(of_home), cluster.started(waits)) == ([1, 2], [1])


def test_disk_is_lost_with_its_host(cluster: Cluster) -> None:
    of_others = cluster.submit("n1", runs_on=HOME)
    of_home, waits = cluster.submit(HOME, runs_on="n2"), cluster.submit(HOME, "--hold")
    nodes = cluster.fofoca.ok("lab", "status", "--json").json["nodes"]
    cluster.fofoca.ok("lab", "kill", HOME, "--host")
    shutil.rmtree(next(node["data"] for node in nodes if node["name"] == HOME))
    eventually("what others took runs elsewhere", lambda: cluster.runs_again(of_others), LOSS_S)
    if cluster.protected:
        eventually("the waiting job is there", lambda: cluster.fofoca("release", waits).code == 0)
        cluster.finish(of_others, of_home, waits)
        cluster.restore_home()
        assert {cluster.state(job) for job in (of_home, waits)} == {"succeeded"}
    else:
        cluster.restore_home()
        eventually("its jobs are gone", lambda: cluster.state(waits) == "")
        again = cluster.submit(HOME)
        assert again not in (of_home, waits), "an id names one job for ever"
        cluster.finish(of_others, again)
    assert cluster.started(of_home) == [1]
