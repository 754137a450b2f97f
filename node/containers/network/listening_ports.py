"""Finds the ports that programs of this host listen on, so that no container is given them. Reads /proc/net."""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable, Iterator
from ipaddress import ip_address
from pathlib import Path

from node.base.host.durable_file import read_text_or_empty
from node.containers.network.rules import DNS_PORT

PROC_NET = Path("/proc/self/net")
LISTENING, UNCONNECTED = "0A", "07"
"""The kernel's states of TCP sockets that listen, and of UDP sockets that receive from any address."""


LOOPBACK = re.compile(r"[0-9A-F]{6}7F|0{24}01000000|0000000000000000FFFF0000[0-9A-F]{6}7F")
"""Its addresses in those tables."""
PORTS_NAMED_MAX = 3


def unreachable_port_hint(port: int, proc_net: Path) -> str:
    """Say where programs listen that nobody reaches at this TCP port; "" where that explains nothing."""
    listened: dict[int, bool] = {}
    for table in ("tcp", "tcp6"):
        for address, number in _listening(proc_net / table, LISTENING):
            listened[number] = listened.get(number, True) and LOOPBACK.fullmatch(address) is not None
    if port in listened:
        return "the program listens only on 127.0.0.1 but must listen on 0.0.0.0" if listened[port] else ""
    others = [str(each) for each, is_loopback_only in sorted(listened.items()) if not is_loopback_only][
        :PORTS_NAMED_MAX
    ]
    return f"nothing listens on that port, but a program listens on port {', '.join(others)}" if others else ""


def listening_ports(gateways: Iterable[str] = ()) -> frozenset[tuple[str, int]]:
    """Return (protocol, port) of all; a table that can't be read counts as empty.

    Names at these `gateways` don't count: the rules never lead them elsewhere, so a service may have their port.
    """
    ports, dns_sockets = set(), {(_proc_format(each), DNS_PORT) for each in gateways}
    for table in ("tcp", "tcp6", "udp", "udp6"):
        protocol, state = table[:3], LISTENING if table.startswith("tcp") else UNCONNECTED
        ports |= {(protocol, number) for _, number in set(_listening(PROC_NET / table, state)) - dns_sockets}
    return frozenset(ports)


def _proc_format(address: str) -> str:
    """The kernel writes each four bytes as a number of this machine."""
    return "".join(f"{word:08X}" for (word,) in struct.iter_unpack("=I", ip_address(address).packed))


def _listening(table: Path, state: str) -> Iterator[tuple[str, int]]:
    """Yield addresses, as the kernel writes them, and ports."""
    lines = read_text_or_empty(table).splitlines()[1:]
    for words in map(str.split, lines):
        if words[3] == state:
            address, _, number = words[1].rpartition(":")
            yield address, int(number, 16)
