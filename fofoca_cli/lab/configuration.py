"""Write the configuration files of a lab's agents, and the cluster key.

A node has the defaults of every new host. Timeouts are shorter, so that a failed node's tasks visibly move within
seconds. A large lab detects failures more slowly.
"""

import contextlib
import os
import socket
import tomllib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

lazy import tomli_w

from fofoca_cli.lab import layout
from fofoca_cli.lab.host_process import HOSTS
from fofoca_cli.lab.state import LabNode
from node.base.own_modules import RUN_MODULE
from node.config import writing
from node.config.new_host import new_host_config
from node.host.accounts import NOBODY
from node.host.mounts.memory_storage import is_in_memory
from node.host.user_ranges import FIRST_USER_ID
lazy from node.security import keys

SEEDS_MAX = 3
JOINS_PER_SEED = 9
LOST_GRACE_S = 3.0
MEMBER_UNREACHABLE_S = 30.0
PROBE_INTERVAL_S = 0.5
PROBE_TIMEOUT_S = 0.25
SUSPICION_MIN_S = 3.0
QUICK_PROBES_NODES_MAX = 12
FULL_REPORTS_NODES_MAX = 32
REPORT_DELIVERIES_PER_S = 600
OWN_VOLUMES_BYTES = 4 << 30
"""The volume quota of a lab in memory, whose nodes count as diskless and therefore get no default."""


@dataclass(frozen=True)
class NodeShape:
    """The resources of each lab node.

    An overcommit ratio of None is learned automatically. `catalogue` lists the applications available to the node's
    gateway.
    """

    cpu_milli: int = 2000
    memory_bytes: int = 2 << 30
    overcommit_cpu: float | None = 1.0
    overcommit_memory: float | None = 1.0
    catalogue: str | None = None
    has_power_switch: bool = False


@dataclass(frozen=True)
class NodeEndpoint:
    host: str
    api_port: int
    gossip_port: int
    gateway_port: int
    member_port: int


def endpoints(count: int, isolated: bool) -> list[NodeEndpoint]:
    if isolated:
        numbers = range(1, count + 1)
        ports = (layout.API_PORT, layout.GOSSIP_PORT, layout.GATEWAY_PORT, layout.MEMBER_PORT)
        return [NodeEndpoint(layout.underlay_address(n), *ports) for n in numbers]
    return [NodeEndpoint("127.0.0.1", *ports) for ports in _free_ports(count)]


def _free_ports(count: int) -> list[tuple[int, int, int, int]]:
    """Find unused API, gossip, gateway and etcd ports for each node.

    The gossip port is also free for UDP, and the port after the etcd port is free too.
    """
    ports: list[tuple[int, int, int, int]] = []
    with contextlib.ExitStack() as sockets:
        while len(ports) < count:
            gateway = sockets.enter_context(socket.socket())
            api = sockets.enter_context(socket.socket())
            gossip = sockets.enter_context(socket.socket())
            datagrams = sockets.enter_context(socket.socket(type=socket.SOCK_DGRAM))
            member = sockets.enter_context(socket.socket())
            next_member = sockets.enter_context(socket.socket())
            gateway.bind(("127.0.0.1", 0))
            api.bind(("127.0.0.1", 0))
            gossip.bind(("127.0.0.1", 0))
            with contextlib.suppress(OSError):
                datagrams.bind(("127.0.0.1", gossip.getsockname()[1]))
                member.bind(("127.0.0.1", 0))
                next_member.bind(("127.0.0.1", member.getsockname()[1] + 1))
                ports.append(tuple(sock.getsockname()[1] for sock in (api, gossip, gateway, member)))
    return ports


def write_hosts(nodes: Iterable[LabNode]) -> None:
    """Write the /etc/hosts for all nodes: this machine's entries plus one for each node."""
    path = layout.data_directory() / HOSTS
    path.parent.mkdir(parents=True, exist_ok=True)
    if os.path.exists("/etc/hosts"):
        machine_hosts = Path("/etc/hosts").read_text(errors="replace")
    else:
        machine_hosts = "127.0.0.1 localhost\n"
    node_entries = "".join(f"{node.host} {node.name}\n" for node in nodes)
    path.write_text(machine_hosts.rstrip("\n") + "\n" + node_entries)
    path.chmod(0o644)


def create_key() -> None:
    keys.create_key(layout.key_path())


