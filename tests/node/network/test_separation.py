"""The firewall separates an owner's projects by the rule in `segments.py`, with a linear number of elements."""

import json
import random
import re
import shutil
import socket
import struct
import subprocess
import sys
from collections import defaultdict
from contextlib import suppress
from itertools import permutations
from pathlib import Path
from types import SimpleNamespace

import pytest

from node.agent.separation import Separation
from node.network.bridges import has_ipv6
from node.network.container_network import ContainerNetwork
from node.network.local_networks import DEFAULT_NETWORK, NetworkSettings
from node.network.nftables import Nftables
from node.network.pools import AddressRange
from scheduler.model.cluster_version import ActiveVersion
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.networking import SEGMENTS_MAX, Networking
from scheduler.model.task import Allocation, AllocationId
from scheduler.services.segments import are_separated
from tests.simulation.edges.firewall import separates

ELEMENT = re.compile(r"^(add|delete) element inet \w+ (\w+) { (.+?)(?: : (\S+))? }$", re.MULTILINE)
MARKS = {"ana": 100_000, "ben": 200_000}


def spec(project: str = "", *segments: str, isolated: bool | None = True) -> JobSpec:
    networking = Networking(segments=segments, isolated=isolated)
    return JobSpec("a", ("true",), Resources(1, 1), project=project, networking=networking)


PLAIN = spec(isolated=None)
SHOP = spec("shop", "shop_default")
BLOG = spec("blog", "blog_default")


def random_spec(rng: random.Random) -> JobSpec:
    segments = rng.choices(["a", "b", "c", "shop"], k=rng.choice([0, 0, 1, 1, 2, 3]))
    return spec(rng.choice(["", "shop", "blog"]), *segments, isolated=rng.choice([None, False, True]))


class Sets:
    """Takes the place of nftables, and stores the elements of the `inet` table."""

    def __init__(self) -> None:
        self.sets: dict[str, dict[str, str]] = defaultdict(dict)
        self.change_count = 0

    def run(self, script) -> None:
        if "chain between" in str(script):
            self.sets.clear()
        for action, name, key, data in ELEMENT.findall(str(script)):
            self.change_count += 1
            if action == "add":
                assert self.sets[name].setdefault(key, data) == data
            else:
                del self.sets[name][key]


class Node:
    """A node's network, with the part of the scheduler that `Separation` reads."""

    node = "n1"

    def __init__(self, directory: Path, tables=None, version: int = 11) -> None:
        self.directory = directory
        self.tables = tables or Sets()
        self.version = ActiveVersion(version)
        self.tasks: dict[AllocationId, Allocation] = {}
        self.services: list[SimpleNamespace] = []
        self.restart()

    def restart(self) -> None:
        networks = {DEFAULT_NETWORK: ("br0", AddressRange.parse("10.9.0.0/21", "fd09::/64"))}
        settings = NetworkSettings(networks, "fofoca", range(1024, 2048), range(2000, 2002), routed=True)
        self.network = ContainerNetwork(settings, self.directory, self.tables)
        self.network.firewall.load_rules()
        self.separation = Separation(self, self.network)

    def allocations(self):
        return self.tasks.values()

    def local_spec(self, id_):
        return self.tasks[id_].spec

    def service_definitions(self, owner=None):
        return [service for service in self.services if owner in (None, service.owner)]

    def last_known_instances(self, key):
        return [("n2", SimpleNamespace(version=1, addresses=self.services[int(key)].remote))]

    def start(self, task: JobSpec, owner: str = "ana", count: int = 1) -> tuple[str, ...]:
        """Start containers, and return the addresses of the first one."""
        job = max((id_.job for id_ in self.tasks), default=1000) + 1
        allocations = [Allocation(AllocationId(job, index, 1), "n1", owner, task) for index in range(count)]
        self.tasks.update({allocation.id: allocation for allocation in allocations})
        self.network.attach_all(allocations, MARKS[owner])
        return self.network.endpoint_of(str(allocations[0].id)).addresses

    def deploy(self, task: JobSpec, *remote: str, owner: str = "ana") -> str:
        """Define a service with these addresses on another node, and return its virtual address."""
        key = str(len(self.services))
        service = SimpleNamespace(key=key, owner=owner, version=1, versions=[SimpleNamespace(spec=task)], remote=remote)
        service.spec_of = lambda _version: task
        self.services.append(service)
        self.separation.on_service_changed()
        return self.network.service_addresses.address_of(key)

    def blocks(self, source: str, destination: str) -> bool:
        return separates(self.tables.sets, source, destination)


