"""Keep one node's Caddy in line with the cluster's services, settings and certificates.

One ingress node, the issuer, lets its Caddy obtain and renew certificates, and copies them to the store. The other
nodes load them from there, and forward ACME challenges to the issuer. A new issuer starts from the stored files.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec
import trio

from cluster.ingress import SITES, Route, active_routes, choose_issuer
from node.base import logs
from node.base.config.addresses import join_address, split_address
from node.base.errors import NodeError
from node.gateway.ingress import caddy_config
from node.gateway.ingress.caddy_process import CaddyProcess
from node.gateway.ingress.directory import IngressDirectory
from node.peers.rpc import Peers
from node.volumes.destinations import is_reachable_host
from scheduler.scheduler import Scheduler

CHECK_S, RETRY_S = 1.0, 5.0

log = logs.get("ingress")


class IngressController:
    """Manages one node's Caddy.

    `address_of` returns a service's permanent address by its key, or "". `gateway` is this node's `gateway.listen`.
    """

    def __init__(
        self, caddy: CaddyProcess, directory: IngressDirectory, machine: Scheduler, peers: Peers,
        address_of: Callable[[str], str], gateway: str | None,
    ) -> None:  # fmt: skip
        self._directory, self._machine, self._peers, self._address_of = directory, machine, peers, address_of
        self._caddy = caddy
        self._gateway = gateway
        self._usable_s: dict[str, float] = {}
        """When each ingress node was last reachable and without a problem."""
        self._changed = trio.Event()
        directory.stored_settings.subscribe(lambda _: self._changed.set())

    async def run(self) -> None:
        """Manage Caddy while this node is selected. On any other node, wait without polling."""
        me = self._peers.name
        while True:
            self._changed, problem = trio.Event(), ""
            is_selected = me in self._directory.settings.nodes
            try:
                if is_selected and self._machine.served() is not None:  # Otherwise the services are not known yet.
                    await self._reconcile()
                elif not is_selected and self._caddy.was_started:
                    await trio.to_thread.run_sync(self._caddy.remove)
            except (NodeError, OSError) as error:
                if (problem := str(error)) != self._directory.problems.get(me):
                    log.error("cannot run the ingress", why=problem)
            self._directory.problems.offer_soon(me, problem or None, announce=True)
            with trio.move_on_after(RETRY_S if problem else CHECK_S if is_selected else float("inf")):
                await self._changed.wait()

    def _issuer(self) -> str:
        now_s, nodes = trio.current_time(), self._directory.settings.nodes
        for node in nodes:
            status = self._machine.node_status(node)
            if node not in self._usable_s or (
                status is not None and is_reachable_host(status) and not self._directory.problems.get(node)
            ):
                self._usable_s[node] = now_s
        return choose_issuer(nodes, {each: now_s - self._usable_s[each] for each in nodes})

    def _upstream(self, route: Route) -> str:
        if route.service == SITES:
            return self._gateway or ""  # Caddy connects to loopback for an unspecified address.
        address = self._address_of(f"{route.owner}/{route.service}")
        return address and join_address(address, route.port)

    async def _reconcile(self) -> None:
        directory, settings, issuer = self._directory, self._directory.settings, self._issuer()
        routes = active_routes(directory.requested_routes(), directory.names.get)
        upstreams = {each: self._upstream(each) for each in routes}
        hosts, uploaded = sorted({each.host for each in routes}), directory.uploaded()
        is_issuer = issuer == self._peers.name
        certificates = uploaded if is_issuer else directory.issued() | uploaded
        managed = [each for each in hosts if is_issuer and each not in uploaded]
        address = None if is_issuer or not settings.acme_url else self._peers.address_of(issuer)
        loaded = [certificates[each] for each in hosts if each in certificates]
        issuer_address = split_address("api.listen", address)[0] if address else ""
        config = caddy_config.build(settings, upstreams, loaded, managed, issuer_address)
        stored, group = directory.caddy_files() if is_issuer else {}, directory.storage_group
        news = await trio.to_thread.run_sync(self._caddy.news, stored)
        await trio.to_thread.run_sync(self._caddy.apply, msgspec.json.encode(config), settings.acme_root, news)
        if is_issuer:
            await trio.to_thread.run_sync(self._caddy.note, stored)
            await self._share(group, managed, is_internal=not settings.acme_url)

    async def _share(self, group: str, managed: list[str], *, is_internal: bool) -> None:
        """Store the files that Caddy has for the current certificate authority."""

        def is_current(name: str) -> bool:
            kind, authority, *rest = name.split("/")
            if kind != "certificates":
                return kind == ("pki" if is_internal else "acme")
            return (authority == "local") == is_internal and bool(rest) and rest[0] in managed

        files = await trio.to_thread.run_sync(self._caddy.shared_files)
        files = {name: content for name, content in files.items() if is_current(name)}
        if group == self._directory.storage_group:
            try:
                await self._directory.store_files(files)
            except NodeError as error:  # Caddy still serves, so this is not a problem of the node.
                log.warning("cannot store certificates in the cluster", why=str(error))
