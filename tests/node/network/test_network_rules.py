"""Tests for generated firewall rules, routes and rate limits.

Every addition can be undone, and the host's own configuration is not modified.
"""

import os
import shutil
import socket
import subprocess
import sys
from ipaddress import ip_network
from pathlib import Path

import msgspec
import pytest

from cluster.address_book import Admitted
from node.network.bridges import has_ipv6
from node.network.host_networks import HostRoute
from node.network.listening_ports import listening_ports
from node.network.pools import AddressRange
from node.network.rates import script
from node.network.records import Attachment, AttachmentRecords, Interface, PublishedPort
from node.network.routes import changes, usable, without_conflicts
from node.network.rules import (
    RuleContext,
    all_rules,
    link_local,
)

INTERFACE = Interface("", "ffabc", "10.77.1.2", "fd77::2", "02:00:00:00:00:02")
PORT = PublishedPort("tcp", 8080, 80)
ANN = Attachment("1.0.1", "ann", 100_000, (INTERFACE,), (PORT,), True, 1_000_000, "1:10")
SETTING = RuleContext("fofoca_test", ("br0",), (AddressRange.parse("10.77.1.0/24", "fd77::/64"),), range(1024, 2048))
LOAD = """
import sys
from node.network.nftables import Nftables
SOURCE
from node.network.rules import remove_all
from node.network.remote_rules import entries_changed
from cluster.address_book import Admitted, Cleared, Fenced
tables = Nftables()
remote = [Admitted(100_000, "10.77.2.2"), Admitted(100_000, "fd77:1::2"), Fenced(7, "10.77.1.2")]
remote += [Cleared(7, "10.77.2.0/24"), Cleared(7, "fd77:1::/64"), Cleared(8, "10.77.3.0/24")]
import subprocess
listing = lambda: subprocess.run(["nft", "list", "ruleset"], capture_output=True, text=True, check=True).stdout
tables.run(all_rules(SETTING, [], []))
empty = listing()
tables.run(add_attachments("fofoca_test", [ANN]))
tables.run(entries_changed("fofoca_test", (), remote))
full = listing()
tables.run(entries_changed("fofoca_test", remote, ()))
tables.run(remove_attachments("fofoca_test", [ANN]))
assert listing() == empty, listing()
tables.run(remove_all("fofoca_test"))
tables.run(all_rules(SETTING, [ANN], remote))
assert listing() == full, listing()
tables.run(remove_all("fofoca_test"))
assert listing() == "", listing()
"""


