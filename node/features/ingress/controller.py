"""Keep one node's Caddy in line with the cluster's services, settings and certificates.

One ingress node, the issuer, obtains and renews certificates, and copies them to the store. The other
nodes load them from there, and forward ACME challenges to the issuer. A new issuer starts from the stored files.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import msgspec
import trio

from cluster.ingress import SITES, IngressSettings, NodeReport, Route, active_routes, choose_issuer
from node.base import logs
from node.base.errors import NodeError
from node.config.addresses import join_address, split_address
from node.features.ingress import caddy_config
from node.features.ingress.acme_requests import AcmeRequests
from node.features.ingress.caddy_config import Entry
from node.features.ingress.caddy_process import CaddyProcess
from node.features.ingress.directory import IngressDirectory, certificates_in, files_of_authority
from node.features.ingress.route_loader import RouteLoader
from node.peers.rpc import Peers
from node.volumes.destinations import is_reachable_host
from scheduler.scheduler import Scheduler

CHECK_S = 1.0
RETRY_S = 5.0

log = logs.get("ingress")


@dataclass(eq=False)
class IngressController:
    """Manages one node's Caddy.

    `address_of` returns a service's permanent address by its key, or "". `gateway` returns the gateway's address.
    `address` is the IP address at which other nodes reach this one.
    """

    caddy: CaddyProcess
    directory: IngressDirectory
    machine: Scheduler
    peers: Peers
    address_of: Callable[[str], str]
    gateway: Callable[[], str | None]
    address: str

    def __post_init__(self) -> None:
        self._loader = RouteLoader(self.caddy.accepted_file)
        self._requests = AcmeRequests(self.caddy, self.directory)
        self._usable_s: dict[str, float] = {}
        """When each ingress node was last reachable and without a problem."""
        self._changed = trio.Event()
        self.directory.stored_settings.subscribe(lambda _: self._changed.set())

    async def run(self) -> None:
        """Manage Caddy while this node is selected. On any other node, wait without polling."""
        async with trio.open_nursery() as nursery:
            await self._run(nursery)

    async def _run(self, nursery: trio.Nursery) -> None:
        own_name = self.peers.name
        while True:
            self._changed = trio.Event()
            problem = ""
            is_selected = own_name in self.directory.settings.nodes
            self._requests.cancel_outdated()
            try:
                if is_selected and self.machine.served() is not None:  # Otherwise the services are not known yet.
                    await self._reconcile(nursery)
                elif not is_selected and self.caddy.was_started:
                    await trio.to_thread.run_sync(self.caddy.remove)
            except (NodeError, OSError) as error:
                problem = str(error)
                if problem != self.directory.problems.get(own_name):
                    log.error("cannot run the ingress", why=problem)
            if not is_selected or (problem and not await trio.to_thread.run_sync(self.caddy.is_running)):
                self.directory.reports.offer_soon(own_name, None, announce=True)
            self.directory.problems.offer_soon(own_name, problem or None, announce=True)
            if problem:
                wait_s = RETRY_S
            elif is_selected:
                wait_s = CHECK_S
            else:
                wait_s = float("inf")
            with trio.move_on_after(wait_s):
                await self._changed.wait()

    def _issuer(self) -> str:
        now_s = trio.current_time()
        nodes = self.directory.settings.nodes
        for node in nodes:
            status = self.machine.node_status(node)
            is_usable = status is not None and is_reachable_host(status) and not self.directory.problems.get(node)
            if is_usable or node not in self._usable_s:
                self._usable_s[node] = now_s
        return choose_issuer(nodes, {node: now_s - self._usable_s[node] for node in nodes})

    def _upstream(self, route: Route) -> str:
        if route.service == SITES:
            return self.gateway() or ""  # Caddy connects to loopback for an unspecified address.
        address = self.address_of(f"{route.owner}/{route.service}")
        return join_address(address, route.port) if address else ""

    async def _reconcile(self, nursery: trio.Nursery) -> None:
        directory = self.directory
        settings = directory.settings
        issuer = self._issuer()
        is_issuer = issuer == self.peers.name
        stored_files = directory.caddy_files()
        changed_files: dict[str, bytes] = {}
        local_files: dict[str, bytes] = {}
        if is_issuer:
            changed_files = await trio.to_thread.run_sync(self.caddy.newer_files, stored_files)
            shared_files = await trio.to_thread.run_sync(self.caddy.shared_files)
            local_files = files_of_authority(shared_files, settings.acme_url) | changed_files
        uploaded = directory.uploaded()
        issued = certificates_in(stored_files) | certificates_in(local_files)
        certificates = issued | directory.fallbacks(issued) | uploaded
        entries = []
        for route in active_routes(directory.requested_routes(), directory.names.get):
            is_self_issued = is_issuer and not settings.acme_url and route.host not in uploaded
            certificate = None if is_self_issued else certificates.get(route.host)
            entries.append(Entry(route, self._upstream(route), certificate, is_self_issued))
        address = None if is_issuer or not settings.acme_url else self.peers.address_of(issuer)
        issuer_address = split_address("api.listen", address)[0] if address else ""
        report = await trio.to_thread.run_sync(self._configure, settings, entries, issuer_address, changed_files)
        directory.reports.offer_soon(self.peers.name, report, announce=True)
        if not is_issuer:
            return
        await trio.to_thread.run_sync(self.caddy.record_applied, stored_files)
        if settings == directory.settings:
            managed_hosts = sorted({entry.route.host for entry in entries} - uploaded.keys())
            self._requests.start_due(nursery, managed_hosts if settings.acme_url else [], local_files)
            await self._share(local_files, managed_hosts)

    def _configure(
        self, settings: IngressSettings, entries: Sequence[Entry], issuer_address: str, files: Mapping[str, bytes]
    ) -> NodeReport:
        """Make Caddy serve the entries that it accepts. This call blocks."""
        preserves_websockets = self.caddy.preserves_websockets()

        def load(selected: Sequence[Entry]) -> None:
            config = caddy_config.build(
                settings, selected, issuer_address=issuer_address, preserves_websockets=preserves_websockets
            )
            self.caddy.apply(msgspec.json.encode(config), settings.acme_root, files)

        rejected = self._loader.load(entries, load)
        reasons = {entry.route.host + entry.route.path: reason for entry, reason in rejected.items()}
        return NodeReport(self.address, preserves_websockets, reasons)

    async def _share(self, files: Mapping[str, bytes], managed: Sequence[str]) -> None:
        """Store the account or the internal CA, and the certificates that are in use."""
        # A certificate's files are in certificates/AUTHORITY/HOST.
        used = {
            path: content
            for path, content in files.items()
            if not path.startswith("certificates/") or path.split("/")[2] in managed
        }
        try:
            await self.directory.store_files(used)
        except NodeError as error:  # Caddy still serves, so this is not a problem of the node.
            log.warning("cannot store certificates in the cluster", why=str(error))
