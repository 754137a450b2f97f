"""A lab node resembles a real host, and Fofoca leaves alone what the host's operator has set up on it."""

import json
import os
import resource
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from fofoca_cli.lab import unit_limits
from node.containers.runtime.factory import lxc_problems
from tests import host_state
from tests.end_to_end.command_line import CommandLine
from tests.end_to_end.host_check import HostCheck

pytestmark = [pytest.mark.root, pytest.mark.lxc, pytest.mark.skipif(bool(lxc_problems()), reason="needs LXC")]

OPERATOR = """
mount -t tmpfs own-server /srv && mkdir /srv/apps && mount -t tmpfs own-apps /srv/apps
ip link add own0 type bridge && ip link set own0 up && ip address add 10.99.0.1/24 dev own0
ip route add 10.98.0.0/24 via 10.99.0.2
nft add table inet own && nft add chain inet own input && nft add rule inet own input tcp dport 9 drop
echo 1234 >/proc/sys/net/core/somaxconn
"""
SMALL = ("--cpu", "100m", "--memory", "32M")


class Node:
    def __init__(self, lab: CommandLine) -> None:
        self.pid = json.loads(Path(f"/run/fofoca-lab-{lab.lab}/lab.json").read_text())["nodes"][0]["keeper_pid"]

    def run(self, script: str) -> None:
        subprocess.run(["nsenter", "-t", str(self.pid), "-m", "-n", "-p", "sh", "-ec", script], check=True, timeout=60)


@pytest.fixture(scope="module")
def node(fofoca: CommandLine) -> Iterator[Node]:
    fofoca.ok("lab", "up", "--nodes", 1)
    node = Node(fofoca)
    node.run(OPERATOR)
    yield node
    fofoca("lab", "down")


def peer_groups(pid: int) -> list[set[str]]:
    """Return the propagation groups of each mount of a process."""
    lines = Path(f"/proc/{pid}/mountinfo").read_text().splitlines()
    return [{tag.partition(":")[2] for tag in line.partition(" - ")[0].split()[6:]} for line in lines]


def test_mounts_are_shared_within_node_and_never_with_machine(node: Node) -> None:
    root = next(line for line in Path(f"/proc/{node.pid}/mountinfo").read_text().splitlines() if line.split()[4] == "/")
    assert " shared:" in root
    assert not set().union(*peer_groups(node.pid)) & set().union(*peer_groups(os.getpid()))
    assert not any("own-server" in line for line in host_state.snapshot()["mounts"])


def test_node_has_limits_of_systemd_unit_as_far_as_machine_permits(node: Node) -> None:
    for number, wanted in unit_limits.read().items():
        ceiling = resource.getrlimit(number)[1]
        closest = tuple(ceiling if limit == resource.RLIM_INFINITY else min(limit, ceiling) for limit in wanted)
        assert resource.prlimit(node.pid, number) in (wanted, closest)


def test_jobs_and_agent_restart_leave_operators_settings_alone(fofoca: CommandLine, node: Node) -> None:
    check = HostCheck()
    check.watch_nodes(fofoca.lab)
    fofoca.ok("lab", "kill", "n1")
    fofoca.ok("lab", "start", "n1")
    jobs = [
        fofoca.submit("--image", "host", "--array", "1-8", *SMALL, "--", "ls", "/srv/apps"),
        fofoca.submit("--image", "busybox", "--publish", 80, "--tmpfs", "/cache:1M", *SMALL, "--", "true"),
    ]
    fofoca.ok("wait", *jobs, "--timeout", "80s")
    assert check.take_node_changes() == []


@pytest.mark.parametrize(
    ("damage", "reported"),
    [
        ("umount /srv/apps", "mounts: /srv/apps tmpfs own-apps / rw,relatime shared (removed)"),
        ("ip route del 10.98.0.0/24", "routes: 10.98.0.0/24 via 10.99.0.2 dev own0 (removed)"),
        ("nft flush chain inet own input", "firewall: table inet own: chain input: tcp dport 9 drop (removed)"),
        ("echo 99 >/proc/sys/net/core/somaxconn", "sysctls: net/core/somaxconn = 99 (was 1234)"),
    ],
)
def test_check_reports_change_to_node(fofoca: CommandLine, node: Node, damage: str, reported: str) -> None:
    check = HostCheck()
    check.watch_nodes(fofoca.lab)
    node.run(damage)
    assert check.take_node_changes() == [f"node n1: {reported}"]
