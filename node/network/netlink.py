"""Query the kernel's network state through netlink(7).

A query takes tens of microseconds, whereas running `ip` or `nft` takes milliseconds, so polling every second is cheap.
The messages are defined in linux/netlink.h, rtnetlink.h and nfnetlink.h.
"""

import os
import select
import socket
import struct
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv6Address

ROUTE = 0
NETFILTER = 12
"""Netlink families."""
REQUEST = 0x1
ACKNOWLEDGED = 0x5
DUMP = 0x301
NESTED = 1 << 15
_ERROR = 2
_DONE = 3
_GET_ADDRESS = 22
_GET_ROUTE = 26
_GET_TABLE = 10 << 8 | 1
_SOL_NETLINK = 270
_STRICT = 12
"""The socket option that makes the kernel filter its responses (Linux 4.20)."""
_MAIN_TABLE = 254
_TABLE_NAME = 1
_TABLE_HANDLE = 4
HEADER = struct.Struct("=IHHII")
_PIECE_BYTES = 1 << 16
_TIMEOUT_S = 5.0
_CHANGE_GROUPS = (1, 5, 7, 9, 11, 24, 25)
"""The multicast groups for links, and for the addresses, routes and forwarding settings of both IP versions."""


class ChangeMonitor:
    """Detects changes of the host's links, addresses, routes and forwarding settings. Its methods raise OSError."""

    def __init__(self) -> None:
        self._socket: socket.socket | None = None

    def has_changed(self) -> bool:
        """Return whether anything may have changed since the previous call. The first call returns True."""
        if self._socket is not None:
            poll = select.poll()
            poll.register(self._socket, select.POLLIN)
            if not poll.poll(0):
                return False
        self.close()  # A new socket is cheaper than reading the notifications of a busy host.
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, ROUTE)
        try:
            self._socket.bind((0, sum(1 << (group - 1) for group in _CHANGE_GROUPS)))
        except OSError:
            self.close()
            raise
        return True

    def close(self) -> None:
        """Stop monitoring until the next call of `has_changed`, which then returns True."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None


def table_handle(family: int, name: str) -> int:
    """Return the handle of an nftables table, or 0 if it does not exist. The handle changes when the table is
    recreated.

    `family` is defined in linux/netfilter.h. Raises OSError on failure.
    """
    wanted = attribute(_TABLE_NAME, name.encode() + b"\0")
    try:
        (response,) = query_netlink(NETFILTER, _GET_TABLE, REQUEST, struct.pack("=BBH", family, 0, 0) + wanted)
    except FileNotFoundError:
        return 0
    table_attributes = dict(attributes(response[4:]))  # after struct nfgenmsg
    return int.from_bytes(table_attributes.get(_TABLE_HANDLE, b""), "big")


def has_address(interface: str, address: IPv4Address | IPv6Address) -> bool:
    try:
        index = socket.if_nametoindex(interface)
    except OSError:
        return False
    request = struct.pack("=4BI", _family(address.version), 0, 0, 0, index)  # struct ifaddrmsg
    for response in query_netlink(ROUTE, _GET_ADDRESS, DUMP, request):
        if any(value == address.packed for _, value in attributes(response[len(request) :])):
            return True
    return False


def count_routes(protocol: int) -> int:
    """Count the IPv4 and IPv6 routes with this protocol in the main table. Raises OSError on failure."""
    count = 0
    for version in (4, 6):
        request = struct.pack("=8BI", _family(version), 0, 0, 0, _MAIN_TABLE, protocol, 0, 0, 0)  # struct rtmsg
        count += sum(1 for _ in query_netlink(ROUTE, _GET_ROUTE, DUMP, request))
    return count


def _family(version: int) -> int:
    return socket.AF_INET if version == 4 else socket.AF_INET6


def query_netlink(family: int, kind: int, flags: int, body: bytes) -> Iterator[bytes]:
    """Send a netlink message and yield the payload of each response. Raises OSError on failure."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, family) as connection:
        connection.settimeout(_TIMEOUT_S)
        if family == ROUTE:
            connection.setsockopt(_SOL_NETLINK, _STRICT, 1)
        connection.send(HEADER.pack(HEADER.size + len(body), kind, flags, 1, 0) + body)
        while True:
            piece = connection.recv(_PIECE_BYTES)
            offset = 0
            while offset < len(piece):
                length, response_kind, *_ = HEADER.unpack_from(piece, offset)
                content = piece[offset + HEADER.size : offset + length]
                if response_kind == _ERROR:
                    error_number = -struct.unpack_from("=i", content)[0]
                    if error_number:  # 0 is an acknowledgement
                        raise OSError(error_number, os.strerror(error_number))
                if response_kind == _DONE:
                    return
                yield content
                offset += (length + 3) & ~3  # Messages are aligned to four bytes.
            if flags != DUMP:
                return


def message(kind: int, body: bytes, flags: int = REQUEST) -> bytes:
    return HEADER.pack(HEADER.size + len(body), kind, flags, 0, 0) + body


def raise_reported_error(connection: socket.socket) -> None:
    """Check the outcome of a netfilter request. The kernel executes it during `send`, and responds only to errors."""
    try:
        response = connection.recv(HEADER.size + 4, socket.MSG_DONTWAIT | socket.MSG_PEEK)
    except BlockingIOError:
        return
    _, kind, *_ = HEADER.unpack_from(response)
    if kind == _ERROR:
        connection.recv(1)  # Remove the peeked datagram from the socket.
        number = -struct.unpack_from("=i", response, HEADER.size)[0]
        raise OSError(number, os.strerror(number))


def attribute(kind: int, value: bytes) -> bytes:
    """Encode an attribute as a four-byte header, the value, and padding to a multiple of four bytes."""
    return struct.pack("=HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)


def attributes(content: bytes) -> Iterator[tuple[int, bytes]]:
    offset = 0
    while offset + 4 <= len(content):
        length, kind = struct.unpack_from("=HH", content, offset)
        yield kind, content[offset + 4 : offset + length]
        offset += max(4, (length + 3) & ~3)
