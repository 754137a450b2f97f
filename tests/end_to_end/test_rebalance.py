"""A rebalance in a highly available lab, under HTTP load."""

from collections.abc import Iterator

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.command_line import CommandLine, eventually, stop
from tests.end_to_end.load import Load

pytestmark = [pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems())), pytest.mark.slow]

NODES = ("n1", "n2", "n3")
SERVE = "mkdir /tmp/www; echo hello >/tmp/www/index.html; sleep 3; exec httpd -f -p 8080 -h /tmp/www"


@pytest.fixture
def lab(fofoca: CommandLine) -> Iterator[CommandLine]:
    fofoca.ok("lab", "up", "--nodes", 3)
    yield fofoca
    fofoca("lab", "down")


def instance_nodes(lab: CommandLine) -> list[str]:
    return sorted(instance["node"] for instance in lab.ok("service", "show", "web", "--json").json["instances"])


def test_rebalance_fails_no_request_and_survives_the_death_of_its_host(lab: CommandLine) -> None:
    assert lab.ok("cluster", "--json").json["protected"]
    lab.ok("node", "cordon", "n1", "n2")
    lab.ok(
        *("service", "deploy", "web", "--image", "busybox", "--replicas", 3, "--publish", "8088:8080"),
        *("--cpu", "100m", "--memory", "32M", "--health-http", "8080/", "--", "sh", "-c", SERVE),
    )
    lab.ok("node", "uncordon", "n1", "n2")
    with Load(lab, NODES) as load:
        lab.ok("cluster", "rebalance", timeout_s=200)
        results = load.stop()
    assert (results["bad"], results["statuses"]) == ([], [200])
    assert instance_nodes(lab) == list(NODES)
    assert "Nothing to move" in lab.ok("cluster", "rebalance").out

    def packing() -> dict:
        return lab.ok("operation", "ls", "--json").json[-1]

    # n1 runs the operation and controls the service. It dies during the second move, after its own instance has left.
    with Load(lab, ("n2", "n3")) as load:
        command = lab.start("lab", "exec", "n1", "--", "fofoca", "cluster", "rebalance", "--pack")
        try:
            eventually("the second move runs", lambda: "from n2" in packing()["doing"])
            lab.ok("lab", "kill", "--host", "n1")
        finally:
            stop(command)
        eventually("another node finishes the rebalance", lambda: packing()["finished_unix_s"])
        results = load.stop()
    assert (results["bad"], results["statuses"]) == ([], [200])
    assert (packing()["state"], packing()["node"]) == ("succeeded", "n2")
    assert instance_nodes(lab) == ["n3"] * 3