def write(
    node: LabNode,
    endpoint: NodeEndpoint,
    all_endpoints: Sequence[NodeEndpoint],
    shape: NodeShape,
    runtime: str,
    key: Path,
) -> None:
    """Write one agent's configuration file."""
    # In a large lab, the first three nodes could not serve all joins with their share of the CPU.
    first_candidate = max(0, node.number - JOINS_PER_SEED) // SEEDS_MAX
    candidates = all_endpoints[first_candidate:]
    seeds = [f"{other.host}:{other.gossip_port}" for other in dict.fromkeys(candidates) if other != endpoint][
        :SEEDS_MAX
    ]
    sections: dict[str, dict[str, Any]] = {
        "node": {"name": node.name, "number": node.number, "address": endpoint.host, "data_dir": node.data},
        "cluster": {"name": "lab", "key_file": str(key), "seeds": seeds},
        "gossip": {
            "host": endpoint.host,
            "port": endpoint.gossip_port,
            **_probe_timing(len(all_endpoints)),
        },
        "api": {"host": endpoint.host, "port": endpoint.api_port, "unix_socket": node.api_socket},
        "resources": {
            "cpu_milli": shape.cpu_milli,
            "memory_bytes": shape.memory_bytes,
            "reserve_memory_bytes": 0,
            **_overcommit(shape),
        },
        "runtime": {
            "kind": runtime,
            "cgroup_root": f"{layout.cgroup_root()}/{node.name}",
            "bridge": layout.CONTAINERS_BRIDGE,
            "address_pool": layout.container_subnet(node.number, len(all_endpoints), shape.cpu_milli),
        },
        "network": {
            "mode": "routed",
            "address_pool6": layout.container_subnet6(node.number),
        },
        "scheduler": {"lost_grace_s": LOST_GRACE_S, **_report_rate(len(all_endpoints))},
        "ledger": {"member_port": endpoint.member_port, "member_away_s": MEMBER_UNREACHABLE_S},
        "gateway": {
            "listen": f"{endpoint.host}:{endpoint.gateway_port}",
            "front_ends": layout.reverse_proxies(bool(node.netns)),
            **({"catalogue": shape.catalogue} if shape.catalogue else {}),
        },
    }
    if shape.has_power_switch:
        sections["power"] = {f"{action}_program": str(layout.power_program(action)) for action in ("off", "on")}
    if runtime == "lxc":
        layout.public_sockets_directory().mkdir(exist_ok=True)
        layout.public_sockets_directory().chmod(0o755)
        sections["host"] = {"socket": str(layout.users_socket(node.name)), "network": bool(node.netns)}
        sections["host"] |= {"admin_uid": NOBODY}
        homes = layout.homes_directory()
        homes.mkdir(mode=0o700, parents=True, exist_ok=True)
        quota = {"own_volumes_bytes": OWN_VOLUMES_BYTES} if is_in_memory(Path(node.data)) else {}
        sections["files"] = {**quota, "volumes": {"homes": f"{homes}:rw,create"}}
    for name, defaults in _defaults(runtime).items():
        sections[name] = defaults | sections.get(name, {})
    first_start(node).touch()
    Path(node.config).write_text(tomli_w.dumps(sections))


def shape_of(node: LabNode) -> NodeShape:
    """Return the shape that a node's configuration file has. Raises OSError, ValueError or KeyError."""
    sections = tomllib.loads(Path(node.config).read_text())
    resources = sections["resources"]
    ratios = (resources.get("overcommit_cpu"), resources.get("overcommit_memory"))
    catalogue = (sections.get("gateway") or sections["door"]).get("catalogue")
    return NodeShape(resources["cpu_milli"], resources["memory_bytes"], *ratios, catalogue, "power" in sections)


def _defaults(runtime: str) -> dict[str, dict[str, Any]]:
    """Return the settings of a new host that this machine can provide."""
    tables = writing.to_tables(new_host_config())
    if runtime != "lxc":
        del tables["host"]
    if runtime != "lxc" or not _has_high_ids():
        del tables["runtime"]["first_user_id"]
    return tables


def _has_high_ids() -> bool:
    """Return whether this machine has the IDs for containers. It may be a container with fewer IDs itself."""
    id_maps = [list(map(int, line.split())) for line in Path("/proc/self/uid_map").read_text().splitlines()]
    return any(first <= FIRST_USER_ID < first + count for first, _, count in id_maps)


def _probe_timing(count: int) -> dict[str, float]:
    """Return the timings of failure detection.

    In a large lab they grow with its size. All agents share the CPU, so a burst of work delays each one in proportion
    to their number, and every false suspicion is more work for all of them.
    """
    factor = max(1.0, count / QUICK_PROBES_NODES_MAX)
    timing = {"probe_interval_s": PROBE_INTERVAL_S * factor, "probe_timeout_s": PROBE_TIMEOUT_S * factor}
    if factor == 1:
        return timing
    return {**timing, "suspicion_min_s": max(SUSPICION_MIN_S, 3 * PROBE_INTERVAL_S * factor)}


def _report_rate(count: int) -> dict[str, int]:
    """Limit the gossip of a large lab, because the same machine handles every report once for each node."""
    if count > FULL_REPORTS_NODES_MAX:
        return {"reports_per_second": REPORT_DELIVERIES_PER_S // count}
    return {}


def _overcommit(shape: NodeShape) -> dict[str, Any]:
    ratios = {"overcommit_cpu": shape.overcommit_cpu, "overcommit_memory": shape.overcommit_memory}
    fixed = {name: ratio for name, ratio in ratios.items() if ratio is not None}
    if len(fixed) == len(ratios):
        return fixed
    return {"overcommit": "auto", **fixed}


def agent_command(node: LabNode) -> list[str]:
    return [*RUN_MODULE, "fofoca_cli", "agent", "--config", node.config, "--first-start", str(first_start(node))]


def first_start(node: LabNode) -> Path:
    """Return the marker file that exists until a node first starts.

    It is outside the node's disk, which may be wiped.
    """
    return Path(node.config).with_suffix(".new")
