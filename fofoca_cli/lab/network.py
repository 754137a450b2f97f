"""Build a lab's network as root: one namespace per node, a bridge that connects them, and partitions between nodes.

    fofoca-n1                       fofoca-fab
      up0   10.78.0.1/24  ------ p1 \\
      br0   10.77.1.1/24             fab0
    fofoca-n2             ------ p2 /

Containers attach to br0, and agents route to each other's containers over up0. No traffic reaches the machine's own
network, unless the lab has an uplink (`uplink.py`). A cut is a pair of drop rules in the fabric's nftables table. Both
sides stay up but receive nothing from each other, as with a broken switch.
"""

import contextlib
import shutil
import subprocess
from collections.abc import Iterable

from fofoca_cli.lab import layout
from fofoca_cli.lab.errors import LabFailure

TABLE = "bridge fofoca"
COMMAND_TIMEOUT_S = 30
ARP_NODES_MAX = 16
"""Larger labs get permanent neighbour entries instead of using ARP.

Each node needs an entry for every other node. Linux limits the learned entries of all namespaces together, by default
to 1,024, and drops packets when the table is full.
"""


class NetworkFailure(LabFailure):
    """A network tool failed. The message contains its output."""


def make_fabric() -> None:
    fabric = layout.fabric()
    bridge = layout.FABRIC_BRIDGE
    _ip("netns", "add", fabric)
    _ip_batch(fabric, ["link set lo up", f"link add {bridge} type bridge", f"link set {bridge} up"])


def make_router(rules: str) -> None:
    """Make the fabric's namespace route the nodes' packets, subject to the nftables script `rules`."""
    bridge = layout.FABRIC_BRIDGE
    _nft([rules])
    # By default a bridge has the MAC address of one of its ports, which would change when that node is powered off.
    _ip("-n", layout.fabric(), "link", "set", bridge, "address", _hardware_address(0))
    _ip("-n", layout.fabric(), "addr", "add", f"{layout.ROUTER_ADDRESS}/24", "dev", bridge)
    _run(["ip", "netns", "exec", layout.fabric(), "tee", "/proc/sys/net/ipv4/ip_forward"], "1")


def make_node(number: int, node_count: int) -> None:
    """Create a node's namespace and connect it to the fabric.

    The agent adds the routes to other nodes' containers once it has their owners. Any earlier, traffic from containers
    would appear to come from the node itself, which may reach all containers.
    """
    name = layout.namespace(layout.node_name(number))
    port = layout.fabric_port(number)
    neighbours = []
    if node_count > ARP_NODES_MAX:
        neighbours = [
            f"neigh add {layout.underlay_address(other)} lladdr {_hardware_address(other)} dev up0 nud permanent"
            for other in range(1, node_count + 1)
            if other != number
        ]
    _ip("netns", "add", name)
    _ip_batch(
        name,
        [
            "link set lo up",
            f"link add up0 address {_hardware_address(number)} type veth peer name {port} netns {layout.fabric()}",
            f"addr add {layout.underlay_address(number)}/24 dev up0",
            "link set up0 up",
            *neighbours,
            f"link add {layout.CONTAINERS_BRIDGE} type bridge",
            f"link set {layout.CONTAINERS_BRIDGE} up",
        ],
    )
    _ip_batch(layout.fabric(), [f"link set {port} master {layout.FABRIC_BRIDGE}", f"link set {port} up"])
    if layout.has_uplink():
        _ip("-n", name, "route", "add", "default", "via", layout.ROUTER_ADDRESS)


def _hardware_address(number: int) -> str:
    return f"02:00:0a:4e:00:{number:02x}"


def unplug(number: int) -> None:
    """Remove a node's link, if it has one."""
    with contextlib.suppress(NetworkFailure):
        _ip("-n", layout.fabric(), "link", "del", layout.fabric_port(number))


def remove_node(number: int) -> None:
    # The kernel destroys namespaces asynchronously. Remove the link first so that its name can be reused.
    unplug(number)
    remove_namespace(layout.namespace(layout.node_name(number)))


def remove_namespace(name: str) -> None:
    if (layout.NETNS_DIRECTORY / name).exists():
        _ip("netns", "del", name)


def namespaces() -> list[str]:
    if not layout.NETNS_DIRECTORY.is_dir():
        return []
    return sorted(entry.name for entry in layout.NETNS_DIRECTORY.iterdir() if layout.is_namespace(entry.name))


def cut(pairs: Iterable[tuple[int, int]]) -> None:
    if shutil.which("nft") is None:
        raise NetworkFailure("Cutting links requires nft. Install the nftables package.")
    lines = [
        f"add table {TABLE}",
        f"add chain {TABLE} forward {{ type filter hook forward priority 0; policy accept; }}",
    ]
    for first, second in pairs:
        first_port = layout.fabric_port(first)
        second_port = layout.fabric_port(second)
        lines += [
            f'add rule {TABLE} forward iifname "{first_port}" oifname "{second_port}" drop',
            f'add rule {TABLE} forward iifname "{second_port}" oifname "{first_port}" drop',
        ]
    _nft(lines)


def heal() -> None:
    if shutil.which("nft") is not None:
        # Add the table first, so that deleting it succeeds even if no link was cut.
        _nft([f"add table {TABLE}", f"delete table {TABLE}"])


def _nft(lines: list[str]) -> None:
    _run(["ip", "netns", "exec", layout.fabric(), "nft", "-f", "-"], "\n".join(lines) + "\n")


def _ip(*words: str) -> None:
    _run(["ip", *words])


def _ip_batch(name: str, lines: list[str]) -> None:
    _run(["ip", "-n", name, "-batch", "-"], "\n".join(lines) + "\n")


def _run(command: list[str], text: str = "") -> None:
    try:
        result = subprocess.run(
            command, input=text, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False
        )
    except FileNotFoundError as error:
        raise NetworkFailure(f"{command[0]} is not installed. Install the iproute2 package.") from error
    if result.returncode != 0:
        output = " ".join((result.stderr or result.stdout).split())
        raise NetworkFailure(f"{' '.join(command)}: {output}")
