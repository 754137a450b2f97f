"""Services and affinity rules behave the same on a lab of three nodes with and without a pending job."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.command_line import CommandLine, eventually

pytestmark = [pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems())), pytest.mark.slow]

SMALL = ("--image", "busybox", "--cpu", "50m", "--memory", "16M", "--stop-grace", "0")
SLEEP = ("--", "sleep", "900")
NODES = ["n1", "n2", "n3"]


def nodes_of(lab: CommandLine, job: int, count: int) -> list[str]:
    def running() -> list[str]:
        return sorted(task["node"] for task in lab.job(job)["tasks"] if task["state"] == "running")

    eventually("all tasks run", lambda: len(running()) == count, 60)
    return running()


@pytest.fixture(scope="module")
def occupied_lab(fofoca: CommandLine) -> Iterator[CommandLine]:
    fofoca.ok("lab", "up", "--nodes", 3, "--cpu", 2, "--no-ha")
    try:
        nodes_of(fofoca, fofoca.submit(*SMALL, "--nodes", 3, *SLEEP), 3)
        yield fofoca
    finally:
        fofoca("lab", "down")


@pytest.fixture(params=["empty queue", "backlog"])
def lab(occupied_lab: CommandLine, request: pytest.FixtureRequest) -> Iterator[CommandLine]:
    if request.param == "empty queue":
        yield occupied_lab
        return
    # A service never finishes, so the pending job gets no reservation that could change a placement.
    occupied_lab.ok("service", "deploy", "everywhere", *SMALL, "--replicas", 3, "--per-node", 1, *SLEEP)
    pending = occupied_lab.submit("--image", "busybox", "--cpu", 2, "--", "true")
    yield occupied_lab
    assert occupied_lab.job(pending)["state"] == "pending"
    occupied_lab.ok("cancel", pending)


def test_replicas_run_on_different_nodes_also_after_a_rollout(lab: CommandLine) -> None:
    for options in ((), ("--spread", "node")):
        lab.ok("service", "deploy", "web", *SMALL, "--replicas", 3, *options, *SLEEP)
        instances = lab.ok("service", "show", "web", "--json").json["instances"]
        assert sorted(instance["node"] for instance in instances) == NODES
    lab.ok("service", "rm", "web")


def test_preferences_choose_the_node(lab: CommandLine) -> None:
    first = lab.submit(*SMALL, *SLEEP)
    first_nodes = nodes_of(lab, first, 1)
    apart = lab.submit(*SMALL, "--prefer-apart", f"id:{first}", *SLEEP)
    apart_nodes = nodes_of(lab, apart, 1)
    assert apart_nodes != first_nodes
    near = lab.submit(*SMALL, "--prefer-near", f"id:{apart}", *SLEEP)
    assert nodes_of(lab, near, 1) == apart_nodes
    spread = lab.submit(*SMALL, "--array", "1-3", "--prefer-spread", "node", *SLEEP)
    assert nodes_of(lab, spread, 3) == NODES
    lab.ok("cancel", first, apart, near, spread)
