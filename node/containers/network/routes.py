"""Sets routes from this node to the containers of other nodes, if the network between the nodes has none.

The agent's routes have a protocol number of their own, so that it finds them again after it was killed. Other routes
are left alone.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Iterable, Mapping

from node.containers.network.bridges import run_ip
from node.containers.network.host_networks import AGENTS_PROTOCOL as PROTOCOL
from node.containers.network.host_networks import HostRoute, host_routes

Routes = Mapping[str, str]
"""Maps each pool to the address of its node."""


def changes(current: Routes, wanted: Routes) -> list[str]:
    """Return what `ip -batch` is to do, a line each."""
    lines = [f"route del {pool} via {node} proto {PROTOCOL}" for pool, node in current.items() if pool not in wanted]
    lines += [
        f"route replace {pool} via {node} proto {PROTOCOL}"
        for pool, node in wanted.items()
        if current.get(pool) != node
    ]
    return sorted(lines)


def usable(routes: Routes) -> dict[str, str]:
    """Leave out routes that can't be made: pool and node have different IP versions, or the node is on loopback."""
    result = {}
    for pool, node in routes.items():
        network, address = ipaddress.ip_network(pool), ipaddress.ip_address(node)
        if network.version == address.version and not address.is_loopback:
            result[pool] = node
    return result


def without_conflicts(routes: Routes, existing: Iterable[HostRoute]) -> dict[str, str]:
    """Leave out pools where the host has neighbours, and those that it has a route to already.

    The kernel would replace that route by the agent's, and a node with a wrong pool would cut off others.
    """
    others = [each for each in existing if each.protocol != str(PROTOCOL)]
    taken = {str(each.network) for each in others}
    near = [each.network for each in others if each.connected]
    result = {}
    for pool, node in routes.items():
        network = ipaddress.ip_network(pool)
        around = (each for each in near if each.version == network.version and each.prefixlen <= network.prefixlen)
        if pool not in taken and not any(each.overlaps(network) for each in around):
            result[pool] = node
    return result


def sync_routes(wanted: Routes) -> dict[str, str]:
    """Set the host's routes to these, as far as possible, and return those that could be set. Raises NetworkError."""
    existing = host_routes()
    possible = without_conflicts(usable(wanted), existing)
    apply(changes({str(each.network): each.via for each in existing if each.protocol == str(PROTOCOL)}, possible))
    return possible


def has_route_to(pool: str) -> bool:
    """Whether the host has a route into the pool, or to an address, an agent's or another. Sends nothing."""
    network = ipaddress.ip_network(pool)
    family = socket.AF_INET if network.version == 4 else socket.AF_INET6
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((str(network[min(1, network.num_addresses - 1)]), 9))
    except OSError:
        return False
    return True


def apply(lines: list[str]) -> None:
    """Apply all changes that are possible. Raises NetworkError, which names the others."""
    for version, mark in (("-4", "."), ("-6", ":")):
        batch = [line for line in lines if mark in line.split()[2]]
        if batch:
            run_ip(version, "-force", "-batch", "-", text="\n".join(batch) + "\n")