def test_rule_follows_dockers_networks() -> None:
    rng = random.Random(1)
    for _ in range(3000):
        first, second = random_spec(rng), random_spec(rng)
        if set(first.networking.segments) & set(second.networking.segments):
            expected = False
        elif first.project and first.project == second.project:
            expected = bool(first.networking.segments and second.networking.segments)
        else:
            expected = bool(first.networking.isolated or second.networking.isolated)
        assert are_separated(first, second) == expected, (first, second)


@pytest.mark.parametrize("seed", range(10))
def test_elements_give_the_verdicts_of_the_rule(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    node = Node(tmp_path, version=rng.choice([10, 11]))
    members = {}
    for step in range(20):
        owner, task = rng.choice(["ana", "ana", "ben"]), random_spec(rng)
        if rng.random() < 0.3:
            remote = (f"10.8.0.{step}", f"fd08::{step}")
            members |= dict.fromkeys((node.deploy(task, *remote, owner=owner), *remote), (owner, task))
            node.separation.update()
        elif rng.random() < 0.2 and node.tasks:
            name = str(rng.choice([*node.tasks]))
            for address in node.network.endpoint_of(name).addresses:
                del members[address]
            node.network.detach(name)
            node.separation.update()
        else:
            members |= dict.fromkeys(node.start(task, owner), (owner, task))
        if rng.random() < 0.2:
            rng.choice([node.restart, node.network.firewall.load_rules])()
        for (source, (owner, client)), (destination, (other, server)) in permutations(members.items(), 2):
            is_local = node.network.owner_at(source) or node.network.owner_at(destination)
            if is_local and (":" in source) == (":" in destination):
                assert node.blocks(source, destination) == (owner == other and are_separated(client, server))


@pytest.mark.parametrize(
    "project",
    [
        lambda name: spec(name, f"{name}_default"),
        lambda name: spec(name, f"{name}_default", "proxy"),
        lambda name: spec(name, f"{name}_default", isolated=None),
        lambda name: spec(name, isolated=None),
    ],
    ids=["isolated", "proxy-network", "not-isolated", "no-networks"],
)
def test_elements_and_saved_state_grow_linearly(tmp_path: Path, project) -> None:
    sizes = []
    for count in (10, 40):
        node = Node(tmp_path / str(count))
        node.start(SHOP)
        for index in range(count):
            node.deploy(project(f"p{index}"), f"10.8.0.{index}")
            node.start(project(f"p{index}"))
        node.start(PLAIN, count=count)
        before = node.tables.change_count
        node.start(BLOG)
        elements = sum(map(len, node.tables.sets.values()))
        sizes.append((elements, (node.directory / "separation").stat().st_size, node.tables.change_count - before))
    (elements, saved_bytes, changes), (more_elements, more_bytes, more_changes) = sizes
    assert more_elements <= 4 * elements
    assert more_bytes <= 4.2 * saved_bytes
    assert more_changes == changes


def test_reused_address_loses_its_permissions_before_the_container_starts(tmp_path: Path) -> None:
    node = Node(tmp_path)
    shop, _ = node.start(SHOP)
    node.deploy(SHOP, "10.9.0.3")  # The announcement of a removed node, whose pool this node has now.
    node.separation.update()
    assert not node.blocks("10.9.0.3", shop)
    blog, _ = node.start(BLOG)
    assert blog == "10.9.0.3"
    assert node.blocks(blog, shop)
    assert node.blocks(shop, blog)
    assert not node.blocks(node.start(BLOG)[0], blog)


def test_address_that_two_projects_announce_is_closed_to_both(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.deploy(SHOP, "10.8.0.2")
    node.deploy(BLOG, "10.8.0.2")
    node.deploy(BLOG, "10.8.0.2", owner="ben")
    for address, _ in (node.start(SHOP), node.start(BLOG), node.start(PLAIN), node.start(SHOP, "ben")):
        assert node.blocks(address, "10.8.0.2")
        assert node.blocks("10.8.0.2", address)


@pytest.mark.parametrize("version", [10, 11])
def test_restarted_agent_keeps_instances_separated_until_it_has_all_services(tmp_path: Path, version: int) -> None:
    node = Node(tmp_path, version=version)
    node.deploy(SHOP, "10.8.0.2")
    blog, _ = node.start(BLOG)
    node.services.clear()
    node.restart()
    node.start(BLOG)
    assert node.blocks(blog, "10.8.0.2")
    assert node.blocks("10.8.0.2", blog)
    node.separation.update()
    assert not node.blocks(blog, "10.8.0.2")


def test_pairs_are_saved_while_a_rollback_is_possible(tmp_path: Path) -> None:
    node = Node(tmp_path, version=10)
    pairs = [*zip(node.start(SHOP), node.start(BLOG), strict=True)]
    node.start(SHOP, "ben")
    saved = {tuple(pair) for pair in json.loads((tmp_path / "separation").read_text())}
    assert saved == {*pairs, *(pair[::-1] for pair in pairs)}


def shell(line: str) -> None:
    subprocess.run(["sh", "-ec", line], check=True)


def datagram(source: str, destination: str) -> bytes:
    """Return an empty UDP packet without checksums, beginning with its EtherType."""
    udp = struct.pack("!HHHH", 9, 9, 8, 0)
    if ":" in source:
        addresses = b"".join(socket.inet_pton(socket.AF_INET6, address) for address in (source, destination))
        return struct.pack("!HIHBB", 0x86DD, 6 << 28, 8, 17, 64) + addresses + udp
    addresses = socket.inet_aton(source) + socket.inet_aton(destination)
    return struct.pack("!HBBHIBBH", 0x0800, 0x45, 0, 28, 0, 64, 17, 0) + addresses + udp


def bridged(node: Node, pairs: list[tuple[str, str]]) -> set[tuple[str, str]]:
    """Return the pairs whose packets cross the bridge, where only the `bridge` table applies."""
    shell("ip link add br0 up type bridge; for name in /proc/sys/net/bridge/*call*; do echo 0 >$name || true; done")
    ends = {}
    for index, attachment in enumerate(node.network.attachments().values()):
        (interface,) = attachment.interfaces
        shell(f"ip link add {interface.host_end} up master br0 type veth peer name ff{index}; ip link set ff{index} up")
        end = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
        end.bind((f"ff{index}", 0))
        end.settimeout(0.02)
        ends |= dict.fromkeys(attachment.addresses, (end, bytes.fromhex(interface.mac.replace(":", ""))))
    shell('until [ -z "$(bridge link | grep -v forwarding)" ]; do sleep 0.05; done')
    frames = {pair: ends[pair[1]][1] + ends[pair[0]][1] + datagram(*pair) for pair in pairs}
    for (source, _), frame in frames.items():
        ends[source][0].send(frame)
    received = {end: receive_all(end) for end in {end for end, _ in ends.values()}}
    return {pair for pair, frame in frames.items() if frame in received[ends[pair[1]][0]]}


def routed(addresses: list[str], pairs: list[tuple[str, str]]) -> set[tuple[str, str]]:
    """Return the pairs whose packets pass the `inet` table with their mark, and without a priority."""
    shell(
        "ip link set lo up;" + "".join(f"ip address add {address} dev lo nodad 2>/dev/null;" for address in addresses)
    )
    check = "type filter hook input priority 0; udp dport 9 meta mark != 7 drop; meta priority != none drop;"
    Nftables().run(f"table inet host {{\nchain input {{ {check} }}\n}}")
    ends = {}
    for address in addresses:
        ends[address] = end = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)
        end.bind((address, 9))
        end.settimeout(0.02)
    for source, destination in pairs:
        with socket.socket(ends[source].family, socket.SOCK_DGRAM) as client:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, 7)
            client.bind((source, 0))
            client.sendto(source.encode(), (destination, 9))
    return {(source.decode(), address) for address, end in ends.items() for source in receive_all(end)}


