"""Tests that a long-lived UDP flow reaches a new backend after the conntrack entries of the old backend are deleted."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
import socket, subprocess
from node.network.conntrack import delete_udp_flows

def run(line):
    subprocess.run(line, shell=True, check=True)

def bound(address):
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind((address, 53))
    server.settimeout(5)
    return server

run("ip link set lo up; ip address add 10.1.1.1/24 dev lo; ip address add 10.1.1.2/24 dev lo")
run("ip route add 10.9.9.9 dev lo")
run("nft 'table inet t { chain a { type nat hook output priority -100; ip daddr 10.9.9.9 dnat ip to 10.1.1.2; }; }'")
old, new, client = bound("10.1.1.2"), bound("10.1.1.1"), socket.socket(type=socket.SOCK_DGRAM)
client.connect(("10.9.9.9", 53))

def sent(text, server):
    client.send(text)
    assert server.recv(9) == text

sent(b"1", old)
run("nft flush chain inet t a; nft add rule inet t a ip daddr 10.9.9.9 dnat ip to 10.1.1.1")
sent(b"2", old)
delete_udp_flows([("10.1.1.2", 54), ("10.1.1.1", 0), ("fd00::1", 0)])
sent(b"3", old)
delete_udp_flows([("10.1.1.2", 53)])
sent(b"4", new)
"""


@pytest.mark.root
@pytest.mark.skipif(shutil.which("nft") is None, reason="no nft")
def test_udp_flow_is_redirected_after_its_conntrack_entry_is_deleted() -> None:
    command = ["unshare", "--net", sys.executable, "-c", SCRIPT]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr


NETWORK = """
import socket, subprocess, sys
from pathlib import Path
from node.network.container_network import ContainerNetwork
from node.network.local_networks import NetworkSettings
from node.network.nftables import Nftables
from node.network.pools import AddressRange
from node.network.services.service_ports import ServiceRoute

subprocess.run("ip link set lo up; ip address add 10.1.1.1/24 dev lo", shell=True, check=True)
subprocess.run("ip link add v0 type veth; ip address add 10.2.2.1/24 dev v0", shell=True, check=True)
pool = AddressRange.parse("10.77.0.0/24")
settings = NetworkSettings({"": ("br0", pool)}, "test", range(1024, 9000), range(9000, 9100))
network = ContainerNetwork(settings, Path(sys.argv[1]), Nftables())
network.recover(())
client = socket.socket(type=socket.SOCK_DGRAM)
client.bind(("10.1.1.1", 0))
"""
LATE_BACKEND = """
for port in (6001, 6002):
    client.sendto(b"early", ("10.2.2.1", 5514))
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind(("10.1.1.2", port))
    server.settimeout(5)
    network.update_services({("udp", 5514): ServiceRoute(four=(("10.1.1.2", port),))}, {})
    client.sendto(b"late", ("10.2.2.1", 5514))
    assert server.recv(9) == b"late"
    network.update_services({}, {})
"""


@pytest.mark.root
@pytest.mark.skipif(shutil.which("nft") is None, reason="no nft")
def test_steady_udp_client_reaches_a_service_that_starts_later_or_comes_back(tmp_path: Path) -> None:
    subprocess.run(["unshare", "--net", sys.executable, "-c", NETWORK + LATE_BACKEND, tmp_path], timeout=60, check=True)


STANDBY_BACKEND = """
first, second = ("10.1.1.2", 6001), ("10.1.1.3", 6001)
servers = {backend: socket.socket(type=socket.SOCK_DGRAM) for backend in (first, second)}
for backend, server in servers.items():
    server.bind(backend)
    server.settimeout(5)

def check(preferred, standby, receiver):
    network.update_services({("udp", 5514): ServiceRoute(four=(preferred,))}, {}, standby)
    client.sendto(b"ping", ("10.2.2.1", 5514))
    assert servers[receiver].recv(9) == b"ping"
    assert network.has_draining_backends == (receiver != preferred)

check(first, standby=set(), receiver=first)
check(second, standby={first}, receiver=first)
network = ContainerNetwork(settings, Path(sys.argv[1]), Nftables())
check(second, standby={first}, receiver=first)
check(second, standby=set(), receiver=second)
check(first, standby={second}, receiver=second)
host_failure = "table inet t { chain a { type filter hook input priority 0; ip daddr 10.1.1.3 drop; }; }"
subprocess.run(["nft", host_failure], check=True)
check(first, standby={second}, receiver=first)
"""


@pytest.mark.root
@pytest.mark.skipif(shutil.which("nft") is None, reason="no nft")
def test_udp_flow_stays_with_a_less_preferred_instance_until_it_stops_or_its_host_fails(tmp_path: Path) -> None:
    command = ["unshare", "--net", sys.executable, "-c", NETWORK + STANDBY_BACKEND, tmp_path]
    subprocess.run(command, timeout=60, check=True)
