"""Set up the agent's site components: the controller, the site directory, and the gateway if one is configured."""

from collections.abc import Callable

import trio

from node.agent.gateway import NodeGateway
from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.base.errors import NodeError
from node.base.supervision import start_supervised
from node.containers.allocations.sessions.exec_sessions import ExecSessions
from node.containers.runtime.protocol import Usage
from node.driver.driver import SchedulerDriver
from node.driver.home_service import HomeService
from node.driver.host_views import Homes
from node.gateway.proxy.busy_endpoint import BusyEndpoint, open_busy_endpoint
from node.gateway.proxy.catalogue import POLL_INTERVAL_S, Catalogue, read_catalogue, reload_on_change
from node.gateway.proxy.metrics import GatewayMetrics
from node.gateway.sites.call_handlers import SiteCallHandlers
from node.gateway.sites.directory import SiteDirectory
from node.gateway.sites.local_sites import LocalSites
from node.gateway.sites.ownership import SiteOwnership
from node.ledger.home_record import HomeRecord
from node.network.container_network import ContainerNetwork
from node.peers.rpc import Peers
from node.volumes.host_config import HostConfig
from node.volumes.new_homes import NewHomes
from scheduler.model.errors import SchedulerError
from scheduler.model.events import Event, MemberDown, MemberFailed, MemberForgotten, MemberLeft, MemberUp, SetSiteLimits
from scheduler.model.site import Site, has_exclusive_home
from scheduler.model.spec.files import HOMES
from scheduler.model.task import AllocationId

RECHECK_S = 60.0
"""The interval at which `single_writer` is applied to sites that have arrived, or that could not be changed before."""

log = logs.get("door")


class NodeSites:
    def __init__(
        self,
        config: HostConfig,
        driver: SchedulerDriver,
        home: HomeService,
        peers: Peers,
        sessions: ExecSessions,
        nursery: trio.Nursery,
        *,
        record: HomeRecord,
        homes: Homes,
        new_homes: NewHomes,
        network: ContainerNetwork | None,
        usage_of: Callable[[str], Usage | None],
        published: bool,
    ) -> None:
        """Create the site components. Raises InvalidConfig if the application catalogue is invalid.

        `usage_of` returns a container's current usage.
        `published` means that other nodes reach containers only through published ports, not by their addresses.
        """
        self._config = config
        self._new_homes = new_homes
        catalogue_path = self._config.own_gateway.catalogue
        self.metrics = GatewayMetrics()
        self.catalogue: Catalogue = read_catalogue(catalogue_path)
        self.ownership = SiteOwnership(driver, peers, record, homes.all_others, nursery)
        self.local_sites = LocalSites(driver, peers, self.ownership, nursery)
        self.call_handlers = SiteCallHandlers(
            driver=driver,
            peers=peers,
            local_sites=self.local_sites,
            ownership=self.ownership,
            complete=home.resolve_site_spec,
            set_frozen=sessions.set_frozen,
            usage_of=usage_of,
            check_limits=home.limits.check_site,
        )
        self.directory = SiteDirectory(
            peers,
            driver.machine.alive_nodes,
            nursery,
            homes=homes.states,
            record=record,
            candidates=driver.machine.site_controllers,
            published=published,
        )
        protect_port = network.firewall.block_gateway_port if network is not None else lambda _port: None
        self.gateway = NodeGateway(self._config, self.directory, self.catalogue, self.metrics, protect_port)
        self._post = driver.post
        nursery.start_soon(self.directory.uses.run)
        nursery.start_soon(reload_on_change, self.catalogue, catalogue_path)
        self._scheduler = driver.machine
        self._config.settings.subscribe(
            lambda _: self.catalogue.use_cluster_text(self._config.settings.catalogue_text())
        )
        self._nursery = nursery

    def follow_settings(self) -> None:
        """Apply the settings to the scheduler and its sites, now and after each change. Call this after its restore."""
        self._config.settings.subscribe(lambda _: self._post_limits())
        self._nursery.start_soon(self._apply_single_writers)
        start_supervised(self._nursery, self._remember_homes)

    def _post_limits(self) -> None:
        config = self._config.gateway()
        self._post(
            SetSiteLimits(
                sites_max=config.sites_max,
                sites_per_owner_max=config.sites_per_user_max,
                sites_up_per_owner_max=config.sites_up_per_user_max,
                site_drain_s=config.drain_timeout_s,
            )
        )

    def _stored_sites(self) -> list[Site]:
        return [self._scheduler.site_spec(summary.key) for summary in self._scheduler.site_claims()]

    async def _remember_homes(self) -> None:
        while True:
            while HOMES not in self._config.settings.volumes():
                await self._config.settings.changed.wait()
            await aligned_sleep(RECHECK_S)
            await self._new_homes.remember_existing((site.owner, site.spec) for site in self._stored_sites())

    async def _apply_single_writers(self) -> None:
        """Apply the catalogue's `single_writer` to the stored sites, which may never get a new specification.

        Only a new specification removes an explicit `true`.
        """
        checked_revision = 0
        due_s = 0.0
        while True:
            while self._config.own_gateway.catalogue is None and not self._config.settings.catalogue_text():
                await self._config.settings.changed.wait()
            await aligned_sleep(POLL_INTERVAL_S)
            if self.catalogue.revision != checked_revision or trio.current_time() >= due_s:
                checked_revision = self.catalogue.revision
                due_s = trio.current_time() + RECHECK_S
                await self._set_single_writers()

    async def _set_single_writers(self) -> None:
        for site in self._stored_sites():
            app = self.catalogue.find(site.application)
            if app is not None and app.on_lost is not site.spec.on_lost and not has_exclusive_home(site.spec):
                try:
                    await self.call_handlers.set_on_lost(site.key, app.on_lost)
                except (NodeError, SchedulerError) as error:
                    log.warning("cannot apply single_writer to a site", site=site.key, why=str(error))

    def on_member_event(self, event: Event) -> None:
        """Pass a membership event to the scheduler and to the site directory.

        The directory distinguishes stopped agents from failed nodes, because a stopped agent's containers keep running.
        """
        self._post(event)
        match event:
            case MemberFailed() | MemberForgotten():
                self.directory.on_node_failed(event.node)
            case MemberDown() | MemberLeft():
                self.directory.on_node_unreachable(event.node)
        if isinstance(event, MemberUp | MemberForgotten):
            self.directory.on_node_returned(event.node)

    async def listen_for_containers(self, network: ContainerNetwork | None, nursery: trio.Nursery) -> None:
        """Open the endpoint at which containers report that their site is busy.

        Does nothing without a container network.
        """
        if network is None:
            return

        def owner_of(address: str) -> AllocationId | None:
            attachment = network.owner_at(address)
            return None if attachment is None else AllocationId.parse(attachment.name)

        hosts = [gateway for gateway in network.gateways if ":" not in gateway]
        port = self._config.own_gateway.inside_port
        await open_busy_endpoint(BusyEndpoint(self.directory, owner_of), hosts, port, nursery)
