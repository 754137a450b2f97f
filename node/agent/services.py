"""Apply the scheduler's view of services (names, ports and addresses) to the node's network."""

from collections.abc import Iterable, Mapping
from math import inf
from pathlib import Path

import trio

from node.agent.dead_connections import DeadConnections
from node.agent.separation import Separation
from node.base import logs
from node.base.errors import Busy
from node.driver.driver import SchedulerDriver
from node.driver.service_control import ServiceControl
from node.network import known_cluster
from node.network.bridges import NetworkError
from node.network.container_network import ContainerNetwork
from node.network.listening_ports import listening_ports
from node.network.pools import PortKey
from node.network.services.loopback_ports import LoopbackPorts
from node.network.services.service_addresses import address_route
from node.network.services.service_ports import Routes, loopback_ports, routes_of
from node.network.services.udp_flows import PROBE_INTERVAL_S, backends_of_instances
from scheduler.model.events import PinServiceAddress
from scheduler.model.messages import NodeInstances
from scheduler.model.service import Instance

DEBOUNCE_S = 0.02
RETRY_S = 1.0

log = logs.get("services")


class NodeServices:
    """Keeps one node's network up to date with the cluster's services."""

    def __init__(
        self, node: str, driver: SchedulerDriver, control: ServiceControl, network: ContainerNetwork | None
    ) -> None:
        self._node = node
        self._machine = driver.machine
        self._post = driver.post
        self._wake = trio.Event()
        self._published: set[PortKey] = set()
        self._taken: set[PortKey] = set()
        self._saved_instances: list[tuple[str, NodeInstances]] | None = None
        self._network = network
        # Containers can start before `run` does.
        self._separation = Separation(self._machine, network) if network is not None else None
        self.control = control
        self.routes: Routes = {}
        """The ports of services that the kernel forwards on this node."""

    def changed(self, key: str) -> None:
        self.control.changed(key)
        if self._separation is not None:
            self._separation.on_service_changed()
        self._wake.set()

    def update_routes(self) -> None:
        self._wake.set()

    async def routed_announcements(self, node: str) -> list[NodeInstances]:
        """Return a node's announcements by which this node routes, or would route after a reboot. Raises Busy."""
        saved = self._saved_instances
        if saved is None or self._network is None:
            self._wake.set()
            raise Busy("This node has not updated its routes since its agent started.")
        try:
            await trio.to_thread.run_sync(known_cluster.sync_routes, self._network.directory)
        except OSError as error:
            raise Busy(f"This node cannot save its routes: {error}") from error
        announcements = (*saved, *self._machine.last_announcements())
        return [announcement for sender, announcement in announcements if sender == node]

    async def run(self) -> None:
        """Route the ports and addresses of services to their ready instances, until cancelled."""
        if self._network is None or self._separation is None:
            return
        self._network.subscribe(self._on_containers_changed)
        async with trio.open_nursery() as nursery:
            loopback = LoopbackPorts(nursery)
            dead = DeadConnections(loopback, routed=self._network.routed)
            dead.update(instance for _, instance in self._remote_instances(self._machine.last_announcements()))
            nursery.start_soon(dead.run)
            await self._update_routes(self._network, self._separation, loopback, dead)

    def _on_containers_changed(self) -> None:
        if self._network is not None and self._network.separated:
            self._wake.set()

    async def _update_routes(
        self, network: ContainerNetwork, separation: Separation, loopback: LoopbackPorts, dead: DeadConnections
    ) -> None:
        while True:
            with trio.move_on_after(PROBE_INTERVAL_S if network.has_draining_backends else inf):
                await self._wake.wait()
            self._wake = trio.Event()
            addresses = network.service_addresses.assign(self._machine.service_address_steps())
            served = self._machine.served()
            if served is None:
                continue
            announcements = self._machine.last_announcements()
            for key, step in network.service_addresses.displaced.items():
                self._post(PinServiceAddress(key, step))
            backend_ports = network.backend_ports()
            routes = {key: route for key, route in routes_of(served, self._node).items() if key not in backend_ports}
            routes = self._without_busy_ports(routes, network.gateways)
            loopback.update_routes(routes)
            loopback_only_ports = loopback_ports(served)
            routes = {key: route for key, route in routes.items() if key not in loopback_only_ports}
            address_routes = {
                address: address_route(address, served[key], self._node, routed=network.routed)
                for key, address in addresses.items()
                if served.get(key)
            }
            standby = backends_of_instances(self._machine.usable_instances())
            try:
                separation.update()
                await trio.to_thread.run_sync(network.update_services, routes, address_routes, standby)
            except NetworkError as error:
                log.error("cannot route service ports and addresses to their instances", why=str(error))
                self._wake.set()
                await trio.sleep(RETRY_S)
            else:
                self.routes = routes
                self._report_instances(dead, announcements, served)
                await self._save_instances(network.directory, announcements)
            await trio.sleep(DEBOUNCE_S)

    def _remote_instances(self, announcements: Iterable[tuple[str, NodeInstances]]) -> list[tuple[str, Instance]]:
        remote = ((node, announcement) for node, announcement in announcements if node != self._node)
        return [(node, instance) for node, announcement in remote for instance in announcement.instances]

    def _report_instances(
        self,
        dead: DeadConnections,
        announcements: Iterable[tuple[str, NodeInstances]],
        served: Mapping[str, list[tuple[str, Instance]]],
    ) -> None:
        remote = self._remote_instances(announcements)
        routed_ids = {instance.id for pairs in served.values() for _, instance in pairs}
        doubtful = [instance for node, instance in remote if not self._machine.has_host(node)]
        last_resort = [instance for instance in doubtful if instance.id in routed_ids]
        dead.update((instance for _, instance in remote), doubtful, last_resort)

    async def _save_instances(self, directory: Path, announcements: list[tuple[str, NodeInstances]]) -> None:
        if announcements == self._saved_instances:
            return
        try:
            await trio.to_thread.run_sync(known_cluster.write_instances, directory, announcements)
        except OSError as error:
            log.warning("cannot save the service instances for the next agent", why=str(error))
        else:
            self._saved_instances = announcements

    def _without_busy_ports(self, routes: Routes, gateways: Iterable[str] = ()) -> Routes:
        """Return `routes` without the ports that a program on this host listens on.

        Fofoca never takes over such a port.
        """
        unchecked = routes.keys() - self._published
        busy_ports = unchecked & listening_ports(gateways) if unchecked else set[PortKey]()
        for protocol, port in busy_ports - self._taken:
            log.warning(
                "a service's port is not published on this node because another program is using it",
                port=port,
                kind=protocol,
            )
        self._published = routes.keys() - busy_ports
        self._taken = busy_ports
        return {key: route for key, route in routes.items() if key not in busy_ports}
