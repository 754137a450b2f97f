"""Find the ports on which the host's programs listen, so that they are not assigned to containers.

This module reads /proc/net itself. `psutil.net_connections` cannot read a container's network namespace, and it also
resolves every open file of every process: 76 ms instead of 8 ms on a host with 10,000 open files.
"""

import re
import struct
from collections.abc import Iterable, Iterator
from ipaddress import ip_address
from pathlib import Path

from node.host.durable_file import read_text_or_empty
from node.network.rules import DNS_PORT

PROC_NET = Path("/proc/self/net")
LISTENING = "0A"
UNCONNECTED = "07"
"""The kernel's state codes for listening TCP sockets and unconnected UDP sockets."""


LOOPBACK = re.compile(r"[0-9A-F]{6}7F|0{24}01000000|0000000000000000FFFF0000[0-9A-F]{6}7F")
"""Matches loopback addresses in the format of /proc/net."""
PORTS_NAMED_MAX = 3


def unreachable_port_hint(port: int, proc_net: Path) -> str:
    """Return a hint about why a TCP port is unreachable, based on the listening sockets, or "" if there is none."""
    loopback_only: dict[int, bool] = {}
    for table in ("tcp", "tcp6"):
        for address, number in _listening(proc_net / table, LISTENING):
            loopback_only[number] = loopback_only.get(number, True) and LOOPBACK.fullmatch(address) is not None
    if port in loopback_only:
        if not loopback_only[port]:
            return ""
        return "the program listens only on 127.0.0.1 but must listen on 0.0.0.0"
    reachable_ports = [str(number) for number in sorted(loopback_only) if not loopback_only[number]]
    if not reachable_ports:
        return ""
    return f"nothing listens on that port, but a program listens on port {', '.join(reachable_ports[:PORTS_NAMED_MAX])}"


def listening_ports(gateways: Iterable[str] = ()) -> frozenset[tuple[str, int]]:
    """Return the (protocol, port) pairs of all listening sockets. An unreadable table counts as empty.

    DNS sockets on `gateways` are excluded. The rules never redirect queries to them, so a service may publish the DNS
    port.
    """
    ports = set()
    dns_sockets = {(_proc_format(gateway), DNS_PORT) for gateway in gateways}
    for table in ("tcp", "tcp6", "udp", "udp6"):
        protocol = table.removesuffix("6")
        state = LISTENING if table.startswith("tcp") else UNCONNECTED
        ports |= {(protocol, number) for _, number in set(_listening(PROC_NET / table, state)) - dns_sockets}
    return frozenset(ports)


def _proc_format(address: str) -> str:
    """Format an address as /proc/net does, with each group of four bytes as a native-endian number."""
    return "".join(f"{word:08X}" for (word,) in struct.iter_unpack("=I", ip_address(address).packed))


def _listening(table: Path, state: str) -> Iterator[tuple[str, int]]:
    """Yield the address, in the format of /proc/net, and the port of each socket in `state`."""
    lines = read_text_or_empty(table).splitlines()[1:]
    for line in lines:
        _slot, local_endpoint, _remote_endpoint, socket_state = line.split()[:4]
        if socket_state == state:
            address, _, number = local_endpoint.rpartition(":")
            yield address, int(number, 16)
