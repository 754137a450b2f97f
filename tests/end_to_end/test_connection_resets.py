"""Idle clients behind a stateful firewall are reset when their service instance is lost with its host."""

import sys
from collections.abc import Iterator

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.command_line import CommandLine, eventually

pytestmark = [pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems())), pytest.mark.slow]

FIREWALL = "table inet client { chain input { type filter hook input priority 0; ct state invalid drop; }; }"
CLIENT = """
import socket

connections = [socket.create_connection(("10.78.0.1", 8090), 150) for _ in range(20)]
for connection in connections:
    connection.sendall(b"x")
    assert connection.recv(1) == b"x"
print("connected", flush=True)
for connection in connections:
    try:
        connection.recv(1)
    except ConnectionResetError:
        print("reset")
"""


@pytest.fixture
def lab(fofoca: CommandLine) -> Iterator[CommandLine]:
    fofoca.ok("lab", "up", "--nodes", 3)
    yield fofoca
    fofoca("lab", "down")


@pytest.mark.parametrize("reboots", [True, False], ids=["reboots", "stays_off"])
def test_firewalled_clients_of_a_pinned_instance_are_reset(lab: CommandLine, reboots: bool) -> None:
    options = ("--image=busybox", "--cpu=10m", "--memory=64M", "--constraint=node=n2", "--publish=8090:8080")
    lab.ok("service", "deploy", "echo", *options, "--", "nc", "-ll", "-p", 8080, "-e", "cat")
    on_client = ("lab", "exec", "n3", "--")
    connect = "import socket; socket.create_connection(('10.78.0.1', 8090), 2)"
    eventually("n1 forwards the port", lambda: lab(*on_client, sys.executable, "-c", connect).code == 0)
    lab.ok(*on_client, "nft", FIREWALL)

    with lab.start(*on_client, sys.executable, "-c", CLIENT) as client:
        assert client.stdout.readline() == "connected\n"
        lab.ok("lab", "kill", "n2", "--host")
        if reboots:
            lab.ok("lab", "start", "n2")
        assert client.stdout.read().split() == ["reset"] * 20
