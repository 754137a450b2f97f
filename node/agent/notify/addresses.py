"""Decides which addresses an agent may call for its users: none where the agent is trusted more than they are.

A name is looked up only once, so that the connection goes to the address that was checked. Owns no connection.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import TYPE_CHECKING

import msgspec

from node.base.lazy_module import lazy_module

if TYPE_CHECKING:
    import psutil
else:
    psutil = lazy_module("psutil")

Address = IPv4Address | IPv6Address
Network = IPv4Network | IPv6Network

CLOUD_METADATA_NETWORKS = tuple(map(ip_network, ("100.100.100.200/32", "192.0.0.0/24", "fd00:ec2::/32")))
"""Metadata services of clouds, beside link-local addresses."""
TRANSLATED_NETWORKS = tuple(map(ip_network, ("64:ff9b::/96", "64:ff9b:1::/48", "2002::/16", "2001::/32")))
"""IPv6 addresses that are translated to IPv4 ones."""


def local_addresses() -> frozenset[str]:
    return frozenset(
        each.address.partition("%")[0] for addresses in psutil.net_if_addrs().values() for each in addresses
    )


class AddressPolicy(msgspec.Struct, frozen=True):
    """The addresses that may be called. `networks`: always allowed, by the operator."""

    networks: Sequence[Network] = ()
    own: Callable[[], Collection[str]] = local_addresses

    def blocked_reason(self, text: str) -> str:
        """Return why an address is not called, "" if it may be."""
        address: Address = ip_address(text.partition("%")[0])
        if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
            address = address.ipv4_mapped
        if any(address.version == network.version and address in network for network in self.networks):
            return ""
        if address.is_loopback or str(address) in self.own():
            return f"{address} is an address of this host and is not in notify.url_networks"
        special = address.is_link_local or address.is_multicast or address.is_unspecified or address.is_reserved
        if special or any(
            address.version == each.version and address in each
            for each in (*CLOUD_METADATA_NETWORKS, *TRANSLATED_NETWORKS)
        ):
            return f"{address} is a special-purpose address and is not in notify.url_networks"
        return ""
