"""Decide which addresses the agent may connect to on a user's behalf, to prevent server-side request forgery.

Addresses at which the agent is trusted more than its users are blocked. The caller must connect to the address that was
checked, and so must a proxy.
"""

from collections.abc import Sequence
from ipaddress import IPv6Address, ip_address, ip_network
from typing import Protocol

import msgspec

from node.agent.notify.errors import DeliveryError
from node.host.addresses import Address, Network

CLOUD_METADATA_NETWORKS = tuple(map(ip_network, ("100.100.100.200/32", "192.0.0.0/24", "fd00:ec2::/32")))
"""Cloud metadata services outside the link-local ranges."""
TRANSLATED_NETWORKS = tuple(map(ip_network, ("64:ff9b::/96", "64:ff9b:1::/48", "2002::/16", "2001::/32")))
"""IPv6 ranges that are translated to IPv4 addresses."""


class Cluster(Protocol):
    """The addresses of the cluster's nodes, containers and services. See `cluster_access.py`."""

    def __contains__(self, address: Address) -> bool: ...

    async def is_open(self, address: Address, port: int, owner: str) -> bool: ...


def parse_address(text: str) -> Address:
    """Return the address that the kernel connects to. Raises ValueError for a host name."""
    address = ip_address(text.partition("%")[0])
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        return address.ipv4_mapped
    return address


class AddressPolicy(msgspec.Struct, frozen=True):
    """The policy for webhook addresses. `networks` lists the networks that the operator always allows."""

    cluster: Cluster
    networks: Sequence[Network] = ()

    def blocked_reason(self, address: Address) -> str:
        """Return the reason why no user may ever call an address, or ""."""
        if self._is_listed(address) or address in self.cluster:
            return ""
        if address.is_loopback:
            return f"{address} is an address of this host and is not in notify.url_networks"
        is_special = address.is_link_local or address.is_multicast or address.is_unspecified or address.is_reserved
        if is_special or any(address in network for network in (*CLOUD_METADATA_NETWORKS, *TRANSLATED_NETWORKS)):
            return f"{address} is a special-purpose address and is not in notify.url_networks"
        return ""

    async def require_open(self, address: Address, port: int, owner: str) -> None:
        """Raise DeliveryError if a port in the cluster is closed to `owner`. Connect immediately afterwards."""
        if self._is_listed(address) or address not in self.cluster or await self.cluster.is_open(address, port, owner):
            return
        raise DeliveryError(
            f"port {port} of {address} is in the cluster, but is neither published nor part of a task of {owner}. "
            "Publish the port, or ask an operator to add the address to notify.url_networks",
            retryable=True,  # The receiver may be restarting.
        )

    def _is_listed(self, address: Address) -> bool:
        return any(address in network for network in self.networks)
