"""Test the network bridge for a node's containers on the real kernel."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.network.bridges import ensure_bridge, remove_interface
from tests.end_to_end.network_namespace import run_in_network_namespace

pytestmark = [pytest.mark.root]

LOWEST = "02:00:00:00:00:01"


@pytest.fixture
def name() -> Iterator[str]:
    name = f"ffb{os.getpid()}"
    yield name
    for interface in (f"{name}p", name):
        remove_interface(interface)


def ip(*words: str) -> None:
    subprocess.run(["ip", *words], check=True, timeout=30)


def hardware_address(bridge: str) -> str:
    return Path(f"/sys/class/net/{bridge}/address").read_text()


def add_port(bridge: str) -> None:
    ip("link", "add", f"{bridge}p", "address", LOWEST, "type", "veth", "peer", "name", f"{bridge}q")
    ip("link", "set", f"{bridge}p", "master", bridge)


def test_bridge_mac_address_is_stable_as_ports_change(name: str) -> None:
    ensure_bridge(name, "10.213.99.1/24")
    before = hardware_address(name)
    add_port(name)
    assert hardware_address(name) == before
    remove_interface(f"{name}p")
    assert hardware_address(name) == before


def test_recreated_bridge_has_its_former_mac_address(name: str) -> None:
    ensure_bridge(name, "10.213.99.1/24")
    before = hardware_address(name)
    remove_interface(name)
    ensure_bridge(name, "10.213.99.1/24")
    assert hardware_address(name) == before


def test_existing_bridge_keeps_its_mac_address(name: str) -> None:
    ip("link", "add", name, "type", "bridge")
    before = hardware_address(name)
    ensure_bridge(name, "10.213.99.1/24")
    add_port(name)
    assert hardware_address(name) == before


def test_hosts_own_bridge_is_not_modified() -> None:
    output = run_in_network_namespace("""
sh("ip link add br0 type bridge; ip address add 192.0.2.1/24 dev br0; ip link set br0 up")
LOOK = "ip -o -4 address show br0; cd /sys/class/net/br0; cat address flags mtu"  # not its state, which comes late
before = sh(LOOK)
print(opened())
print(opened(bridge="br0"))
print(opened(("storage", "br0 10.90.1.0/24")))
assert sh(LOOK) == before
sh("ip address delete 192.0.2.1/24 dev br0; ip link set eth7 master br0")  # before its DHCP server has answered
print(opened(bridge="br0"))
""")
    made, *refused = [line for line in output.splitlines() if not line.startswith("br0 ")]
    assert made.startswith("fofoca0")
    assert "10.77.0.1/24" in made
    assert refused[0].startswith("runtime.bridge: Cannot use bridge br0: it has the host address 192.0.2.1/24")
    assert refused[1].startswith("network.networks.storage: Cannot use bridge br0: it has")
    assert refused[2].startswith("runtime.bridge: Cannot use bridge br0: it includes the host interface eth7")


def test_address_pool_that_overlaps_host_routes_is_refused() -> None:
    output = run_in_network_namespace("""
sh("ip address add 10.77.0.9/16 dev eth7")
print(opened())
sh("ip address flush dev eth7; ip address add 192.0.2.9/24 dev eth7; ip route add 10.0.0.0/8 via 192.0.2.1")
print(opened())
sh("ip link delete fofoca0; ip route add 10.77.0.128/25 via 192.0.2.1 table 52")
print(opened())
""")
    of_the_lan, beside_a_vpn, of_a_vpn = output.splitlines()
    assert "runtime.address_pool: The container pool 10.77.0.0/24 overlaps 10.77.0.0/16" in of_the_lan
    assert beside_a_vpn.startswith("fofoca0")
    assert "overlaps 10.77.0.128/25, which this host reaches through eth7" in of_a_vpn


def test_bridge_does_not_change_while_containers_use_it() -> None:
    output = run_in_network_namespace("""
sh("ip link add br0 type bridge; ip address add 10.77.0.1/24 dev br0; ip link set br0 up")  # of the first release
print(opened())
sh("ip link add ff0123456789ab type veth peer name eth0; ip link set ff0123456789ab master br0")
print(opened())
print(opened(bridge="other0"))
sh("ip address add 192.0.2.1/24 dev br0")  # it was the host's own all along
print(opened())
sh("ip link delete ff0123456789ab")
print(opened())
""")
    alone, attached, moved, shared, *apart = output.splitlines()
    assert alone.split()[0] == attached.split()[0] == shared.split()[0] == "br0"
    assert moved == "Running containers still use bridge br0. Set runtime.bridge to br0 until they have exited."
    assert [line.split()[2:3] for line in sorted(apart)] == [["192.0.2.1/24"], ["10.77.0.1/24"]]