@pytest.mark.root
@pytest.mark.skipif(shutil.which("nft") is None, reason="no nft")
def test_kernel_accepts_all_rules_and_removal_restores_state() -> None:
    command = ["unshare", "--net", sys.executable, "-c", LOAD.replace("SOURCE", SOURCE)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode == 0, done.stderr


ADVERTISED = """
mount -t sysfs sysfs /sys
ip link add up0 type veth peer name up1; ip link add br8 type bridge; ip link add br9 type bridge
for each in up0 br8 br9; do ip link set $each up; done
ip -6 route add default via fe80::1 dev br8 proto ra
exec "$@"
"""
"""A script that creates a host link, a bridge with a route from a router advertisement, and a bridge for containers."""


@pytest.mark.root
@pytest.mark.skipif(not has_ipv6(), reason="no IPv6")
def test_enabling_forwarding_preserves_router_advertised_routes() -> None:
    program = (
        "from node.network.bridges import *; enable_forwarding(True); enable_forwarding(True)\nfor name in "
        "('up0', 'br8', "
        "'br9'): "
    )
    program += "print((SYSCTL_NET / 'ipv6/conf' / name / 'accept_ra').read_text().strip())"
    command = ["unshare", "--net", "--mount", "sh", "-ec", ADVERTISED, "sh", sys.executable, "-c", program]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert done.stdout.split() == ["2", "2", "1"], done.stderr


SOURCE = f"""
from node.network.pools import AddressRange
from node.network.records import Attachment, Interface, PublishedPort, Scope
from node.network.rules import RuleContext, add_attachments, all_rules, remove_attachments
INTERFACE = {INTERFACE!r}
PORT = {PORT!r}
ANN = {ANN!r}
SETTING = RuleContext("fofoca_test", ("br0",), (AddressRange.parse("10.77.1.0/24", "fd77::/64"),), range(1024, 2048))
"""


MISROUTED = """
import socket, subprocess
from cluster.address_book import Misrouted
from node.network.nftables import Nftables
from node.network.remote_rules import entries_changed
subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
tables = Nftables()
tables.run(all_rules(SETTING, [], []))
host = socket.socket(type=socket.SOCK_DGRAM)
host.bind(("127.0.0.2", 0))
container = socket.socket(type=socket.SOCK_DGRAM)
container.bind(("127.0.0.3", 0))
fences = [Misrouted("127.0.0.2", "127.0.0.3"), Misrouted("fd78::2", "fd77::2")]
tables.run(entries_changed("fofoca_test", (), fences))
host.sendto(b"fenced", container.getsockname())
tables.run(entries_changed("fofoca_test", fences, ()))
host.sendto(b"lifted", container.getsockname())
print(container.recv(10).decode())
"""


@pytest.mark.root
@pytest.mark.skipif(shutil.which("nft") is None, reason="no nft")
def test_kernel_drops_packets_from_a_host_with_an_outdated_route() -> None:
    command = ["unshare", "--net", sys.executable, "-c", SOURCE + MISROUTED]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert done.stdout == "lifted\n", done.stderr


RELOAD = """
import pathlib, subprocess, sys
from node.network.container_network import ContainerNetwork
from node.network.local_networks import NetworkSettings
from node.network.netlink import table_handle
from node.network.nftables import Nftables
from node.network.rules import remove_all
listing = lambda: subprocess.run(["nft", "list", "ruleset"], capture_output=True, text=True, check=True).stdout
settings = NetworkSettings({"": ("br0", SETTING.ranges[0])}, "fofoca", range(1024, 2048), range(2000, 2002))
tables = Nftables()
network = ContainerNetwork(settings, pathlib.Path(sys.argv[1]), tables)
network.recover(())
table = network.firewall.table
before = listing(), table_handle(1, table), table_handle(7, table)
tables.run(add_attachments(table, [ANN]))
tables.run(f"table inet {table} {{ set old {{ type mark; }}; chain older {{ meta mark @old drop; }}; }}")
network.firewall.load_rules()
assert (listing(), table_handle(1, table), table_handle(7, table)) == before, listing()
tables.run(remove_all(table))
for family in ("inet", "bridge"):
    tables.run(f"table {family} {table} {{ set open4 {{ type ifname; }}; chain older {{ }}; }}")
network.firewall.load_rules()
assert listing() == before[0], listing()
"""


@pytest.mark.root
@pytest.mark.skipif(shutil.which("nft") is None, reason="no nft")
def test_reload_removes_stale_objects_and_recreates_only_incompatible_tables(tmp_path) -> None:
    command = ["unshare", "--net", sys.executable, "-c", SOURCE + RELOAD, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode == 0, done.stderr


DIRECT = """
import msgspec
from node.network.bridges import RulesRefused
from node.network.set_elements import ElementChange
plain = msgspec.structs.replace(ANN, ports=(), rate_out=0, traffic_class="", internal=True)
add, remove = add_attachments("fofoca_test", [plain]), remove_attachments("fofoca_test", [plain])
assert isinstance(add, ElementChange) and isinstance(remove, ElementChange)
tables.run(all_rules(SETTING, [plain], []))
full = listing()
tables.run(remove)
assert listing() == empty, listing()
tables.run(add)
assert sorted(listing().replace(",", "").split()) == sorted(full.replace(",", "").split()), listing()
full = listing()
try:
    tables.run(add_attachments("fofoca_test", [msgspec.structs.replace(plain, owner_mark=200_000)]))
    sys.exit("an address got a second owner")
except RulesRefused:
    assert listing() == full, listing()
tables.run(str(remove))
for count in (500, 3000):
    many = [Admitted(7, f"10.1.{number >> 8}.{number & 255}") for number in range(count)]
    tables.run(entries_changed("fofoca_test", (), many))
    tables.run(entries_changed("fofoca_test", many, ()))
assert listing() == empty, listing()
"""


@pytest.mark.root
@pytest.mark.skipif(shutil.which("nft") is None, reason="no nft")
def test_direct_element_changes_equal_scripts_and_are_atomic() -> None:
    command = ["unshare", "--net", sys.executable, "-c", LOAD.replace("SOURCE", SOURCE) + DIRECT]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr


def test_rules_refer_only_to_agent_tables() -> None:
    text = all_rules(SETTING, [ANN], [Admitted(100_000, "10.77.2.2")])
    assert {line.split()[2] for line in text.splitlines() if line.startswith(("table", "delete", "flush"))} <= {
        "fofoca_test",
        "set",
        "inet",
        "bridge",
    }


def test_link_local_address_is_derived_like_the_kernel() -> None:
    assert link_local("02:68:72:b1:4d:94") == "fe80::68:72ff:feb1:4d94"


def test_route_changes_match_node_pools() -> None:
    now = {"10.77.2.0/24": "10.78.0.2", "10.77.3.0/24": "10.78.0.3"}
    wanted = {"10.77.2.0/24": "10.78.0.9", "10.77.4.0/24": "10.78.0.4"}
    assert changes(now, wanted) == [
        "route del 10.77.3.0/24 via 10.78.0.3 proto 247",
        "route replace 10.77.2.0/24 via 10.78.0.9 proto 247",
        "route replace 10.77.4.0/24 via 10.78.0.4 proto 247",
    ]
    assert changes(now, now) == []
    assert usable({"fd77::/64": "10.78.0.2", "10.77.2.0/24": "10.78.0.2", "10.77.3.0/24": "127.0.0.1"}) == {
        "10.77.2.0/24": "10.78.0.2"
    }


def test_pool_that_conflicts_with_host_network_gets_no_route() -> None:
    def route(network: str, protocol: str, via: str = "") -> HostRoute:
        return HostRoute(ip_network(network), "eth0", via, protocol, protocol == "kernel")

    existing = [
        route("192.168.0.0/16", "kernel"),
        route("10.77.1.0/24", "kernel"),
        route("10.0.0.0/8", "static", "192.168.0.1"),
        route("10.77.5.0/24", "static", "192.168.0.1"),
        route("10.77.6.0/24", "247", "192.168.0.6"),
        route("10.77.7.128/25", "kernel"),
    ]
    pools = ["192.168.0.0/16", "192.168.7.0/24", *(f"10.77.{number}.0/24" for number in (1, 5, 6, 7, 8)), "fd77::/64"]
    assert [*without_conflicts(dict.fromkeys(pools, "192.168.0.9"), existing)] == [
        "10.77.6.0/24",
        "10.77.7.0/24",
        "10.77.8.0/24",
        "fd77::/64",
    ]


def test_bandwidth_limit_is_passed_to_tc_in_bits_with_burst_for_one_packet() -> None:
    assert script("/sbin/tc", "ffabc", 1000).endswith("root tbf rate 8000bit burst 16384 latency 100ms\n")


def test_network_attachment_survives_restart_and_released_address_is_quarantined(tmp_path: Path) -> None:
    records = AttachmentRecords(tmp_path)
    records.put(ANN)
    assert AttachmentRecords(tmp_path).attachments == {"1.0.1": ANN}
    records.drop("1.0.1")
    again = AttachmentRecords(tmp_path)
    assert again.attachments == {}
    assert list(again.quarantined()) == ["10.77.1.2"]


def test_new_record_reuses_a_marker_only_after_its_quarantine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    second = Attachment("2.0.1", "bob", 7, (msgspec.structs.replace(INTERFACE, address="10.77.1.3"),))
    third = Attachment("3.0.1", "bob", 7, (msgspec.structs.replace(INTERFACE, address="10.77.1.4"),))
    records = AttachmentRecords(tmp_path)
    records.put(ANN)
    os.utime(tmp_path / "1.0.1.json", (0, 0))
    records.drop("1.0.1")
    records.put(second)
    (until_s,) = AttachmentRecords(tmp_path).quarantined().values()
    monkeypatch.setattr("time.time", lambda: until_s + 60)
    records.put(third)
    assert sorted(os.listdir(tmp_path)) == ["2.0.1.json", "3.0.1.json"]
    assert AttachmentRecords(tmp_path).attachments == {"2.0.1": second, "3.0.1": third}


def test_network_attachment_is_dropped_even_if_its_record_cannot_be_written(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    records = AttachmentRecords(tmp_path / "data")
    records.put(ANN)
    (tmp_path / "data").rename(tmp_path / "away")
    records.shrink(msgspec.structs.replace(ANN, members=("1.0.1",), left=("1.1.1",)))
    assert records.attachments["1.0.1"].left == ("1.1.1",)
    records.drop("1.0.1")
    assert not records.attachments


@pytest.mark.parametrize("content", [b"", b"\0" * 300, msgspec.json.encode(msgspec.structs.replace(ANN, name="3.0.1"))])
def test_record_emptied_by_power_loss_does_not_prevent_startup(tmp_path: Path, content: bytes) -> None:
    records = AttachmentRecords(tmp_path)
    records.put(ANN)
    records.put(msgspec.structs.replace(ANN, name="2.0.1"))
    (tmp_path / "2.0.1.json").write_bytes(content)
    assert AttachmentRecords(tmp_path).attachments == {"1.0.1": ANN}


def test_listening_host_ports_are_detected() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert ("tcp", server.getsockname()[1]) in listening_ports()
