"""The door's view of all sites in the cluster: from this node's cache if that is fresh enough, else from their keepers.

Owns which node is asked, and how long. A keeper that is gone is not asked: the next request finds or makes its sites
elsewhere.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable

import msgspec
import trio

from node.base import logs
from node.base.errors import Busy, Conflict, NodeError, PeerError, PeerUnreachable, UnknownSite
from node.base.keyed_locks import KeyedLocks
from node.gateway.sites import calls
from node.gateway.sites.cache import SiteCache, host_lock
from node.gateway.sites.calls import EnsureRequest, SiteKeyRequest, SiteResponse, SiteUpdate, UseReport, encode
from node.gateway.sites.use_reports import UseReporter
from node.peers.rpc import Peers, call_all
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
    """All sites of the cluster, as a door and the API see them. All errors are from node.base.errors.

    `keepers`: the nodes that may keep sites now. `published`: containers' own addresses mean nothing to other nodes, so
    their ports are published.
    """

    def __init__(
        self, peers: Peers, controllers: Callable[[], list[str]], nursery: trio.Nursery, *, published: bool = False
    ) -> None:
        self._peers = peers
        self._controllers = controllers
        self._nursery = nursery
        self._published = published
        self._cache = SiteCache(controllers)
        self.uses = UseReporter(controllers, self._call)
        self._locks = KeyedLocks()
        self._unreachable: set[str] = set()
        """Nodes that may keep sites, and can't be asked now."""
        self._open_calls: dict[str, set[trio.CancelScope]] = defaultdict(set)
        self._waiting: dict[str, trio.CapacityLimiter] = {}
        self._finding = trio.CapacityLimiter(FINDING_MAX)
        peers.register(calls.CHANGED, self._on_changed)

    # --- the interface of the door

    async def define(self, site: Site) -> SiteView:
        """Create a site or change it at its keeper, and start nothing."""
        site = self._reachable(site)
        await self._require_free(site)
        request = encode(EnsureRequest(site, 0.0, wake=False))
        return await self._until_settled(site.key, trio.current_time(), lambda _: (calls.WANT, request))

    async def ensure_awake(self, site: Site, wait_s: float) -> SiteView:
        """Create a site or change it, and wake it, at its keeper. Idempotent, from any node.

        Returns when it is AWAKE (its address takes connections), BROKEN, hopeless or failing, else its state after
        `wait_s`.
        """
        site = self._reachable(site)
        if (known := self._cache.as_requested(site)) is not None:
            return known
        deadline_s = trio.current_time() + wait_s
        await self._require_free(site)
        async with self._locks.acquire(site.key, deadline_s):
            if (known := self._cache.as_requested(site)) is not None:
                return known
            view = await self._until_settled(
                site.key, deadline_s, lambda s: (calls.WANT, encode(EnsureRequest(site, s)))
            )
            self._cache.store(view, site)
            return view

    async def wake(self, key: str, wait_s: float) -> SiteView:
        deadline_s = trio.current_time() + wait_s
        async with self._locks.acquire(key, deadline_s):
            if (known := self._cache.awake(key)) is not None:
                return known
            return await self._until_settled(key, deadline_s, lambda s: (calls.WAKE, encode(SiteKeyRequest(key, s))))

    async def find(self, host: str) -> tuple[SiteView, ...]:
        """Return every site that answers for a host name: those of one owner. PeerUnreachable where none is known and a
        node is away that may keep one."""
        views = self._cache.sites_of(host)
        if views is None:
            async with self._finding, self._locks.acquire(host_lock(host)):
                views = self._cache.sites_of(host)
                if views is None:
                    views = await self._find(host)
        if not views and self._unreachable:
            raise PeerUnreachable(min(self._unreachable), f"it is unreachable and might control a site for {host}")
        return sites_of_host_owner(host, views)

    def cached_phase(self, key: str) -> SitePhase | None:
        return self._cache.cached_phase(key)

    async def report_unready(self, key: str, controller: str, reason: str) -> SiteView:
        """Tell the keeper that a site's address does not answer; return the site's present state."""
        self._cache.forget(key)
        return self._unwrap(
            await self._request(controller, calls.UNREADY, encode(SiteKeyRequest(key, 0.0, reason)), CALL_TIMEOUT_S)
        )

    # --- for the API

    async def list_sites(self, owner: str) -> tuple[list[SiteView], list[str]]:
        """Return a user's sites ("": everybody's) by key, and the nodes that did not answer."""
        responses, unresponsive = await self._call_all(calls.LIST, encode(owner))
        views = {view.key: view for response in responses.values() for view in calls.read_views(response)}
        return [views[key] for key in sorted(views)], unresponsive

    async def show(self, key: str) -> SiteView:
        """Return a site's present state from its keeper. Raises UnknownSite."""
        return await self._call_controller(key, calls.SHOW)

    async def sleep(self, key: str) -> SiteView:
        """End a site's container; UnknownSite, NotNow."""
        return await self._call_controller(key, calls.SLEEP)

    async def restart(self, key: str) -> SiteView:
        """Have another container take the place of a site's; UnknownSite."""
        return await self._call_controller(key, calls.RESTART)

    async def drop(self, key: str) -> SiteView:
        """Remove a site, and return its last state. Raises UnknownSite."""
        view = await self._call_controller(key, calls.DROP)
        self._cache.forget(key)
        return view

    async def busy(self, key: str, for_s: float) -> SiteView:
        """Count a site as used for some time. Raises UnknownSite."""
        view = await self.show(key)
        await self._call(view.keeper, calls.USED, encode([UseReport(key, 0, 0.0, for_s)]), CALL_TIMEOUT_S)
        return view

    # --- members

    def on_node_returned(self, node: str) -> None:
        self._unreachable.discard(node)

    def on_node_failed(self, node: str) -> None:
        """Forget the sites on a host that is gone, because their containers are gone, too."""
        self._cache.forget_host(node)
        self.on_node_unreachable(node)

    def on_node_unreachable(self, node: str) -> None:
        """Stop waiting for the answers of a lost agent. Its containers run on, so its awake sites still answer."""
        self._unreachable.add(node)
        self._cache.forget_controller(node)
        for scope in self._open_calls.pop(node, ()):
            scope.cancel()

    # --- asking keepers

    async def _until_settled(
        self, key: str, deadline_s: float, request: Callable[[float], tuple[str, bytes]]
    ) -> SiteView:
        """Ask the keeper, or the node that it names instead, until the site is settled or time is over."""
        target, hops, located = self._cache.controller_of(key), 0, False
        while True:
            wait_s = min(max(0.0, deadline_s - trio.current_time()), POLL_S_MAX)
            method, payload = request(wait_s)
            try:
                if target is None:
                    target, located = await self._choose_controller(key, method), True
                async with self._slot_at(target):
                    response = await self._request(target, method, payload, wait_s + CALL_TIMEOUT_S)
            except (PeerError, Busy):
                if deadline_s - trio.current_time() <= RETRY_S:
                    raise
                target, hops = None, 0
                await trio.sleep(RETRY_S)
                continue
            if response.redirect and hops < HOPS_MAX:
                target, hops = response.redirect, hops + 1
                continue
            if response.refusal == calls.UNKNOWN and not located:
                self._cache.forget(key)
                target = None
                continue
            view = self._unwrap(response)
            if view.settled or trio.current_time() >= deadline_s:
                return view
            target = view.keeper

    async def _choose_controller(self, key: str, method: str) -> str:
        return controller_of(key, self._controllers()) if method == calls.WANT else await self._locate(key)

    async def _call_controller(self, key: str, method: str) -> SiteView:
        """Call the keeper of a site. If it is not known or no longer keeps the site, all nodes are asked first."""
        target, request = self._cache.controller_of(key), encode(SiteKeyRequest(key))
        if target is not None:
            try:
                return self._unwrap(await self._request(target, method, request, CALL_TIMEOUT_S))
            except (UnknownSite, PeerError):
                self._cache.forget(key)
        return self._unwrap(await self._request(await self._locate(key), method, request, CALL_TIMEOUT_S))

    async def _locate(self, key: str) -> str:
        """Return the keeper of a site. Raises UnknownSite, or PeerUnreachable if a possible keeper was silent."""
        likely = controller_of(key, self._controllers())
        missing: list[str] = []
        for nodes in ([likely], [node for node in self._controllers() if node != likely]):
            responses, unresponsive = await self._call_all(calls.SHOW, encode(SiteKeyRequest(key)), nodes)
            missing += unresponsive
            for node, response in sorted(responses.items()):
                if calls.read_response(response).view is not None:
                    return node
        if missing:
            raise PeerUnreachable(missing[0], f"it did not respond, and might control site {key}")
        raise UnknownSite(f"Site {key} not found.")

    async def _require_free(self, site: Site) -> None:
        """Raise NotNow if another owner's site answers for a name that a user declares, PeerUnreachable if unknown."""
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
                responses, unresponsive = await self._call_all(calls.FIND, encode(name))
            if sites := sites_of_host_owner(
                name, [view for each in responses.values() for view in calls.read_views(each)]
            ):
                return sites[0].owner
            if unresponsive:
                raise PeerUnreachable(unresponsive[0], f"it did not respond, and might control a site for {host}")
        return ""

    async def _find(self, host: str) -> tuple[SiteView, ...]:
        responses, unresponsive = await self._call_all(calls.FIND, encode(host))
        views = [view for response in responses.values() for view in calls.read_views(response)]
        return self._cache.store_host(host, views, complete=not unresponsive)

    async def _call_all(
        self, method: str, payload: bytes, nodes: list[str] | None = None
    ) -> tuple[dict[str, bytes], list[str]]:
        """Ask several keepers (by default all) at once; return the answers by node, and the nodes that gave none."""
        nodes = self._controllers() if nodes is None else nodes

        async def call_one(node: str) -> bytes | None:
            try:
                return await self._call(node, method, payload, FIND_TIMEOUT_S)
            except NodeError as error:
                log.debug("a site controller did not respond", keeper=node, why=str(error))
                return None

        responses = {node: each for node, each in (await call_all(nodes, call_one)).items() if each is not None}
        return responses, sorted(set(nodes) - set(responses))

    async def _request(self, controller: str, method: str, payload: bytes, timeout_s: float) -> SiteResponse:
        return calls.read_response(await self._call(controller, method, payload, timeout_s))

    async def _call(self, node: str, method: str, payload: bytes, timeout_s: float) -> bytes:
        """Call a node. Raises PeerUnreachable, also as soon as gossip reports that the node is away."""
        scope = trio.CancelScope()
        scopes = self._open_calls[node]
        scopes.add(scope)
        try:
            with scope:
                return await self._peers.call(node, method, payload, timeout_s)
        finally:
            scopes.discard(scope)
        raise PeerUnreachable(node, "it became unreachable during the call")

    def _unwrap(self, response: SiteResponse) -> SiteView:
        if response.view is None:
            raise calls.error_from_response(response)
        return self._cache.store(response.view)

    def _slot_at(self, controller: str) -> trio.CapacityLimiter:
        """Bound the long polls at one keeper, so that other calls to it still get through."""
        return self._waiting.setdefault(controller, trio.CapacityLimiter(POLLS_PER_CONTROLLER_MAX))

    # --- what keepers send

    async def _on_changed(self, controller: str, payload: bytes) -> bytes:
        for update in calls.read_changes(payload):
            self._apply(controller, update)
        return b""

    def _apply(self, controller: str, update: SiteUpdate) -> None:
        """Store a site's new state. If it goes to sleep while it is used here, it is woken again."""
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
        """Publish the site's port where its own address would mean nothing to other nodes."""
        networking = site.spec.networking
        if not self._published or any(each.port == site.port for each in networking.publish):
            return site
        networking = msgspec.structs.replace(networking, publish=(*networking.publish, Publish(site.port)))
        return msgspec.structs.replace(site, spec=msgspec.structs.replace(site.spec, networking=networking))
