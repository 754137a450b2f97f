"""The names, addresses and directories of a lab.

Every name is derived from the node's number, so a lab can be removed without any record of it.
"""

import os
import re
from pathlib import Path

from fofoca.local_lab import LAB_NAME, LAB_NAME_EXPECTED, user_directory
from fofoca.local_system import user_id
from node.base.errors import InvalidValue

LARGE_NODE_CPU_MILLI = 16_000
LARGE_POOLS_MAX = 63
NODES_MAX = 200
API_PORT = 8642
GOSSIP_PORT = 7946
GATEWAY_PORT = 8650
MEMBER_PORT = 7947
FABRIC_BRIDGE = "fab0"
CONTAINERS_BRIDGE = "br0"
ROUTER_ADDRESS = "10.78.0.254"
UPLINK_PROGRAM = "slirp4netns"
NETNS_DIRECTORY = Path("/run/netns")


def is_root() -> bool:
    """Return whether the lab uses root's directories and names. `privileges.probe` decides what it may do."""
    return user_id() == 0


def lab_name() -> str:
    """Return the lab's name from FOFOCA_LAB, or "" for the user's default lab. Tests set it to leave that lab alone."""
    name = os.environ.get("FOFOCA_LAB", "")
    if name and LAB_NAME.fullmatch(name) is None:
        raise InvalidValue("FOFOCA_LAB", name, LAB_NAME_EXPECTED)
    return name


def resource_name() -> str:
    """Return the name of the lab's directories and cgroups: `fofoca-lab` or `fofoca-lab-NAME`."""
    return f"fofoca-lab-{lab_name()}" if lab_name() else "fofoca-lab"


def state_directory() -> Path:
    """Return the directory that contains lab.json. For root it disappears on reboot, as the namespaces do."""
    if is_root():
        return Path("/run") / resource_name()
    return user_directory(resource_name())


def config_path(number: int) -> Path:
    return state_directory() / f"{node_name(number)}.toml"


def key_path() -> Path:
    """Return the path of the cluster's key file, which all nodes share."""
    return state_directory() / "cluster.key"


def data_directory() -> Path:
    """Return the directory that contains each node's data directory."""
    if is_root():
        return Path("/var/lib") / resource_name()
    return user_directory(resource_name()) / "nodes"


def power_program(action: str) -> Path:
    """Return the program that switches a node "off" or "on". The state directory may forbid programs."""
    return data_directory() / f"power-{action}"


def relayed_ports_path() -> Path:
    return state_directory() / "ports.json"


def resolv_conf() -> Path:
    """Return the path of the nodes' /etc/resolv.conf, which exists only in a lab with an uplink."""
    return data_directory() / "resolv.conf"


def has_uplink() -> bool:
    return resolv_conf().exists()


def shared_files_marker() -> Path:
    """Return the path of the file that exists only in a lab with containers that shares files."""
    return state_directory() / "shared-files"


def homes_directory() -> Path:
    """Return the directory of the users' home directories. All nodes share it, to simulate shared storage."""
    return data_directory() / "homes"


def public_sockets_directory() -> Path:
    """Return the directory of the nodes' public sockets. Other users cannot access any other part of the lab."""
    return Path("/run") / f"{resource_name()}.users"


def users_socket(name: str) -> Path:
    return public_sockets_directory() / name / "api.sock"


def cgroup_root() -> str:
    """Return the cgroup under which each node has its own cgroup, in every hierarchy."""
    return resource_name()


def lock_path() -> Path:
    directory = state_directory()
    return directory.with_name(directory.name + ".lock")


def node_name(number: int) -> str:
    return f"n{number}"


def namespace(name: str) -> str:
    return f"fofoca-{lab_name()}-{name}" if lab_name() else f"fofoca-{name}"


def fabric() -> str:
    """Return the name of the network namespace that connects the nodes."""
    return namespace("fab")


def is_namespace(name: str) -> bool:
    """Return whether a network namespace belongs to this lab."""
    return name == fabric() or re.fullmatch(re.escape(namespace("n")) + r"\d+", name) is not None


def fabric_port(number: int) -> str:
    return f"p{number}"


LOOPBACKS = "127.78"
"""The loopback prefix under which each lab takes a subnet, for access from this machine's shell."""


def underlay_address(number: int) -> str:
    return f"10.78.0.{number}"


def reverse_proxies(isolated: bool) -> list[str]:
    """Return the networks that the lab's gateways trust as reverse proxies, which are the nodes' own networks."""
    return ["10.78.0.0/24"] if isolated else ["127.0.0.0/8"]


def container_subnet(number: int, node_count: int = 1, cpu_milli: int = 0) -> str:
    """Return a node's pool. Large nodes get the size of a new cluster's pools, if all of them fit into 10.77.0.0/16."""
    if cpu_milli >= LARGE_NODE_CPU_MILLI and node_count <= LARGE_POOLS_MAX:
        return f"10.77.{4 * number}.0/22"
    return f"10.77.{number}.0/24"


def container_subnet6(number: int) -> str:
    return f"fd77:0:0:{number:x}::/64"
