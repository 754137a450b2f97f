"""Lift the fences of this node's former service backends, by requesting the routes that the other hosts still have."""

from math import inf

import trio

from node.agent.services import NodeServices
from node.base import logs
from node.base.errors import Busy, PeerError
from node.driver.host_views import Hosts
from node.network.bridges import NetworkError
from node.network.container_network import ContainerNetwork
from node.network.services.saved_fences import announced_targets
from node.peers.method import Method, msgpack
from node.peers.rpc import Peers
from scheduler.model.messages import NodeInstances

ROUTES: Method[str, list[NodeInstances]] = Method("network.routes", msgpack(str), msgpack(list[NodeInstances]))
"""Returns the announcements of a node by which the receiver routes, or would route after a reboot."""
CALL_TIMEOUT_S = 5.0
INTERVAL_S = 1.0
"""One host is checked in this time, in addition to those that a fence keeps from a running container."""
DEBOUNCE_S = 0.1
CONCURRENT_CALLS_MAX = 64

log = logs.get("network")


class RouteChecks:
    def __init__(self, network: ContainerNetwork, services: NodeServices, peers: Peers, hosts: Hosts) -> None:
        self._network = network
        self._fences = network.fences
        self._services = services
        self._peers = peers
        self._hosts = hosts
        self._checked_s: dict[str, float] = {}
        self._running: set[str] = set()
        self._calls = trio.Semaphore(CONCURRENT_CALLS_MAX)
        self._wake = trio.Event()
        network.subscribe(self._on_containers_changed)
        peers.register(ROUTES, self._on_request)

    async def _on_request(self, _sender: str, node: str) -> list[NodeInstances]:
        return await self._services.routed_announcements(node)

    def _on_containers_changed(self) -> None:
        if self._fences.state.fences:
            self._wake.set()

    async def run(self) -> None:
        """Check the other hosts while any fence exists. Runs until cancelled."""
        self._fences.state.can_confirm = True
        async with trio.open_nursery() as nursery:
            while True:
                self._wake = trio.Event()
                if self._fences.state.fences:
                    for host in self._due_hosts():
                        self._running.add(host)
                        self._checked_s[host] = trio.current_time()
                        nursery.start_soon(self._check, host)
                    await self._lift()
                with trio.move_on_after(INTERVAL_S if self._fences.state.fences else inf):
                    await self._wake.wait()
                await trio.sleep(DEBOUNCE_S)

    def _due_hosts(self) -> list[str]:
        recent_s = trio.current_time() - INTERVAL_S
        unconfirmed = self._fences.unconfirmed(self._hosts.others().reachable)
        idle = [host for host in unconfirmed if host not in self._running]
        idle.sort(key=lambda host: self._checked_s.get(host, -inf))
        due = [host for host in idle if self._checked_s.get(host, -inf) <= recent_s]
        blocked = [host for host in due if self._network.book.misrouted_addresses(host)]
        has_just_checked = max(self._checked_s.values(), default=-inf) > recent_s
        return blocked if blocked or has_just_checked else due[:1]

    async def _check(self, host: str) -> None:
        version = self._fences.state.version
        try:
            async with self._calls:
                announcements = await self._peers.call(host, ROUTES, self._peers.name, CALL_TIMEOUT_S)
            self._fences.on_routes(host, version, announced_targets(announcements))
            self._network.update_fences([host])
        except (PeerError, Busy, NetworkError) as error:
            log.debug("cannot check a node's routes to former service instances", node=host, why=str(error))
        finally:
            self._running.remove(host)

    async def _lift(self) -> None:
        others = self._hosts.others()
        if self._fences.lift([*others.reachable, *others.unreachable]):
            self._services.update_routes()
        try:
            await self._fences.save()
        except OSError as error:
            log.debug("cannot save the lifted fences, so the next agent will check them again", why=str(error))
