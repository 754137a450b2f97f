"""Sockets on the simulated network, with the interfaces of the standard library and of trio.

Send buffers are unlimited. Unix sockets can listen, but nothing connects to them.
"""

import errno
import os
import socket
import struct
from collections import deque
from pathlib import Path
from typing import Any

import trio

from node.peers.gossip_sockets import IP_RECVERR
from tests.simulation.edges import tripwire
from tests.simulation.edges.clock import Waiter
from tests.simulation.edges.network import LATENCY_S, Network
from tests.simulation.edges.process import acting_as, current_process
lazy from tests.simulation.host import Host

Address = tuple[str, int]
CLIENT_ADDRESS = "192.0.2.254"
RETRANSMIT_S = 1.0
CONNECT_ATTEMPTS = 127
TIMEOUT_S = 900.0
"""How long Linux retransmits a segment before it gives up the connection."""
APPLICATION_RESPONSE = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok"


def os_error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


class Socket:
    """A non-blocking socket of the calling process."""

    def __init__(self, network: Network, family: int = socket.AF_INET, kind: int = socket.SOCK_STREAM, _: int = 0):
        self.network = network
        self.family = family
        self.type = kind
        self.process = current_process()
        self.host: Host | None = self.process.host if self.process else None
        self.address: Any = (self.host.address if self.host else CLIENT_ADDRESS, 0)
        self.peer: Socket | None = None
        self.inbox: deque[Any] = deque()
        """The received segments, datagrams or connections. An empty segment ends a stream."""
        self.readable = Waiter()
        self.is_listening = False
        self.is_reset = False
        self._refusals: deque[Address] = deque()
        self._in_flight: deque[tuple[float, bytes]] = deque()
        self._descriptor = next(network.descriptors)
        network.sockets[self._descriptor] = self
        if self.process is not None:
            self.process.resources[self] = self.close

    def __enter__(self) -> Socket:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def setsockopt(self, *_: object) -> None:
        """Ignore the option."""

    setblocking = settimeout = setsockopt

    def fileno(self) -> int:
        return self._descriptor

    def getsockname(self) -> Any:
        return self.address

    def bind(self, address: Any) -> None:
        if self.family == socket.AF_UNIX:
            with acting_as(None):  # A socket needs no disk space.
                Path(address).touch()
            self.address = address
            return
        address = (address[0], address[1] or next(self.network.ports))
        if self.network.bound_at(self.host, self.type, address) is not None:
            raise os_error(errno.EADDRINUSE)
        self.address = address
        self.network.bound.setdefault((self.host, self.type, address[1]), []).append(self)

    def listen(self, _backlog: int = 0) -> None:
        self.is_listening = True

    def connect(self, _address: Any) -> None:
        """Succeed for a datagram socket, with which the agent tests whether a route exists."""
        if self.type != socket.SOCK_DGRAM:
            raise os_error(errno.ECONNREFUSED)

    def close(self) -> None:
        if self.network.sockets.pop(self._descriptor, None) is None:
            return
        self._descriptor = -1
        if self.process is not None:
            self.process.resources.pop(self, None)
        bound = self.network.bound.get((self.host, self.type, self.address[1]), ())
        if self in bound:
            bound.remove(self)
        if self.is_listening:
            for connection in self.inbox:
                connection.close()
        if self.peer is not None and (self.host is None or self.host.is_powered):
            self.transmit(b"", LATENCY_S)
        self.readable.wake()

    @property
    def is_readable(self) -> bool:
        return bool(self.inbox or self._refusals or self.is_reset)

    async def wait_readable(self) -> None:
        if self._descriptor < 0:
            await trio.lowlevel.checkpoint()
            raise os_error(errno.EBADF)
        if self.is_readable:
            await trio.lowlevel.checkpoint()
        else:
            await self.readable.wait()
        if self._descriptor < 0:
            raise trio.ClosedResourceError("another task closed this socket")

    def receive(self, item: object) -> None:
        self.inbox.append(item)
        self.readable.wake()

    # --- Datagrams

    def sendto(self, data: bytes, address: Address) -> None:
        current_process()
        network = self.network
        network.record(self._descriptor, len(data))
        target = network.host_at(address[0], self.host)
        if target is not None and network.rng.random() >= network.loss:
            arrival_s = network.clock.now_s + network.latency_s(self.host, target)
            network.clock.call_at(arrival_s, self._deliver_datagram, data, target, address)

    def _deliver_datagram(self, data: bytes, target: Host, address: Address) -> None:
        if not self.network.connects(self.host, target):
            return
        receiver = self.network.bound_at(target, self.type, address)
        if receiver is None:
            self._refusals.append(address)
            self.readable.wake()
        else:
            receiver.receive((data, self.address))

    def recvfrom(self, _size: int) -> tuple[bytes, Address]:
        if not self.inbox:
            raise BlockingIOError
        return self.inbox.popleft()

    def recvmsg(self, *_: int) -> tuple[bytes, list[tuple[int, int, bytes]], int, Address]:
        """Read the error queue."""
        if not self._refusals:
            raise BlockingIOError
        error = (socket.IPPROTO_IP, IP_RECVERR, struct.pack("=I", errno.ECONNREFUSED))
        return b"", [error], 0, self._refusals.popleft()

    # --- Streams

    def send(self, data: bytes) -> int:
        tripwire.before(tripwire.CALL)
        if self._descriptor < 0:
            raise os_error(errno.EBADF)
        if self.is_reset:
            raise os_error(errno.EPIPE)
        network = self.network
        network.record(self._descriptor, len(data))
        is_between_hosts = self.host and self.peer.host and self.host is not self.peer.host
        if is_between_hosts and network.rng.random() < network.reset_rate:
            self.reset()
            self.peer.reset()
        else:
            self.transmit(bytes(data), network.latency_s(self.host, self.peer.host))
        return len(data)

    def reset(self) -> None:
        self.is_reset = True
        self.readable.wake()

    def transmit(self, segment: bytes, latency_s: float) -> None:
        arrival_s = self.network.clock.now_s + latency_s
        if not self._in_flight:
            self.network.clock.call_at(arrival_s, self._deliver_segments)
        self._in_flight.append((arrival_s, segment))

    def _deliver_segments(self) -> None:
        clock = self.network.clock
        has_lost_power = self.host is not None and not self.host.is_powered
        if has_lost_power or clock.now_s > self._in_flight[0][0] + TIMEOUT_S:
            self.reset()
            return
        if not self.network.connects(self.host, self.peer.host):
            backoff_s = max(RETRANSMIT_S, clock.now_s - self._in_flight[0][0])
            clock.call_at(clock.now_s + backoff_s, self._deliver_segments)
            return
        while self._in_flight and self._in_flight[0][0] <= clock.now_s:
            _, segment = self._in_flight.popleft()
            if self.peer.fileno() >= 0:
                self.peer.receive(segment)
            elif segment:
                self.reset()
        if self._in_flight:
            clock.call_at(self._in_flight[0][0], self._deliver_segments)


