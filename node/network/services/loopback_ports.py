"""Proxy the published ports of services on loopback, so that `localhost:8088` on a node reaches the instances.

The kernel's rules redirect all other addresses, but loopback packets cannot leave the host. The agent therefore accepts
these connections and copies their bytes. Only TCP is supported, and the ports are unavailable while the agent restarts.
"""

from collections.abc import Collection
from contextlib import suppress
from itertools import count

import trio

from node.base import logs
from node.network.services.service_ports import Backend, Routes
from node.network.tcp_relay import relay

ADDRESSES = ("127.0.0.1", "::1")
CONNECTIONS_MAX = 256
"""The limit on concurrent connections per port and address."""
CONNECT_S = 3.0

log = logs.get("services")


class LoopbackPorts:
    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._backends: dict[int, tuple[Backend, ...]] = {}
        self._scopes: dict[int, trio.CancelScope] = {}
        self._turn = count()
        self._connections: dict[trio.CancelScope, Backend] = {}

    def connections_to(self, backends: Collection[Backend]) -> list[trio.CancelScope]:
        """Return the scopes that reset the connections to these backends. Port 0 matches every port."""
        connections = self._connections.items()
        return [scope for scope, (host, port) in connections if (host, port) in backends or (host, 0) in backends]

    def update_routes(self, routes: Routes) -> None:
        """Listen on exactly the TCP ports in `routes`."""
        self._backends = {
            port: (*route.four, *route.six) for (protocol, port), route in routes.items() if protocol == "tcp"
        }
        for port in set(self._scopes) - set(self._backends):
            self._scopes.pop(port).cancel()
        for port in set(self._backends) - set(self._scopes):
            self._scopes[port] = trio.CancelScope()
            self._nursery.start_soon(self._serve, port, self._scopes[port])

    async def _serve(self, port: int, scope: trio.CancelScope) -> None:
        with scope:
            async with trio.open_nursery() as nursery:
                for address in ADDRESSES:
                    nursery.start_soon(self._listen, address, port)

    async def _listen(self, address: str, port: int) -> None:
        semaphore = trio.Semaphore(CONNECTIONS_MAX)

        async def handle(client: trio.SocketStream) -> None:
            async with client, semaphore:
                await self._proxy(client, port)

        try:
            await trio.serve_tcp(handle, port, host=address)
        except OSError as error:  # the port is in use, or there is no IPv6
            log.info("cannot serve a service's port on loopback", address=address, port=port, why=str(error))

    async def _proxy(self, client: trio.SocketStream, port: int) -> None:
        backends = self._backends.get(port, ())
        turn = next(self._turn)
        for attempt in range(len(backends)):
            address, backend_port = backends[(turn + attempt) % len(backends)]
            with suppress(OSError), trio.move_on_after(CONNECT_S):
                instance = await trio.open_tcp_stream(address, backend_port)
                break
        else:
            return
        scope = trio.CancelScope()
        self._connections[scope] = (address, backend_port)
        try:
            with scope:
                async with instance:
                    await relay(client, instance)
        finally:
            del self._connections[scope]
