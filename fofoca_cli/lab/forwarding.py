"""Copy TCP connections and UDP datagrams between this machine and the network namespaces of a lab's nodes."""

import os
import socket
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress

import trio

from fofoca_cli.lab import layout
from fofoca_cli.lab.host_process import enter_network, set_network
from fofoca_cli.lab.node_ports import Port, Use, published_ports
from node.network.tcp_relay import relay

CONNECT_TIMEOUT_S = 10.0
ATTEMPT_TIMEOUT_S = 1.0
KEEPALIVE_S = 1
KEEPALIVE_PROBES = 3
DATAGRAM_BYTES_MAX = 65_535
FLOWS_MAX = 256
"""The limit on the clients of one UDP port. A new client replaces the oldest."""
FLOW_IDLE_S = 30.0
CONNECTION_ERRORS = (OSError, trio.BrokenResourceError, trio.ClosedResourceError)
"""These end one connection, and its client sees it close."""


class Node:
    """A lab node with its published ports and the relay's connections to it."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.ports: dict[Port, Use] = {}
        self._namespace = layout.namespace(layout.node_name(number))
        self._connections: set[trio.CancelScope] = set()

    def refresh(self) -> None:
        """Update `ports`. If the node is powered off, reset its connections so that their clients reconnect."""
        if (layout.NETNS_DIRECTORY / self._namespace).exists():
            with suppress(OSError), self._entered():  # The next poll retries if the node is starting or stopping.
                self.ports = published_ports()
            return
        self.ports = {}
        for scope in self._connections:
            scope.cancel()

    @contextmanager
    def while_on(self) -> Iterator[None]:
        """Cancel the enclosed code when the node is powered off."""
        with trio.CancelScope() as scope:
            self._connections.add(scope)
            try:
                yield
            finally:
                self._connections.remove(scope)

    async def connect(self, port: Port) -> trio.socket.SocketType:
        """Connect to a port from inside the node. Raises OSError."""
        use = self.ports.get(port, Use.AGENT)
        address = "127.0.0.1" if use is Use.LOOPBACK_SERVICE else layout.underlay_address(self.number)
        with self._entered():
            inner = trio.socket.socket(type=socket_type(port))
        with ExitStack() as undo:
            undo.enter_context(inner)
            if use is Use.AGENT:
                await inner.bind(("127.0.0.1", 0))  # The gateway would trust the node's address as a reverse proxy.
            elif port.protocol == "tcp":
                _enable_keepalive(inner)
            await inner.connect((address, port.number))
            undo.pop_all()
        return inner

    @contextmanager
    def _entered(self) -> Iterator[None]:
        """Run the enclosed code in the node's network namespace. It must not await."""
        with ExitStack() as undo:
            original = os.open("/proc/self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
            undo.callback(os.close, original)
            enter_network(self._namespace)
            undo.callback(set_network, original)
            yield


def socket_type(port: Port) -> socket.SocketKind:
    return socket.SOCK_STREAM if port.protocol == "tcp" else socket.SOCK_DGRAM


def _enable_keepalive(inner: trio.socket.SocketType) -> None:
    """Detect the failure of the instance's host, which can differ from the node that accepted the connection."""
    inner.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    inner.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
    inner.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_S)
    inner.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES)


class Forwarder:
    """Forwards one port of this machine to `nodes` in turn, and skips those that fail."""

    def __init__(self, port: Port, nodes: Sequence[Node]) -> None:
        self.nodes = nodes
        self._port = port
        self._turn = 0
        self._scope = trio.CancelScope()
        self._flows: dict[tuple[str, int], trio.socket.SocketType] = {}

    async def serve(self, bound: socket.socket, connections: trio.Nursery) -> None:
        """Serve until `close`. Established connections continue in the nursery `connections`."""
        with self._scope, trio.socket.from_stdlib_socket(bound) as outer:
            if self._port.protocol == "tcp":
                listeners = [trio.SocketListener(outer)]
                await trio.serve_listeners(self._forward_stream, listeners, handler_nursery=connections)
            else:
                await self._forward_datagrams(outer, connections)

    def close(self) -> None:
        self._scope.cancel()

    async def _connect(self) -> tuple[Node, trio.socket.SocketType]:
        """Connect through the next node that responds. Raises OSError if none does."""
        self._turn += 1
        candidates = deque(self.nodes)
        candidates.rotate(self._turn)
        with trio.move_on_after(CONNECT_TIMEOUT_S):
            while candidates:
                node = candidates.popleft()
                with suppress(OSError):
                    with trio.move_on_after(ATTEMPT_TIMEOUT_S):
                        return node, await node.connect(self._port)
                    candidates.append(node)  # It may select another instance next time.
        raise ConnectionRefusedError(f"No node accepts connections on {self._port}.")

    async def _forward_stream(self, outside: trio.SocketStream) -> None:
        with suppress(*CONNECTION_ERRORS):
            node, inner = await self._connect()
            with inner, node.while_on():
                await relay(outside, trio.SocketStream(inner))

    async def _forward_datagrams(self, outer: trio.socket.SocketType, nursery: trio.Nursery) -> None:
        while True:
            with suppress(*CONNECTION_ERRORS):
                data, client = await outer.recvfrom(DATAGRAM_BYTES_MAX)
                inner = self._flows.get(client)
                if inner is None or inner.fileno() < 0:
                    if len(self._flows) >= FLOWS_MAX:
                        oldest_client = next(iter(self._flows))
                        self._flows.pop(oldest_client).close()
                    node, inner = await self._connect()
                    self._flows[client] = inner
                    nursery.start_soon(_return_datagrams, node, inner, outer, client)
                await inner.send(data)


async def _return_datagrams(
    node: Node, inner: trio.socket.SocketType, outer: trio.socket.SocketType, client: tuple[str, int]
) -> None:
    with inner, node.while_on(), suppress(trio.TooSlowError, *CONNECTION_ERRORS):
        while True:
            with trio.fail_after(FLOW_IDLE_S):
                data = await inner.recv(DATAGRAM_BYTES_MAX)
            await outer.sendto(data, client)
