"""The gateway's view of all sites in the cluster, from the local cache or else from the sites' controllers.

This module decides which node to call, and with which timeout. A failed controller is not called. The next request
finds or recreates its sites on another node.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial

import msgspec
import trio

from node.base import logs
from node.base.errors import (
    Busy,
    Conflict,
    NodeError,
    PeerError,
    PeerOutcomeUnknown,
    PeerRefused,
    PeerUnreachable,
    UnknownSite,
)
from node.base.keyed_locks import KeyedLocks
from node.gateway.sites import calls
from node.gateway.sites.cache import SiteCache, host_lock
from node.gateway.sites.calls import EnsureRequest, SiteKeyRequest, SiteResponse, SiteUpdate, UseReport
from node.gateway.sites.use_reports import UseReporter
from node.ledger.home_record import HomeRecord
from node.ledger.protocol import LedgerError
from node.peers.changes import no_response
from node.peers.fan_out import CallNodes, call_all, fan_out
from node.peers.method import Method
from node.peers.rpc import Peers
from scheduler.core.records import SITES
from scheduler.model.site import WILDCARD, Site, SitePhase, SiteView
from scheduler.model.spec.networking import Publish
from scheduler.sites.hosts import sites_of_host_owner
from scheduler.sites.rendezvous import controller_of

FIND_TIMEOUT_S = 2.0
CALL_TIMEOUT_S = 5.0
POLL_S_MAX = 20.0
RETRY_S = 0.1
POLLS_PER_CONTROLLER_MAX = 128
FINDING_MAX = 64
HOPS_MAX = 4

log = logs.get("sites")


class SiteDirectory:
    """Access to all sites of the cluster, for the gateway and the API. All errors are from node.base.errors.

    `controllers` returns the nodes that can currently control sites, and `candidates` those that may get new ones.
    `homes` returns all nodes that may have sites, and `record` can search their ledgers. `published` means that
    other nodes reach containers only through published ports.
    """

    def __init__(
        self,
        peers: Peers,
        controllers: Callable[[], list[str]],
        nursery: trio.Nursery,
        *,
        homes: Callable[[], Iterable[str]],
        record: HomeRecord,
        candidates: Callable[[], list[str]] | None = None,
        published: bool = False,
    ) -> None:
        self._peers = peers
        self._controllers = controllers
        self._candidates = candidates or controllers
        self._nursery = nursery
        self._homes = homes
        self._record = record
        self._published = published
        self._cache = SiteCache(controllers)
        self.uses = UseReporter(controllers, self._call)
        self._locks = KeyedLocks()
        self._unreachable: set[str] = set()
        """Nodes that might control sites but are currently unreachable."""
        self._open_calls: dict[str, set[trio.CancelScope]] = defaultdict(set)
        self._waiting: dict[str, trio.CapacityLimiter] = {}
        self._finding = trio.CapacityLimiter(FINDING_MAX)
        peers.register(calls.CHANGED, self._on_changed)

    # --- Methods for the gateway

    async def define(self, site: Site) -> SiteView:
        """Create or update a site at its controller without starting it."""
        site = self._reachable(site)
        await self._require_free(site)
        request = EnsureRequest(site, wait_s=0.0, wake=False, requested_unix_s=time.time())
        return await self._until_settled(site.key, trio.current_time(), calls.WANT, lambda _: request)

    async def ensure_awake(self, site: Site, wait_s: float) -> SiteView:
        """Create or update a site, and wake it. The call is idempotent and works from any node.

        Returns as soon as the site is awake, broken, unschedulable or failing. Otherwise returns its state after
        `wait_s`.
        """
        site = self._reachable(site)
        cached_view = self._cache.as_requested(site)
        if cached_view is not None:
            return cached_view
        deadline_s = trio.current_time() + wait_s
        await self._require_free(site)
        async with self._locks.acquire(site.key, deadline_s):
            cached_view = self._cache.as_requested(site)
            if cached_view is not None:
                return cached_view
            request_for = partial(EnsureRequest, site, requested_unix_s=time.time())
            view = await self._until_settled(site.key, deadline_s, calls.WANT, request_for)
            self._cache.store(view, site)
            return view

    async def wake(self, key: str, wait_s: float) -> SiteView:
        deadline_s = trio.current_time() + wait_s
        async with self._locks.acquire(key, deadline_s):
            cached_view = self._cache.awake(key)
            if cached_view is not None:
                return cached_view
            return await self._until_settled(key, deadline_s, calls.WAKE, partial(SiteKeyRequest, key))

    async def find(self, host: str) -> tuple[SiteView, ...]:
        """Return the sites that serve a host name. They all belong to one owner.

        Raises PeerUnreachable if none is known and an unreachable node might control one.
        """
        views = self._cache.sites_of(host)
        if views is None:
            async with self._finding, self._locks.acquire(host_lock(host)):
                views = self._cache.sites_of(host)
                if views is None:
                    views = await self._find(host)
        silent = () if views else (*self._unreachable, *self._cache.silent_controllers(host))
        if silent:
            raise PeerUnreachable(min(silent), f"it is unreachable and might control a site for {host}")
        return sites_of_host_owner(host, views)

    def cached_phase(self, key: str) -> SitePhase | None:
        return self._cache.cached_phase(key)

    def is_reachable(self, node: str) -> bool:
        return node not in self._unreachable

    async def report_unready(self, key: str, controller: str, reason: str) -> SiteView:
        """Report to the controller that a site accepts no connections, and return the site's current state."""
        self._cache.forget(key)
        response = await self._call(controller, calls.UNREADY, SiteKeyRequest(key, reason=reason), CALL_TIMEOUT_S)
        return self._unwrap(response)

    # --- Methods for the API

    async def list_sites(
        self, owner: str, call_nodes: CallNodes[list[SiteView]] = call_all
    ) -> tuple[list[SiteView], list[str]]:
        """Return a user's sites sorted by key, and the nodes that are unreachable or did not respond.

        An empty `owner` selects all users.
        """
        absent = self._homes_except(*self._controllers())
        responses, unresponsive = await self._call_all(calls.LIST, owner, call_nodes=call_nodes)
        views = {view.key: view for response in responses.values() for view in response}
        return [views[key] for key in sorted(views)], sorted(unresponsive + absent)

    async def show(self, key: str) -> SiteView:
        """Return a site's current state from its controller. Raises UnknownSite."""
        return await self._call_controller(key, calls.SHOW)

    async def may_exist(self, key: str) -> bool:
        """Return whether a site exists, or an unreachable node whose ledger cannot be read may have it."""
        try:
            await self.show(key)
        except UnknownSite:
            return False
        except PeerUnreachable:
            if self._record.in_etcd:
                with suppress(LedgerError):
                    return bool((await self._record.search_row(SITES, key, self._homes_except())).with_row)
        return True

    async def sleep(self, key: str) -> SiteView:
        """Stop a site's container. Raises UnknownSite or Conflict."""
        return await self._call_controller(key, calls.SLEEP)

    async def restart(self, key: str) -> SiteView:
        """Replace a site's container with a new one. Raises UnknownSite."""
        return await self._call_controller(key, calls.RESTART)

    async def drop(self, key: str) -> SiteView:
        """Remove a site, and return its last state. Raises UnknownSite."""
        view = await self._call_controller(key, calls.DROP)
        self._cache.forget(key)
        return view

    async def busy(self, key: str, for_s: float) -> SiteView:
        """Mark a site as active for `for_s` seconds. Raises UnknownSite."""
        view = await self.show(key)
        await self._call(view.keeper, calls.USED, [UseReport(key, open=0, busy_s=for_s)], CALL_TIMEOUT_S)
        return view

    # --- Membership changes

    def on_node_returned(self, node: str) -> None:
        self._unreachable.discard(node)
        self.uses.repeat_for(node)

    def on_node_failed(self, node: str) -> None:
        """Handle a failed host. Its containers are gone, so its sites are removed from the cache."""
        self._cache.forget_host(node)
        self.on_node_unreachable(node)

    def on_node_unreachable(self, node: str) -> None:
        """Handle an unreachable agent by cancelling the calls to it.

        Its containers keep running and serving requests.
        """
        self._unreachable.add(node)
        self._cache.forget_controller(node)
        for scope in self._open_calls.pop(node, ()):
            scope.cancel()

    # --- Calls to controllers

    async def _until_settled[Request](
        self,
        key: str,
        deadline_s: float,
        method: Method[Request, SiteResponse],
        request_for: Callable[[float], Request],
    ) -> SiteView:
        """Call the site's controller, following redirects, until the site has settled or the deadline has passed."""
        target = self._cache.controller_of(key)
        hops = 0
        while True:
            wait_s = min(max(0.0, deadline_s - trio.current_time()), POLL_S_MAX)
            request = request_for(wait_s)
            try:
                if target is None:
                    target = await self._choose_controller(key, method)
                async with self._slot_at(target):
                    response = await self._call(target, method, request, wait_s + CALL_TIMEOUT_S)
            except PeerError, Busy:
                if deadline_s - trio.current_time() <= RETRY_S:
                    raise
                target = None
                hops = 0
                await trio.sleep(RETRY_S)
                continue
            if response.redirect and hops < HOPS_MAX:
                target = response.redirect
                hops += 1
                continue
            if response.refusal == calls.UNKNOWN and hops < HOPS_MAX:  # The site may have been handed over.
                self._cache.forget(key)
                target = None
                hops += 1
                continue
            view = self._unwrap(response)
            if view.settled or trio.current_time() >= deadline_s:
                return view
            target = view.keeper

    async def _choose_controller[Request](self, key: str, method: Method[Request, SiteResponse]) -> str:
        if method.name == calls.WANT.name:
            return controller_of(key, self._candidates())
        return await self._locate(key)

    async def _call_controller(self, key: str, method: Method[SiteKeyRequest, SiteResponse]) -> SiteView:
        """Call a site's controller. If the cached controller is missing or outdated, locate it first."""
        target = self._cache.controller_of(key)
        request = SiteKeyRequest(key)
        if target is not None:
            try:
                return self._unwrap(await self._call(target, method, request, CALL_TIMEOUT_S))
            except PeerOutcomeUnknown:  # A second restart would replace another container.
                raise
            except UnknownSite, PeerError:
                self._cache.forget(key)
        target = await self._locate(key)
        with suppress(UnknownSite):  # The site may have been handed over since it was located.
            return self._unwrap(await self._call(target, method, request, CALL_TIMEOUT_S))
        target = await self._locate(key)
        return self._unwrap(await self._call(target, method, request, CALL_TIMEOUT_S))

    async def _locate(self, key: str) -> str:
        """Return the node that controls a site.

        Raises UnknownSite, or PeerUnreachable if a node that might control it did not respond.
        """
        likely_controller = controller_of(key, self._candidates())
        all_unresponsive: list[str] = []
        others = [node for node in self._controllers() if node != likely_controller]
        # The site can move to its likely controller between the first two steps.
        for nodes in ([likely_controller], others, [likely_controller]):
            responsive = [node for node in nodes if node not in all_unresponsive]
            responses, unresponsive = await self._call_all(calls.SHOW, SiteKeyRequest(key), responsive)
            all_unresponsive += unresponsive
            for node, response in sorted(responses.items()):
                if response.view is not None:
                    return node
        for node in (*all_unresponsive, *self._homes_except(likely_controller, *others)):
            raise PeerUnreachable(node, f"it did not respond, and might control site {key}")
        raise UnknownSite(f"Site {key} not found.")

    async def _require_free(self, site: Site) -> None:
        """Check that the site's declared host names are free.

        Raises Conflict if another owner's site serves one of them, and PeerUnreachable if that cannot be determined.
        """
        refusals: list[NodeError] = []

        async def check(host: str) -> None:
            try:
                if await self._owner_of(host) not in ("", site.owner):
                    refusals.append(
                        Conflict(
                            f"The host name {host} belongs to another user's site. An operator can assign it to yours."
                        )
                    )
            except PeerUnreachable as error:
                refusals.append(error)

        async with trio.open_nursery() as nursery:
            for host, since in zip(site.hosts, site.since, strict=False):
                if since > 0:
                    nursery.start_soon(check, host)
        if refusals:
            raise refusals[0]

    async def _owner_of(self, host: str) -> str:
        for name in (host, WILDCARD + host.partition(".")[2]):
            async with self._finding:
                responses, unresponsive = await self._call_all(calls.FIND, name)
            views = [view for response in responses.values() for view in response]
            sites = sites_of_host_owner(name, views)
            if sites:
                return sites[0].owner
            if unresponsive:
                raise PeerUnreachable(unresponsive[0], f"it did not respond, and might control a site for {host}")
        return ""

    async def _find(self, host: str) -> tuple[SiteView, ...]:
        absent = self._homes_except(*self._controllers())
        responses, unresponsive = await self._call_all(calls.FIND, host)
        views = [view for response in responses.values() for view in response]
        return self._cache.store_host(host, views, unresponsive + ([] if views else absent))

    def _homes_except(self, *queried: str) -> list[str]:
        """Return the other nodes that may have sites, such as one that has failed or is still starting."""
        return sorted(set(self._homes()) - {*queried, self._peers.name})

    async def _call_all[Request, Response](
        self,
        method: Method[Request, Response],
        request: Request,
        nodes: list[str] | None = None,
        call_nodes: CallNodes[Response] = call_all,
    ) -> tuple[dict[str, Response], list[str]]:
        """Call several controllers concurrently (all by default).

        Returns the responses by node, and the nodes that did not respond.
        """
        if nodes is None:
            nodes = self._controllers()
        responses = await fan_out(nodes, lambda node: self._call(node, method, request, FIND_TIMEOUT_S), call_nodes)
        return responses.values, responses.silent

    async def _call[Request, Response](
        self, node: str, method: Method[Request, Response], request: Request, timeout_s: float
    ) -> Response:
        """Call a node. Raises PeerUnreachable on timeout, or as soon as gossip reports the node as unreachable."""
        scope = trio.CancelScope()
        scopes = self._open_calls[node]
        scopes.add(scope)
        try:
            with scope:
                return await self._peers.call(node, method, request, timeout_s)
        except PeerRefused as error:
            if error.error_code == PeerUnreachable.error_code:  # The controller needs a third node.
                unreachable = PeerUnreachable(node, error.why)
                unreachable.args = (error.why,)  # The reason already names that node.
                raise unreachable from None
            if error.error_code in calls.NODE_FAILURES:
                raise calls.NODE_FAILURES[error.error_code](error.why) from None
            raise
        finally:
            scopes.discard(scope)
        raise (no_response if method.is_change else PeerUnreachable)(node, "it became unreachable during the call")

    def _unwrap(self, response: SiteResponse) -> SiteView:
        if response.view is None:
            raise calls.error_from_response(response)
        return self._cache.store(response.view)

    def _slot_at(self, controller: str) -> trio.CapacityLimiter:
        """Return the limiter for long polls to one controller, which leaves capacity for other calls to it."""
        return self._waiting.setdefault(controller, trio.CapacityLimiter(POLLS_PER_CONTROLLER_MAX))

    # --- Updates from controllers

    async def _on_changed(self, controller: str, updates: list[SiteUpdate]) -> None:
        for update in updates:
            self._apply(controller, update)

    def _apply(self, controller: str, update: SiteUpdate) -> None:
        """Cache a site's new state.

        A site that freezes while this gateway has open connections to it is woken again.
        """
        if update.view is None:
            self._cache.forget(update.key, controller)
            return
        if self._cache.cached_phase(update.key) is None and not self._cache.is_awaited(update.view, self._locks):
            return
        self._cache.store(update.view)
        sleeps = update.view.phase in (SitePhase.FREEZING, SitePhase.FROZEN)
        if sleeps and self.uses.is_open(update.key, controller):
            self._nursery.start_soon(self._wake_again, update.key)

    async def _wake_again(self, key: str) -> None:
        try:
            await self.wake(key, CALL_TIMEOUT_S)
        except NodeError as error:
            log.warning("cannot wake a site that froze while in use", site=key, why=str(error))

    def _reachable(self, site: Site) -> Site:
        """Return the site with its port published, if other nodes cannot reach containers by their own addresses."""
        networking = site.spec.networking
        if not self._published or any(port.port == site.port for port in networking.publish):
            return site
        networking = msgspec.structs.replace(networking, publish=(*networking.publish, Publish(site.port)))
        return msgspec.structs.replace(site, spec=msgspec.structs.replace(site.spec, networking=networking))
