"""Find the ports that a lab node publishes.

They are read from the kernel, because they stay open while the agent is down, and because polling the API would load
the agents. The messages are defined in linux/netfilter/nf_tables.h and linux/inet_diag.h.
"""

import socket
import struct
from collections.abc import Iterator
from enum import Enum, auto
from typing import NamedTuple

from node.network.netlink import DUMP, NETFILTER, attribute, attributes, query_netlink

INGRESS_PORTS = (80, 443)
_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_LISTENING = 1 << 10  # the bit for the state TCP_LISTEN
_NFTABLES = 10 << 8  # NFNL_SUBSYS_NFTABLES, in the high byte of a message type
_GET_TABLES = _NFTABLES | 1
_GET_ELEMENTS = _NFTABLES | 13
_INET_TABLES = struct.pack("=BBH", 1, 0, 0)
"""The four-byte `nfgenmsg` header for the inet family. Each response also starts with such a header."""
_TABLE = 1
_SET = 2
_ELEMENTS = 3
_KEY = _VALUE = 1
_PROTOCOLS = {int(socket.IPPROTO_TCP): "tcp", int(socket.IPPROTO_UDP): "udp"}


class Port(NamedTuple):
    number: int
    protocol: str = "tcp"

    def __str__(self) -> str:
        return f"{self.number}/{self.protocol}"


class Use(Enum):
    """What a node serves on a port."""

    AGENT = auto()
    TASK = auto()
    SERVICE = auto()
    LOOPBACK_SERVICE = auto()
    INGRESS = auto()


def published_ports() -> dict[Port, Use]:
    """Return the published ports of this thread's network namespace. Raises OSError."""
    ports = {}
    listeners = set(_listeners())
    for _, number in listeners:
        if number in INGRESS_PORTS:
            ports[Port(number)] = Use.INGRESS
        # Of an agent's sockets, only those of services are on both loopback addresses (see `LoopbackPorts`).
        if ("::1", number) in listeners and ("127.0.0.1", number) in listeners:
            ports[Port(number)] = Use.LOOPBACK_SERVICE
    for response in query_netlink(NETFILTER, _GET_TABLES, DUMP, _INET_TABLES):
        table = dict(attributes(response[4:]))[_TABLE]
        if table.startswith(b"fofoca_"):  # node/network/rules.py defines these maps.
            ports.update(dict.fromkeys(_map_keys(table, b"published4\0"), Use.TASK))
            ports.update(dict.fromkeys(_map_keys(table, b"services\0"), Use.SERVICE))
    return ports


def _listeners() -> Iterator[tuple[str, int]]:
    """Yield the address and port of each listening TCP socket. /proc/net/tcp would scan all connections."""
    for family, address_bytes in ((socket.AF_INET, 4), (socket.AF_INET6, 16)):
        request = struct.pack("=BBxxI48x", family, socket.IPPROTO_TCP, _LISTENING)
        for response in query_netlink(_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, DUMP, request):
            number, address = struct.unpack_from(f"!4xH2x{address_bytes}s", response)
            yield socket.inet_ntop(family, address), number


def _map_keys(table: bytes, name: bytes) -> Iterator[Port]:
    request = _INET_TABLES + attribute(_TABLE, table) + attribute(_SET, name)
    for response in query_netlink(NETFILTER, _GET_ELEMENTS, DUMP, request):
        elements = dict(attributes(response[4:])).get(_ELEMENTS, b"")
        for _, element in attributes(elements):
            key = dict(attributes(element))[_KEY]
            protocol, number = struct.unpack_from("!B3xH", dict(attributes(key))[_VALUE])
            yield Port(number, _PROTOCOLS[protocol])
