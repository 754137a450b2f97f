"""Listens for clients. At its end it takes no new ones, lets open requests finish for a while, then cuts the rest.

Owns the sockets and how many connections there are. A broken one never ends another.
"""

from __future__ import annotations

import resource

import trio

from node.base import logs
from node.base.config.gateway import DoorSection
from node.base.http.connections import Connections
from node.gateway.proxy.catalogue import Catalogue
from node.gateway.proxy.connection import Connection
from node.gateway.proxy.connection_pool import BackendPool
from node.gateway.proxy.errors import Refused
from node.gateway.proxy.limits import ConcurrencyLimits
from node.gateway.proxy.metrics import DoorMetrics
from node.gateway.proxy.responses import of_refusal
from node.gateway.proxy.site_waker import Activator
from node.gateway.proxy.state import DoorState
from node.gateway.proxy.stream import DoorStream
from node.gateway.proxy.trusted_proxies import FrontEnds, Verify, client_of, plain_address
from node.gateway.sites.directory import SiteDirectory

BACKLOG = 1_024
FILES_FOR_OTHERS = 512
REFUSAL_S = 1.0

log = logs.get("door")


async def serve(
    listen: tuple[str, int],
    config: DoorSection,
    sites: SiteDirectory,
    catalogue: Catalogue,
    verify: Verify | None = None,
    metrics: DoorMetrics | None = None,
    *,
    task_status: trio.TaskStatus[int] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve a door until cancelled; tells the bound port. `verify` returns the user of a token (BadToken).

    OSError if the address can't be bound.
    """
    host, port = listen
    try:
        listeners = await trio.open_tcp_listeners(port, host=host, backlog=BACKLOG)
    except OSError as error:
        raise OSError(
            error.errno, f"The gateway cannot listen on {host}:{port}: {error.strerror or error}. Check door.listen."
        ) from None
    server = _Server(_state_of(config, sites, catalogue, verify, metrics or DoorMetrics()))

    async def close_listeners() -> None:
        for listener in listeners:
            listener.socket.close()

    try:
        taking = [(listener, server.slots) for listener in listeners]
        async with server.connections.taken(taking, close_listeners) as nursery:
            nursery.start_soon(server.state.backends.sweep)
            task_status.started(listeners[0].socket.getsockname()[1])
    finally:
        server.state.backends.close()
        log.info("the gateway stopped", **server.state.metrics.as_dict())


def _state_of(
    config: DoorSection, sites: SiteDirectory, catalogue: Catalogue, verify: Verify | None, metrics: DoorMetrics
) -> DoorState:
    return DoorState(
        config=config,
        sites=sites,
        activator=Activator(config, sites, catalogue),
        front_ends=FrontEnds(config.front_ends, verify),
        backends=BackendPool(),
        request_limits=ConcurrencyLimits(
            "active requests",
            "door.connections_max",
            config.connections_max,
            "door.site_requests_max",
            config.site_requests_max,
        ),
        metrics=metrics,
    )


def slots_for(connections_max: int) -> int:
    """Return how many connections this process has descriptors for, two each; the soft limit is raised if it may be."""
    wanted = 2 * connections_max + FILES_FOR_OTHERS
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < wanted:
        soft = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    possible = max(1, (soft - FILES_FOR_OTHERS) // 2)
    if possible < connections_max:
        log.warning("the file descriptor limit is too low for door.connections_max", limit=soft, connections=possible)
    return min(possible, connections_max)


class _Server:
    def __init__(self, state: DoorState) -> None:
        self.state = state
        self.slots = trio.Semaphore(slots_for(state.config.connections_max))
        self._client_limits = ConcurrencyLimits(
            "open connections",
            "door.connections_max",
            state.config.connections_max,
            "door.client_connections_max",
            state.config.client_connections_max,
        )
        self.connections = Connections(self._connection, state.config.keep_alive_s, state.config.stop_grace_s, log)

    async def _connection(self, connection: trio.SocketStream) -> None:
        if not self.slots.value:
            self.connections.end_longest_idle()
        stream = DoorStream(connection)
        metrics = self.state.metrics
        metrics.connections += 1
        metrics.open_connections += 1
        try:
            await self._serve(stream, plain_address(connection.socket.getpeername()[0]))
        except Exception as error:
            log.exception("a connection failed", why=repr(error))
        finally:
            metrics.open_connections -= 1

    async def _serve(self, stream: DoorStream, address: str) -> None:
        if self.state.front_ends.has(address):
            await self._carry(stream, address)
            return
        try:
            with self._client_limits.slot(client_of(address)):
                await self._carry(stream, address)
        except Refused as refusal:
            await self._turn_away(stream, refusal)

    async def _carry(self, stream: DoorStream, address: str) -> None:
        connections = self.connections
        await Connection(self.state, stream, address, connections.while_idle, lambda: connections.ending).run()

    async def _turn_away(self, stream: DoorStream, refusal: Refused) -> None:
        """Answer without reading: this client has more than its part already."""
        self.state.metrics.refused["connections"] += 1
        try:
            await stream.send(of_refusal(refusal, None, explained=False).encode(None, keep=False), REFUSAL_S)
            await stream.end_sending()
        except trio.BrokenResourceError:
            return
