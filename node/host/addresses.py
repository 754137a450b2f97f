"""List the IP addresses of this host."""

import socket
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address

import psutil

Address = IPv4Address | IPv6Address
Network = IPv4Network | IPv6Network


def host_addresses() -> list[str]:
    """Return the addresses of all interfaces, except for loopback and link-local ones."""
    entries = (entry for interface in psutil.net_if_addrs().values() for entry in interface)
    addresses = {ip_address(entry.address) for entry in entries if entry.family in (socket.AF_INET, socket.AF_INET6)}
    return sorted(str(address) for address in addresses if not (address.is_loopback or address.is_link_local))
