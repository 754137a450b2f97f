"""Finds the bridges and routes that the host already has, so that the agent does not take them over.

Decides whether a bridge belongs to the agent. The agent marks bridges that it makes. It may also use another one if
containers are on it, if it has the address that containers expect (an operator set it up for them), or if nothing uses
it.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Collection, Iterable
from ipaddress import IPv4Network, IPv6Network, ip_interface, ip_network
from typing import Any, NamedTuple

from node.containers.network.bridges import INTERFACES, NetworkError, is_agent_bridge, run_ip

FORMER_DEFAULT = "br0"
"""The default of `runtime.bridge` in the first release."""
AGENTS_PROTOCOL = 247
"""The protocol number of routes to other nodes' containers. Of the 256 in rtnetlink(7) it is used neither by iproute2's
rt_protos nor by FRR (186 to 198)."""
_CONTAINERS_PORT = re.compile(r"ff[0-9a-f]{12}[0-9]?")
"""As interface.py names them."""

Network = IPv4Network | IPv6Network


class HostBridge(NamedTuple):
    """An existing bridge. Addresses include the length of their prefix; link-local ones are left out."""

    is_marked: bool
    addresses: frozenset[str]
    ports: frozenset[str]

    @property
    def has_containers(self) -> bool:
        return any(map(_CONTAINERS_PORT.fullmatch, self.ports))

    def conflicting_use(self, addresses: Iterable[str], *, may_have_ports: bool = False) -> str:
        """Return what else the host uses it for; "" if the agent may use it with these addresses."""
        if self.is_marked or self.has_containers:
            return ""
        if others := self.addresses - set(addresses):
            return f"has the host address {min(others)}"
        if self.ports and not self.addresses and not may_have_ports:
            return f"includes the host interface {min(self.ports)}"
        return ""


class HostRoute(NamedTuple):
    """A route of the host. `connected`: the network is reached without a router."""

    network: Network
    device: str
    via: str
    protocol: str
    connected: bool


def find_bridge(name: str) -> HostBridge | None:
    """Return a bridge as it is now; None if there is none of this name. Raises NetworkError."""
    directory = INTERFACES / name
    if not (directory / "bridge").exists():
        return None
    known = [each for link in _ip_json("address", "show", "dev", name) for each in link.get("addr_info", ())]
    addresses = frozenset(f"{each['local']}/{each['prefixlen']}" for each in known if each["scope"] != "link")
    return HostBridge(is_agent_bridge(name), addresses, frozenset(os.listdir(directory / "brif")))


def bridge_in_use(wanted: str, default: str, addresses: Iterable[str]) -> str:
    """Return the bridge for a node's containers: the former default if containers are still on it. NetworkError."""
    if wanted != default or (INTERFACES / default).exists():
        return wanted
    former, expected = find_bridge(FORMER_DEFAULT), set(addresses)
    if former is None or not former.addresses & expected:
        return wanted
    return FORMER_DEFAULT if former.has_containers or former.addresses <= expected else wanted


def check_bridge(setting: str, name: str, addresses: Collection[str], *, may_have_ports: bool = False) -> None:
    """Refuse a bridge that the host uses for something else. Raises NetworkError, which names the setting."""
    bridge = find_bridge(name)
    if bridge is not None and (use := bridge.conflicting_use(addresses, may_have_ports=may_have_ports)):
        raise NetworkError(
            f"{setting}: Cannot use bridge {name}: it {use}, which the container firewall would cut off. "
            "Choose an unused name, such as fofoca0, and the agent will create the bridge."
        )


def check_pool(setting: str, address: str, bridge: str, routes: Iterable[HostRoute]) -> None:
    """Refuse a pool if the host reaches neighbours at its addresses by another interface.

    `address`: the bridge's, with the length of its prefix. Raises NetworkError, which names the setting.
    """
    pool = ip_interface(address).network
    for route in conflicting_routes(pool, (each for each in routes if each.device != bridge)):
        if not _release_from_old_bridge(route.device, address):
            raise NetworkError(
                f"{setting}: The container pool {pool} overlaps {route.network}, which this host reaches through "
                f"{route.device}. Choose a network that `ip route show table all` does not list."
            )


def _release_from_old_bridge(former: str, address: str) -> bool:
    """Take the address from the bridge of former settings. Raises NetworkError if containers are still on it."""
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
    """Return the routes of this host's main table, or of all, but for default ones. Raises NetworkError."""
    where = ("table", "all") if every_table else ()
    lines = [each for version in ("-4", "-6") for each in _ip_json(version, "route", "show", *where)]
    return [_route(each) for each in lines if each["dst"] != "default" and each.get("type", "unicast") == "unicast"]


def conflicting_routes(pool: Network, routes: Iterable[HostRoute]) -> list[HostRoute]:
    """Return the host's routes to others at addresses of a pool.

    A route by a router to a much larger network does not count: a VPN may lead to all of 10.0.0.0/8.
    """
    others = (each for each in routes if each.protocol != str(AGENTS_PROTOCOL) and each.network.version == pool.version)
    return [
        each
        for each in others
        if each.network.overlaps(pool) and (each.connected or each.network.prefixlen >= pool.prefixlen)
    ]


def _route(line: dict[str, Any]) -> HostRoute:
    via, protocol = line.get("gateway", ""), str(line.get("protocol", ""))
    return HostRoute(ip_network(line["dst"]), line.get("dev", ""), via, protocol, protocol == "kernel" and not via)


def _ip_json(*words: str) -> list[dict[str, Any]]:
    entries: list[dict[str, Any]] = json.loads(run_ip("-j", *words) or "[]")
    return entries
