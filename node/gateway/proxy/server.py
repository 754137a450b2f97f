"""The gateway's listening sockets and connection limits.

On shutdown, the gateway stops accepting connections, gives open requests a grace period, and then aborts them. An error
on one connection never affects another.
"""

import resource
from collections.abc import Callable, Sequence

import trio

from node.base import logs
from node.base.http.connections import ServerConnections
from node.base.http.refusals import Refused
from node.config.gateway import GatewaySection
from node.gateway.proxy.catalogue import Catalogue
from node.gateway.proxy.connection import ClientConnection
from node.gateway.proxy.connection_pool import BackendPool
from node.gateway.proxy.limits import ConcurrencyLimits
from node.gateway.proxy.metrics import GatewayMetrics
from node.gateway.proxy.responses import refusal_response
from node.gateway.proxy.site_waker import SiteWaker
from node.gateway.proxy.state import GatewayState
from node.gateway.proxy.stream import GatewayStream
from node.gateway.proxy.trusted_proxies import TrustedProxies, Verify, client_of, plain_address
from node.gateway.sites.directory import SiteDirectory

BACKLOG = 1_024
RESERVED_DESCRIPTORS = 512
REFUSAL_S = 1.0

log = logs.get("door")


async def serve(
    listen: tuple[str, int],
    config: GatewaySection,
    sites: SiteDirectory,
    catalogue: Catalogue,
    verify: Verify,
    metrics: GatewayMetrics | None = None,
    *,
    task_status: trio.TaskStatus[int] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Run the gateway until cancelled, and report the bound port through `task_status`.

    `verify` returns a token's user or raises BadToken. Raises OSError if the address cannot be bound.
    """
    listeners = await open_listeners(listen)

    def close_listeners() -> None:
        for listener in listeners:
            listener.socket.close()

    task_status.started(listeners[0].socket.getsockname()[1])
    await serve_on(listeners, config, sites, catalogue, verify, metrics or GatewayMetrics(), close_listeners)


async def open_listeners(listen: tuple[str, int]) -> list[trio.SocketListener]:
    """Raises OSError if the address cannot be bound."""
    host, port = listen
    try:
        return await trio.open_tcp_listeners(port, host=host, backlog=BACKLOG)
    except OSError as error:
        advice = "Check gateway.listen, or the port of the setting gateway/default."
        reason = f"The gateway cannot listen on {host}:{port}: {error.strerror or error}. {advice}"
        raise OSError(error.errno, reason) from None


async def serve_on(
    listeners: Sequence[trio.SocketListener],
    config: GatewaySection,
    sites: SiteDirectory,
    catalogue: Catalogue,
    verify: Verify,
    metrics: GatewayMetrics,
    on_released: Callable[[], None],
) -> None:
    """Serve until cancelled. `on_released` is called, maybe twice, as soon as the listeners are unused."""
    server = _Server(_build_state(config, sites, catalogue, verify, metrics))

    async def release() -> None:
        on_released()

    try:
        listeners_with_slots = [(listener, server.slots) for listener in listeners]
        async with server.connections.accept_from(listeners_with_slots, release) as nursery:
            nursery.start_soon(server.state.backends.sweep)
    finally:
        on_released()  # The cancellation may have come before the first accept.
        server.state.backends.close()
        log.info("the gateway stopped", **server.state.metrics.as_dict())


def _build_state(
    config: GatewaySection, sites: SiteDirectory, catalogue: Catalogue, verify: Verify, metrics: GatewayMetrics
) -> GatewayState:
    return GatewayState(
        config=config,
        sites=sites,
        waker=SiteWaker(config, sites, catalogue),
        trusted_proxies=TrustedProxies(config.front_ends, verify),
        backends=BackendPool(),
        request_limits=ConcurrencyLimits(
            subject="active requests",
            setting="gateway.connections_max",
            total_max=config.connections_max,
            each_setting="gateway.site_requests_max",
            each_max=config.site_requests_max,
        ),
        metrics=metrics,
    )


def slots_for(connections_max: int) -> int:
    """Return how many connections the file descriptor limit allows, at two descriptors each.

    Raises the soft limit first, as far as the hard limit permits.
    """
    needed_descriptors = 2 * connections_max + RESERVED_DESCRIPTORS
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < needed_descriptors:
        soft = needed_descriptors if hard == resource.RLIM_INFINITY else min(needed_descriptors, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    possible_connections = max(1, (soft - RESERVED_DESCRIPTORS) // 2)
    if possible_connections < connections_max:
        log.warning(
            "the file descriptor limit is too low for gateway.connections_max",
            limit=soft,
            connections=possible_connections,
        )
    return min(possible_connections, connections_max)


class _Server:
    def __init__(self, state: GatewayState) -> None:
        self.state = state
        self.slots = trio.Semaphore(slots_for(state.config.connections_max))
        self._client_limits = ConcurrencyLimits(
            subject="open connections",
            setting="gateway.connections_max",
            total_max=state.config.connections_max,
            each_setting="gateway.client_connections_max",
            each_max=state.config.client_connections_max,
        )
        self.connections = ServerConnections(
            self._connection, state.config.keep_alive_s, state.config.stop_grace_s, log
        )

    async def _connection(self, connection: trio.SocketStream) -> None:
        if not self.slots.value:
            self.connections.close_longest_idle()
        stream = GatewayStream(connection)
        metrics = self.state.metrics
        metrics.connections += 1
        metrics.open_connections += 1
        try:
            await self._serve(stream, plain_address(connection.socket.getpeername()[0]))
        except Exception as error:
            log.exception("a connection failed", why=repr(error))
        finally:
            metrics.open_connections -= 1

    async def _serve(self, stream: GatewayStream, address: str) -> None:
        if self.state.trusted_proxies.has(address):
            await self._run_connection(stream, address)
            return
        try:
            with self._client_limits.slot(client_of(address)):
                await self._run_connection(stream, address)
        except Refused as refusal:
            await self._reject(stream, refusal)

    async def _run_connection(self, stream: GatewayStream, address: str) -> None:
        connections = self.connections
        await ClientConnection(
            self.state, stream, address, connections.while_idle, lambda: connections.shutting_down
        ).run()

    async def _reject(self, stream: GatewayStream, refusal: Refused) -> None:
        """Send an error without reading the request, because the client is over its connection limit."""
        self.state.metrics.refused["connections"] += 1
        try:
            response = refusal_response(refusal, request=None, explained=False)
            await stream.send(response.encode(request=None, keep=False), REFUSAL_S)
            await stream.end_sending()
        except trio.BrokenResourceError:
            return
