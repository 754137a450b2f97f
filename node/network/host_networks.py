"""Inspect the host's existing bridges and routes, so that the agent does not take them over.

The agent marks the bridges that it creates. It may also use an unmarked bridge if containers are attached to it, if an
operator gave it the address that containers expect, or if it is unused.
"""

import json
import os
import re
from collections.abc import Collection, Iterable
from ipaddress import IPv4Network, IPv6Network, ip_interface, ip_network
from typing import Any, NamedTuple

from node.network.bridges import INTERFACES, NetworkError, is_agent_bridge, run_ip

FORMER_DEFAULT = "br0"
"""The default of `runtime.bridge` in the first release."""
AGENTS_PROTOCOL = 247
"""The protocol number of routes to other nodes' containers. See rtnetlink(7).

Neither iproute2's rt_protos nor FRR (186 to 198) uses this number.
"""
_CONTAINERS_PORT = re.compile(r"ff[0-9a-f]{12}[0-9]?")
"""Matches the interface names that `host_end` generates."""

Network = IPv4Network | IPv6Network


class HostBridge(NamedTuple):
    """An existing bridge. `addresses` are in CIDR notation and exclude link-local addresses."""

    is_marked: bool
    addresses: frozenset[str]
    ports: frozenset[str]

    @property
    def has_containers(self) -> bool:
        return any(map(_CONTAINERS_PORT.fullmatch, self.ports))

    @property
    def has_host_ports(self) -> bool:
        return not all(map(_CONTAINERS_PORT.fullmatch, self.ports))

    def conflicting_use(self, addresses: Iterable[str], *, may_have_ports: bool = False) -> str:
        """Describe the host's conflicting use of this bridge, or return "" if the agent may use it with `addresses`."""
        if self.is_marked or self.has_containers:
            return ""
        if host_addresses := self.addresses - set(addresses):
            return f"has the host address {min(host_addresses)}"
        if self.ports and not self.addresses and not may_have_ports:
            return f"includes the host interface {min(self.ports)}"
        return ""


class HostRoute(NamedTuple):
    """A route on the host. `connected` means that the network is reachable without a router."""

    network: Network
    device: str
    via: str
    protocol: str
    connected: bool


def find_bridge(name: str) -> HostBridge | None:
    """Return a bridge's current state, or None if it does not exist. Raises NetworkError on failure."""
    directory = INTERFACES / name
    if not (directory / "bridge").exists():
        return None
    address_entries = [
        address for link in _ip_json("address", "show", "dev", name) for address in link.get("addr_info", ())
    ]
    addresses = frozenset(
        f"{address['local']}/{address['prefixlen']}" for address in address_entries if address["scope"] != "link"
    )
    return HostBridge(is_agent_bridge(name), addresses, frozenset(os.listdir(directory / "brif")))


def bridge_in_use(wanted: str, default: str, addresses: Iterable[str]) -> str:
    """Choose the container bridge, preferring the former default if containers still use it. Raises NetworkError."""
    if wanted != default or (INTERFACES / default).exists():
        return wanted
    former = find_bridge(FORMER_DEFAULT)
    expected = set(addresses)
    if former is None or not former.addresses & expected:
        return wanted
    if former.has_containers or former.addresses <= expected:
        return FORMER_DEFAULT
    return wanted


def check_bridge(setting: str, name: str, addresses: Collection[str], *, may_have_ports: bool = False) -> None:
    """Raise NetworkError, naming `setting`, if the host uses the bridge for something else."""
    bridge = find_bridge(name)
    if bridge is None:
        return
    use = bridge.conflicting_use(addresses, may_have_ports=may_have_ports)
    if use:
        raise NetworkError(
            f"{setting}: Cannot use bridge {name}: it {use}, which the container firewall would cut off. "
            "Choose an unused name, such as fofoca0, and the agent will create the bridge."
        )


def check_pool(setting: str, address: str, bridge: str, routes: Iterable[HostRoute]) -> None:
    """Raise NetworkError, naming `setting`, if the pool overlaps a network on another interface of the host.

    `address` is the bridge's address in CIDR notation.
    """
    pool = ip_interface(address).network
    for route in conflicting_routes(pool, (route for route in routes if route.device != bridge)):
        if not _release_from_old_bridge(route.device, address):
            raise NetworkError(
                f"{setting}: The container pool {pool} overlaps {route.network}, which this host reaches through "
                f"{route.device}. Choose a network that `ip route show table all` does not list."
            )


def _release_from_old_bridge(former: str, address: str) -> bool:
    """Remove the address from a previously configured bridge, and return whether it was removed.

    Raises NetworkError if containers still use that bridge.
    """
    bridge = find_bridge(former)
    if bridge is None or address not in bridge.addresses or not (bridge.is_marked or former == FORMER_DEFAULT):
        return False
    if bridge.has_containers:
        raise NetworkError(
            f"Running containers still use bridge {former}. Set runtime.bridge to {former} until they have exited."
        )
    run_ip("address", "delete", address, "dev", former)
    return True


def host_routes(*, every_table: bool = False) -> list[HostRoute]:
    """Return the non-default routes in the host's main table, or in all tables. Raises NetworkError on failure."""
    table_arguments = ("table", "all") if every_table else ()
    lines = [route for version in ("-4", "-6") for route in _ip_json(version, "route", "show", *table_arguments)]
    return [_route(route) for route in lines if route["dst"] != "default" and route.get("type", "unicast") == "unicast"]


def conflicting_routes(pool: Network, routes: Iterable[HostRoute]) -> list[HostRoute]:
    """Return the host's routes that conflict with a pool.

    A route through a router to a larger network is not a conflict, because a VPN may route all of 10.0.0.0/8.
    """
    foreign_routes = (
        route for route in routes if route.protocol != str(AGENTS_PROTOCOL) and route.network.version == pool.version
    )
    return [
        route
        for route in foreign_routes
        if route.network.overlaps(pool) and (route.connected or route.network.prefixlen >= pool.prefixlen)
    ]


def _route(line: dict[str, Any]) -> HostRoute:
    via = line.get("gateway", "")
    protocol = str(line.get("protocol", ""))
    connected = protocol == "kernel" and not via
    return HostRoute(ip_network(line["dst"]), line.get("dev", ""), via, protocol, connected)


def _ip_json(*words: str) -> list[dict[str, Any]]:
    entries: list[dict[str, Any]] = json.loads(run_ip("-j", *words) or "[]")
    return entries
