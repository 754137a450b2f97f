"""Decide which addresses the agent may connect to on a user's behalf, to prevent server-side request forgery.

Addresses at which the agent is trusted more than its users are blocked. The caller must connect to the address that was
checked, unless a proxy connects for it.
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
"""Cloud metadata services outside the link-local ranges."""
TRANSLATED_NETWORKS = tuple(map(ip_network, ("64:ff9b::/96", "64:ff9b:1::/48", "2002::/16", "2001::/32")))
"""IPv6 ranges that are translated to IPv4 addresses."""


def local_addresses() -> frozenset[str]:
    return frozenset(
        address.address.partition("%")[0] for addresses in psutil.net_if_addrs().values() for address in addresses
    )


def _is_in_any(address: Address, networks: Sequence[Network]) -> bool:
    return any(address.version == network.version and address in network for network in networks)


class AddressPolicy(msgspec.Struct, frozen=True):
    """The policy for webhook addresses. `networks` lists the networks that the operator always allows."""

    networks: Sequence[Network] = ()
    own: Callable[[], Collection[str]] = local_addresses

    def blocked_reason(self, text: str) -> str:
        """Return the reason why an address is blocked, or "" if it is allowed."""
        address: Address = ip_address(text.partition("%")[0])
        if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
            address = address.ipv4_mapped
        if _is_in_any(address, self.networks):
            return ""
        if address.is_loopback or str(address) in self.own():
            return f"{address} is an address of this host and is not in notify.url_networks"
        is_special = address.is_link_local or address.is_multicast or address.is_unspecified or address.is_reserved
        if is_special or _is_in_any(address, (*CLOUD_METADATA_NETWORKS, *TRANSLATED_NETWORKS)):
            return f"{address} is a special-purpose address and is not in notify.url_networks"
        return ""
