"""Idle nodes of a lab really stop, and return for a gang."""

from collections.abc import Iterator

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.command_line import CommandLine, eventually

pytestmark = [pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems())), pytest.mark.slow]


@pytest.fixture
def lab(fofoca: CommandLine) -> Iterator[CommandLine]:
    fofoca.ok("lab", "up", "--nodes", 6, "--power", "--ha")
    yield fofoca
    fofoca("lab", "down")


def stopped_nodes(lab: CommandLine) -> list[str]:
    return [node["name"] for node in lab.ok("lab", "status", "--json").json["nodes"] if node["host"] == "off"]


def sleeping_nodes(lab: CommandLine) -> list[str]:
    return [name for name, node in lab.nodes().items() if node["state"] == "asleep"]


def run_gang(lab: CommandLine, nodes: int) -> set[str]:
    """Run a gang that needs whole nodes, and return their names."""
    job = lab.submit("--image", "busybox", "--nodes", nodes, "--cpu", 2, "--", "true")
    lab.ok("wait", job, timeout_s=200)
    return {task["node"] for task in lab.job(job)["tasks"]}


def test_idle_nodes_stop_a_gang_wakes_them_and_a_host_may_fail_meanwhile(lab: CommandLine) -> None:
    lab.ok("settings", "set", "power/default", "enabled=true", "idle=5s", "stop_timeout=8s")
    eventually("three nodes sleep", lambda: sleeping_nodes(lab) == stopped_nodes(lab) == ["n4", "n5", "n6"])
    assert lab.ok("cluster", "--json").json["away"] == []

    assert len(run_gang(lab, nodes=6)) == 6

    eventually("they sleep again", lambda: sleeping_nodes(lab) == stopped_nodes(lab) == ["n4", "n5", "n6"])
    assert lab.ok("events", "--kind", "node.lost,power.failed", "--json").out.strip() in ("", "[]")
    held = lab.submit("--image", "busybox", "--hold", "--", "true")
    lab.ok("lab", "kill", "--host", "n1")  # It is the queue leader, an etcd member and the home node of the held job.

    eventually("a failover node has the job", lambda: lab("job", "release", held).code == 0)
    lab.ok("wait", held)
    eventually("the member is replaced", lambda: lab.ok("cluster", "--json").json["hosts_that_may_be_lost"] == 1)
    assert run_gang(lab, nodes=5) == {"n2", "n3", "n4", "n5", "n6"}
