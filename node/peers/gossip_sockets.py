"""Socket helpers for gossip: UDP and TCP on one port, refused datagrams, and length-prefixed frames.

On Linux, a refused datagram appears in the socket's error queue (IP_RECVERR) with its destination address.
"""

import errno
import ipaddress
import socket
import struct
from typing import Final

import trio

from cluster.gossip.config import FRAME_BYTES_MAX
from cluster.gossip.membership import Address
from node.base.http.connections import connect_to_ip

IP_RECVERR: Final = 11
IPV6_RECVERR: Final = 25
ERRORS_PER_READ: Final = 64
LISTEN_BACKLOG: Final = 512
_LENGTH: Final = struct.Struct("!I")


def read_refusals(udp: socket.socket) -> list[Address]:
    """Drain the socket's error queue, and return the addresses that refused a datagram."""
    refused: list[Address] = []
    for _ in range(ERRORS_PER_READ):
        try:
            _, ancillary, _, target = udp.recvmsg(1, 512, socket.MSG_ERRQUEUE)
        except OSError:
            break
        for _, kind, data in ancillary:
            # `data` is a struct sock_extended_err, whose first field is the error number.
            if kind in (IP_RECVERR, IPV6_RECVERR) and struct.unpack_from("=I", data)[0] == errno.ECONNREFUSED:
                refused.append((target[0], target[1]))
    return refused


def bind(host: str, port: int) -> tuple[socket.socket, socket.socket]:
    """Return a UDP socket and a TCP listener on the same port. Raises OSError if binding fails."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    attempts = 20 if port == 0 else 1  # The UDP port that the system chooses may be in use for TCP.
    while True:
        attempts -= 1
        udp = socket.socket(family, socket.SOCK_DGRAM)
        listener = socket.socket(family, socket.SOCK_STREAM)
        try:
            udp.setblocking(False)
            listener.setblocking(False)
            if family == socket.AF_INET6:
                udp.setsockopt(socket.IPPROTO_IPV6, IPV6_RECVERR, 1)
            else:
                udp.setsockopt(socket.IPPROTO_IP, IP_RECVERR, 1)
            udp.bind((host, port))
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind((host, udp.getsockname()[1]))
            listener.listen(LISTEN_BACKLOG)
        except OSError as error:
            udp.close()
            listener.close()
            if attempts and error.errno == errno.EADDRINUSE:
                continue
            raise OSError(error.errno, f"Cannot listen for gossip on {host}:{port}: {error.strerror}.") from None
        return udp, listener


async def connect(address: Address) -> trio.SocketStream:
    """Open a TCP connection, resolving the host unless it is an IP address. Raises OSError on failure."""
    host, port = address
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return await trio.open_tcp_stream(host, port)
    return await connect_to_ip(host, port)


async def send_frame(stream: trio.SocketStream, frame: bytes) -> None:
    """Send one frame with a four-byte length prefix."""
    await stream.send_all(_LENGTH.pack(len(frame)) + frame)


async def receive_frame(stream: trio.SocketStream) -> bytes:
    """Return one frame, or empty bytes if the stream closed early or the frame is too long."""
    received = bytearray()
    expected_bytes = _LENGTH.size
    while len(received) < expected_bytes:
        chunk = await stream.receive_some(65536)
        if not chunk:
            return b""
        received += chunk
        if expected_bytes == _LENGTH.size and len(received) >= expected_bytes:
            expected_bytes += _LENGTH.unpack_from(received)[0]
            if expected_bytes > _LENGTH.size + FRAME_BYTES_MAX:
                return b""
    return bytes(received[_LENGTH.size : expected_bytes])