class ApplicationSocket(Socket):
    """A container's end of a connection. It responds to every HTTP request with status 200."""

    def receive(self, item: bytes) -> None:
        if not item:
            self.close()
        elif b"\r\n\r\n" in item:
            self.transmit(APPLICATION_RESPONSE, LATENCY_S)


class TrioSocket(trio.socket.SocketType):
    family = type = None
    did_shutdown_SHUT_WR = False  # noqa: N815 (trio's name)

    def __init__(self, plain: Socket) -> None:
        self._plain = plain
        for name in ("family", "type", "close", "fileno", "listen", "getsockname", "setsockopt"):
            setattr(self, name, getattr(plain, name))

    def __enter__(self) -> TrioSocket:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def getsockopt(self, _level: int, option: int, size: int = 0) -> int | bytes:
        return bytes(size) if size else option == socket.SO_ACCEPTCONN and self._plain.is_listening

    def getpeername(self) -> Address:
        return self._plain.peer.address

    def is_readable(self) -> bool:
        return self._plain.is_readable

    async def bind(self, address: Address) -> None:
        await trio.lowlevel.checkpoint()
        self._plain.bind(address)

    async def sendto(self, data: bytes, address: Address) -> None:
        await trio.lowlevel.checkpoint()
        self._plain.sendto(data, address)

    async def connect(self, address: Address) -> None:
        plain = self._plain
        network = plain.network
        target = await self._reach(address[0])
        current_process()
        listener = network.bound_at(target, plain.type, address)
        if listener is not None and listener.is_listening:
            with acting_as(listener.process):
                plain.peer = Socket(network)
            listener.receive(plain.peer)
        elif target.workloads.is_listening(address):
            with acting_as(None):
                plain.peer = ApplicationSocket(network)
            plain.peer.host = target
        else:
            raise os_error(errno.ECONNREFUSED)
        plain.address = (plain.address[0], next(network.ports))
        plain.peer.address = address
        plain.peer.peer = plain

    async def _reach(self, address: str) -> Host:
        network = self._plain.network
        source = self._plain.host
        for _ in range(CONNECT_ATTEMPTS):
            target = network.host_at(address, source)
            if target is None:
                raise os_error(errno.ENETUNREACH)
            await network.clock.sleep(2 * network.latency_s(source, target))
            if network.connects(source, target):
                return target
            await network.clock.sleep(RETRANSMIT_S)
        raise os_error(errno.ETIMEDOUT)

    async def accept(self) -> tuple[TrioSocket, Address]:
        await self._plain.wait_readable()
        connection = self._plain.inbox.popleft()
        return TrioSocket(connection), connection.peer.address

    async def send(self, data: bytes) -> int:
        await trio.lowlevel.checkpoint_if_cancelled()
        sent = self._plain.send(data)
        await trio.lowlevel.cancel_shielded_checkpoint()
        return sent

    async def recv(self, size: int) -> bytes:
        await self._plain.wait_readable()
        inbox = self._plain.inbox
        if not inbox:
            raise os_error(errno.ECONNRESET)
        segment = inbox[0]
        if len(segment) > size:
            inbox[0] = segment[size:]
        elif segment:
            inbox.popleft()
        return segment[:size]

    async def recvfrom(self, size: int) -> tuple[bytes, Address]:
        await self._plain.wait_readable()
        return self._plain.recvfrom(size)

    def shutdown(self, _how: int) -> None:
        self.did_shutdown_SHUT_WR = True
        self._plain.transmit(b"", LATENCY_S)


class SocketFactory(trio.abc.SocketFactory, trio.abc.HostnameResolver):
    """trio's hooks for sockets and DNS. No name resolves."""

    def __init__(self, network: Network) -> None:
        self._network = network

    def socket(self, *arguments: int) -> TrioSocket:
        return TrioSocket(Socket(self._network, *arguments))

    async def getaddrinfo(self, *_: object) -> Any:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    getnameinfo = getaddrinfo


class Poll:
    """The substitute for `select.poll`."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._watched: list[tuple[int, int]] = []

    def register(self, descriptor: int, events: int) -> None:
        self._watched.append((descriptor, events))

    def poll(self, _timeout_ms: int) -> list[tuple[int, int]]:
        return [watched for watched in self._watched if self._network.sockets[watched[0]].is_readable]
