"""Delay packets in the kernel until the agent has updated the firewall for them.

The queue takes no part in isolation. Every packet is released, and the firewall's later chains decide on it. While no
agent runs, packets bypass the queue. The messages are defined in linux/netfilter/nfnetlink_queue.h.
"""

import socket
import struct
from typing import NamedTuple

import trio

from node.network.netlink import HEADER, NESTED, NETFILTER, attribute, attributes, message, raise_reported_error
from node.network.set_elements import FAMILY_NUMBERS, batch

NUMBERS = range(61_642, 61_706)
"""The queue numbers to try. Other programs usually count from 0."""
PACKETS_MAX = 8192
BUFFER_BYTES = 4 << 20
_PACKET = 3 << 8
_VERDICT = 3 << 8 | 1
_CONFIGURE = 3 << 8 | 2
_COMMAND = 1
_PARAMETERS = 2
_LENGTH_MAX = 3
_PACKET_HEADER = 1
_VERDICT_HEADER = 2
_PAYLOAD = 10
_BIND = 1
_COPY_PACKET = 2
_ACCEPT = 1
_SOL_NETLINK = 270
_NO_ENOBUFS = 5
_SO_RCVBUFFORCE = 33
_IP_HEADER_BYTES = 40
_NEW_RULE = 10 << 8 | 6
_CREATE_AND_APPEND = 0xC01
_TABLE = 1
_CHAIN = 2
_EXPRESSIONS = 4
_NAME = 1
_DATA = 2
_REVISION = 2
_OPTIONS = 3
_LIST_ITEM = 1
_BYPASS = 1


class HeldPacket(NamedTuple):
    id: int
    source: str
    destination: str


class PacketQueue:
    """A netfilter queue. The constructor raises OSError if the kernel provides none."""

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, NETFILTER)
        try:
            self._socket.setsockopt(_SOL_NETLINK, _NO_ENOBUFS, 1)
            self._enlarge_buffer()
            self.number = self._bind()
        except OSError:
            self.close()
            raise

    def close(self) -> None:
        self._socket.close()

    def add_xtables_rule(self, table: str, chain: str) -> None:
        """Append the equivalent of `queue num N bypass` to an inet chain, for kernels without that statement.

        The rule uses the NFQUEUE target of iptables, for which nft has no syntax. Raises OSError.
        """
        target = attribute(_NAME, b"NFQUEUE\0") + attribute(_REVISION, struct.pack("!I", 3))
        target += attribute(_OPTIONS, struct.pack("=HHH2x", self.number, 1, _BYPASS))
        expression = attribute(_NAME, b"target\0") + attribute(_DATA | NESTED, target)
        rule = struct.pack("!BBH", FAMILY_NUMBERS["inet"], 0, 0)
        rule += attribute(_TABLE, f"{table}\0".encode()) + attribute(_CHAIN, f"{chain}\0".encode())
        rule += attribute(_EXPRESSIONS | NESTED, attribute(_LIST_ITEM | NESTED, expression))
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETFILTER) as connection:
            connection.send(batch([message(_NEW_RULE, rule, _CREATE_AND_APPEND)]))
            raise_reported_error(connection)

    async def receive(self) -> HeldPacket:
        while True:
            await trio.lowlevel.wait_readable(self._socket)
            content = self._socket.recv(4096)
            # The other messages report the release of a packet that the kernel has dropped with its interface.
            _, kind, *_ = HEADER.unpack_from(content)
            if kind == _PACKET:
                return _decode(content)

    def release(self, packet: HeldPacket) -> None:
        self._send(_VERDICT, self.number, attribute(_VERDICT_HEADER, struct.pack("!II", _ACCEPT, packet.id)))

    def _enlarge_buffer(self) -> None:
        try:
            self._socket.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, BUFFER_BYTES)
        except PermissionError:  # In a user namespace, the host's limit applies.
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)

    def _bind(self) -> int:
        settings = attribute(_COMMAND, struct.pack("!BxH", _BIND, 0))
        settings += attribute(_PARAMETERS, struct.pack("!IB", _IP_HEADER_BYTES, _COPY_PACKET))
        settings += attribute(_LENGTH_MAX, struct.pack("!I", PACKETS_MAX))
        for number in NUMBERS:
            self._send(_CONFIGURE, number, settings)
            try:
                raise_reported_error(self._socket)
            except PermissionError:  # Another program has this queue.
                continue
            return number
        raise PermissionError(f"cannot bind any netfilter queue from {NUMBERS[0]} to {NUMBERS[-1]}")

    def _send(self, kind: int, number: int, body: bytes) -> None:
        self._socket.send(message(kind, struct.pack("!BBH", 0, 0, number) + body))


def _decode(content: bytes) -> HeldPacket:
    fields = dict(attributes(content[HEADER.size + 4 :]))  # after struct nfgenmsg, which begins with the family
    id_ = int.from_bytes(fields[_PACKET_HEADER][:4], "big")
    family = content[HEADER.size]
    ip_header = fields[_PAYLOAD]
    if family == socket.AF_INET:
        source, destination = ip_header[12:16], ip_header[16:20]
    else:
        source, destination = ip_header[8:24], ip_header[24:40]
    return HeldPacket(id_, socket.inet_ntop(family, source), socket.inet_ntop(family, destination))
