"""Run this node's gateway with the current settings, and apply their changes."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import trio

from node.base import logs
from node.config.addresses import split_address
from node.config.gateway import GatewaySection
from node.gateway.proxy.catalogue import Catalogue
from node.gateway.proxy.metrics import GatewayMetrics
from node.gateway.sites.directory import SiteDirectory
from node.network.bridges import NetworkError
from node.security.tokens import Principal
from node.volumes.host_config import HostConfig
lazy from node.gateway.proxy.server import open_listeners, serve_on

RETRY_S = 5.0

log = logs.get("door")


@dataclass(eq=False)
class NodeGateway:
    """One node's gateway. `protect_port` closes its port to containers, or raises NetworkError."""

    config: HostConfig
    directory: SiteDirectory
    catalogue: Catalogue
    metrics: GatewayMetrics
    protect_port: Callable[[int | None], None]

    def __post_init__(self) -> None:
        self._listeners: list[trio.SocketListener] = []
        self.address: str | None = None
        """The address on which the gateway listens, if it does."""
        self.error = ""
        """The reason why it cannot listen on the cluster's port."""

    async def run(self, verify: Callable[[str], Principal], *, task_status: trio.TaskStatus[None]) -> None:
        """Serve until cancelled. Raises OSError if it cannot listen on the address in the host's own file."""
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    config = self.config.gateway()
                    await self._listen(config.listen)
                    task_status.started()
                    task_status = trio.TASK_STATUS_IGNORED
                    await self._serve_until_changed(config, verify, nursery)
        finally:
            self._close()

    async def _serve_until_changed(
        self, config: GatewaySection, verify: Callable[[str], Principal], nursery: trio.Nursery
    ) -> None:
        """Accept connections until the settings change. Their open requests then finish in `nursery`.

        The sockets stay open, so no connection is refused. An existing one must not outlive the trust in its proxy.
        """
        if not self._listeners:
            with trio.move_on_after(RETRY_S if self.error else float("inf")):
                await self._wait_for_change(config)
            return
        scope = trio.CancelScope()
        released = trio.Event()

        async def serve() -> None:
            with scope:
                parts = (self.directory, self.catalogue, verify, self.metrics)
                await serve_on(self._listeners, config, *parts, on_released=partial(self._release, scope, released))

        nursery.start_soon(serve)
        await self._wait_for_change(config)
        scope.cancel()
        await released.wait()

    def _release(self, scope: trio.CancelScope, released: trio.Event) -> None:
        released.set()
        if not scope.cancel_called:  # The agent is stopping, so proxies must try another gateway at once.
            self._close()

    async def _wait_for_change(self, config: GatewaySection) -> None:
        while self.config.gateway() == config:
            await self.config.settings.changed.wait()

    async def _listen(self, address: str | None) -> None:
        if address == self.address and not self.error:
            return
        self._close()
        former_error, self.error = self.error, ""
        endpoint = None if address is None else split_address("gateway.listen", address)
        try:
            # A container's connection would come from the node's address, so it could pose as a trusted proxy.
            self.protect_port(None if endpoint is None else endpoint[1])
            if endpoint is not None:
                self._listeners = await open_listeners(endpoint)
                self.address = address
                log.info("the gateway is listening", listen=address)
        except (OSError, NetworkError) as error:
            if self.config.own_gateway.listen is not None:
                raise
            # One setting must not stop the agents of all hosts.
            self.error = getattr(error, "strerror", None) or str(error)
            if self.error != former_error:
                log.error("cannot start the gateway", why=self.error)

    def _close(self) -> None:
        for listener in self._listeners:
            listener.socket.close()
        self._listeners = []
        self.address = None
