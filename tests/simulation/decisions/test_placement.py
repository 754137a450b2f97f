"""Services and affinity rules behave the same with and without a pending job."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.waiting import eventually

SMALL = ("--image", "busybox", "--cpu", "50m", "--memory", "16M", "--stop-grace", "0")
SLEEP = ("--", "sleep", "900")
NODES = ["n1", "n2", "n3"]


def nodes_of(shell: Shell, job: int, count: int) -> list[str]:
    def running() -> list[str]:
        return sorted(task["node"] for task in shell.job(job)["tasks"] if task["state"] == "running")

    eventually("all tasks run", lambda: len(running()) == count)
    return running()


@contextmanager
def occupied_cluster(shell: Shell, has_backlog: bool) -> Iterator[None]:
    shell.start_cluster([HostSpec(cpus=2)] * 3)
    nodes_of(shell, shell.submit(*SMALL, "--nodes", 3, *SLEEP), 3)
    if not has_backlog:
        yield
        return
    # A service never finishes, so the pending job gets no reservation that could change a placement.
    shell.ok("service", "deploy", "everywhere", *SMALL, "--replicas", 3, "--per-node", 1, *SLEEP)
    pending = shell.submit("--cpu", 2, *SLEEP)
    yield
    assert shell.job(pending)["state"] == "pending"


@pytest.mark.parametrize("has_backlog", [False, True])
@with_shell
def test_replicas_run_on_different_nodes_also_after_a_rollout(shell: Shell, has_backlog: bool) -> None:
    with occupied_cluster(shell, has_backlog):
        for options in ((), ("--spread", "node")):
            shell.ok("service", "deploy", "web", *SMALL, "--replicas", 3, *options, *SLEEP)
            instances = shell.ok("service", "show", "web", "--json").json["instances"]
            assert sorted(instance["node"] for instance in instances) == NODES


@pytest.mark.parametrize("has_backlog", [False, True])
@with_shell
def test_preferences_choose_the_node(shell: Shell, has_backlog: bool) -> None:
    with occupied_cluster(shell, has_backlog):
        first = shell.submit(*SMALL, *SLEEP)
        first_nodes = nodes_of(shell, first, 1)
        apart = shell.submit(*SMALL, "--prefer-apart", f"id:{first}", *SLEEP)
        apart_nodes = nodes_of(shell, apart, 1)
        assert apart_nodes != first_nodes
        near = shell.submit(*SMALL, "--prefer-near", f"id:{apart}", *SLEEP)
        assert nodes_of(shell, near, 1) == apart_nodes
        spread = shell.submit(*SMALL, "--array", "1-3", "--prefer-spread", "node", *SLEEP)
        assert nodes_of(shell, spread, 3) == NODES


@with_shell
def test_job_with_an_image_never_runs_on_a_node_without_containers(shell: Shell) -> None:
    shell.start_cluster([HostSpec(cpus=1), HostSpec(cpus=8, config={"runtime": {"kind": "process"}})])
    body = {"image": IMAGE, "argv": ["idle"], "cpu_milli": 600, "memory_bytes": 16 << 20}
    first, second = (shell.at(home).api().post("/v1/jobs", body).json()["id"] for home in ("n1", "n2"))
    shell.advance(10)
    assert [task["node"] for task in shell.job(first)["tasks"]] == ["n1"]
    assert shell.job(second)["state"] == "pending"
    assert "no containers, which an image needs" in shell.ok("job", "explain", second).out
