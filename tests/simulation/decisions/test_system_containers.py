"""Stopped system containers count when the next one is placed."""

from __future__ import annotations

from collections import Counter

from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell

HOSTS = [HostSpec(config={"files": {"own_volumes_bytes": 4 << 30}})] * 3


def create(shell: Shell, name: str, *options: str) -> None:
    shell.ok("container", "create", name, "--image", "busybox", "--cpu", "100m", *options, "--", "sleep", "1000")


@with_shell
def test_stopped_containers_are_placed_so_that_all_can_start(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    shell.ok("node", "cordon", "n3")
    for name in ("one", "two", "three", "four"):
        create(shell, name, "--memory", "5G")
    containers = {container["name"]: container["node"] for container in shell.ok("container", "ls", "--json").json}
    assert containers["one"] != containers["two"]
    assert Counter(containers.values()) == {"n1": 2, "n2": 2}, "a shortage is shared, and a cordoned node gets none"
    shell.ok("container", "start", "one", "two")