def receive_all(end: socket.socket) -> list[bytes]:
    packets = []
    with suppress(TimeoutError):
        while True:
            packets.append(end.recv(2000))
    return packets


def check_kernel(directory: Path, table: str) -> None:
    rng = random.Random(2)
    node = Node(directory, Nftables())
    longest = spec("shop", *(f"s{index}" for index in range(SEGMENTS_MAX)), isolated=None)
    specs = [PLAIN, SHOP, BLOG, longest, spec("blog", f"s{SEGMENTS_MAX - 1}"), *(random_spec(rng) for _ in range(9))]
    members = {address: task for task in specs for address in node.start(task)}
    node.restart()  # This loads the elements as text. The next ones are sent through netlink.
    members |= {address: task for task in specs[:4] for address in node.start(task)}
    pairs = [pair for pair in permutations(members, 2) if (":" in pair[0]) == (":" in pair[1])]
    passed = bridged(node, pairs) if table == "bridge" else routed([*members], pairs)
    expected = {pair for pair in pairs if not are_separated(members[pair[0]], members[pair[1]])}
    assert passed == expected, (passed - expected, expected - passed)


@pytest.mark.root
@pytest.mark.slow
@pytest.mark.skipif(shutil.which("nft") is None or not has_ipv6(), reason="no nft or no IPv6")
@pytest.mark.parametrize("table", ["bridge", "inet"])
def test_kernel_gives_the_verdicts_of_the_rule(tmp_path: Path, table: str) -> None:
    program = f"from tests.node.network.test_separation import *; check_kernel(Path({str(tmp_path)!r}), {table!r})"
    command = ["unshare", "--net", sys.executable, "-c", program]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
