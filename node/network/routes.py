"""Install routes from this node to other nodes' containers, where the underlying network provides none.

The agent's routes have their own protocol number, so the agent can identify them after a crash. Other routes are never
modified.
"""

import ipaddress
import socket
from collections.abc import Iterable, Mapping

from node.network.bridges import run_ip
from node.network.host_networks import AGENTS_PROTOCOL as PROTOCOL
from node.network.host_networks import HostRoute, host_routes

Routes = Mapping[str, str]
"""Maps each pool to the address of its node."""


def changes(current: Routes, wanted: Routes) -> list[str]:
    """Return the `ip -batch` commands that turn `current` into `wanted`."""
    lines = [f"route del {pool} via {node} proto {PROTOCOL}" for pool, node in current.items() if pool not in wanted]
    lines += [
        f"route replace {pool} via {node} proto {PROTOCOL}"
        for pool, node in wanted.items()
        if current.get(pool) != node
    ]
    return sorted(lines)


def usable(routes: Routes) -> dict[str, str]:
    """Drop impossible routes, where the pool and the node have different IP versions or the node is on loopback."""
    result = {}
    for pool, node in routes.items():
        network = ipaddress.ip_network(pool)
        address = ipaddress.ip_address(node)
        if network.version == address.version and not address.is_loopback:
            result[pool] = node
    return result


def without_conflicts(routes: Routes, existing: Iterable[HostRoute]) -> dict[str, str]:
    """Drop pools that lie in a network connected to the host, or to which the host already has a route.

    The agent's route would replace the host's, so a node with a misconfigured pool could cut off other hosts.
    """
    foreign_routes = [route for route in existing if route.protocol != str(PROTOCOL)]
    taken = {str(route.network) for route in foreign_routes}
    connected_networks = [route.network for route in foreign_routes if route.connected]
    result = {}
    for pool, node in routes.items():
        network = ipaddress.ip_network(pool)
        larger_networks = (
            other
            for other in connected_networks
            if other.version == network.version and other.prefixlen <= network.prefixlen
        )
        if pool not in taken and not any(other.overlaps(network) for other in larger_networks):
            result[pool] = node
    return result


def sync_routes(wanted: Routes) -> dict[str, str]:
    """Install as many of the `wanted` routes as possible, and return them. Raises NetworkError on failure."""
    existing = host_routes()
    possible = without_conflicts(usable(wanted), existing)
    current = _own_routes(existing)
    apply(changes(current, possible))
    return possible


def installed_routes() -> dict[str, str]:
    """Return the routes that this agent or an earlier one has installed. Raises NetworkError on failure."""
    return _own_routes(host_routes())


def _own_routes(existing: Iterable[HostRoute]) -> dict[str, str]:
    return {str(route.network): route.via for route in existing if route.protocol == str(PROTOCOL)}


def has_route_to(pool: str) -> bool:
    """Return whether the host has any route to a pool or an address. No packet is sent."""
    network = ipaddress.ip_network(pool)
    family = socket.AF_INET if network.version == 4 else socket.AF_INET6
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            first_host = network[min(1, network.num_addresses - 1)]
            probe.connect((str(first_host), 9))  # the discard port
    except OSError:
        return False
    return True


def apply(lines: list[str]) -> None:
    """Apply every change that is possible. Raises NetworkError for the changes that failed."""
    for version, address_separator in (("-4", "."), ("-6", ":")):
        batch = [line for line in lines if address_separator in line.split()[2]]
        if batch:
            run_ip(version, "-force", "-batch", "-", text="\n".join(batch) + "\n")
