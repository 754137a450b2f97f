"""Blocking connections from the commands and the Python client to simulated agents."""

import errno
import os
import socket
from collections.abc import Awaitable, Callable
from typing import Any

import trio

from fofoca.transport.agents import CONNECT_TIMEOUT_S, AgentAddress
from node.api.framework.server import PEER
from tests.simulation.commands.guest_loop import GuestLoop
from tests.simulation.edges.network import Network
from tests.simulation.edges.process import acting_as
from tests.simulation.edges.sockets import Socket, TrioSocket, os_error

_other_option = TrioSocket.getsockopt


class BlockingSocket:
    """A connected socket, with the methods that `fofoca.transport` uses. TLS is not simulated."""

    def __init__(self, loop: GuestLoop, network: Network, address: AgentAddress, _security: object) -> None:
        self._loop = loop
        self._timeout_s = CONNECT_TIMEOUT_S
        self._socket = Socket(network)
        try:
            if address.socket_path:
                self._connect_locally(address.socket_path)
            else:
                self._wait_for(TrioSocket(self._socket).connect, (address.host, address.port))
        except OSError:
            self.close()
            raise

    def settimeout(self, seconds: float) -> None:
        self._timeout_s = seconds

    def sendall(self, data: bytes) -> None:
        self._socket.send(data)

    def recv(self, size_bytes: int) -> bytes:
        return self._wait_for(TrioSocket(self._socket).recv, size_bytes)

    def close(self) -> None:
        self._socket.close()

    def _connect_locally(self, path: str) -> None:
        network = self._socket.network
        bound_path = f"{path}~"  # The agent renames its socket after binding it.
        listener = next((other for other in network.sockets.values() if other.address == bound_path), None)
        if listener is None:
            raise os_error(errno.ECONNREFUSED)
        with acting_as(listener.process):
            accepted = Socket(network, socket.AF_UNIX)
        accepted.address = path
        accepted.peer_credentials = PEER.pack(0, os.geteuid(), os.getegid())
        accepted.peer = self._socket
        self._socket.peer = accepted
        listener.receive(accepted)

    def _wait_for[T](self, operation: Callable[[Any], Awaitable[T]], argument: object) -> T:
        async def with_timeout() -> T:
            with trio.move_on_after(self._timeout_s):
                return await operation(argument)
            raise TimeoutError("timed out")

        return self._loop.call(with_timeout)


def socket_option(connection: TrioSocket, level: int, option: int, size_bytes: int = 0) -> int | bytes:
    """Act like `getsockopt`, including the credentials of a local caller."""
    if option == socket.SO_PEERCRED:
        return connection._plain.peer_credentials
    return _other_option(connection, level, option, size_bytes)
