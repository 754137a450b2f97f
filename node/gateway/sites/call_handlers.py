"""Handle other nodes' calls about the sites that this node controls.

Gateways request and change sites, and controllers freeze containers. `ownership.py` has the calls that decide a site's
controller. Every handler must be idempotent, because a call can be delivered twice.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec
import trio

from node.base import logs
from node.base.errors import NodeError, PeerUnreachable, UnknownImage
from node.containers.runtime.protocol import Usage
from node.driver.driver import SchedulerDriver
from node.gateway.sites import calls
from node.gateway.sites.calls import (
    EnsureRequest,
    FreezeRequest,
    FreezeResult,
    SiteKeyRequest,
    SiteResponse,
    UseReport,
)
from node.gateway.sites.local_sites import LocalSites
from node.gateway.sites.ownership import SiteOwnership
from node.images.errors import ImageError
from node.peers.rpc import Peers
from scheduler.model.errors import OperationNotAllowed, Overloaded, SchedulerError, UnknownSite
from scheduler.model.events import (
    EnsureSite,
    Event,
    RemoveSite,
    RestartSite,
    SiteUnready,
    SiteUsed,
    SleepSite,
    WakeSiteTask,
)
from scheduler.model.job import JobSpec, OnLost
from scheduler.model.site import Site, SitePhase, SiteUse, SiteView, without_overlap
from scheduler.model.task import AllocationId
from scheduler.sites.site_state import UP_PHASES

log = logs.get("sites")


class SiteCallHandlers:
    """The site RPC handlers of one node.

    `complete` resolves the image and secrets of a spec for the scheduler. `check_limits` raises Overloaded if one more
    job would exceed a limit that is counted over all home nodes.
    """

    def __init__(
        self,
        driver: SchedulerDriver,
        peers: Peers,
        local_sites: LocalSites,
        ownership: SiteOwnership,
        complete: Callable[[str, JobSpec], Awaitable[JobSpec]],
        set_frozen: Callable[[str, bool], Awaitable[None]],
        usage_of: Callable[[str], Usage | None],
        check_limits: Callable[[str, JobSpec], Awaitable[None]],
    ) -> None:
        self._check_limits = check_limits
        self._usage_of = usage_of
        self._driver = driver
        self._scheduler = driver.machine
        self._ownership = ownership
        self._local_sites = local_sites
        self._complete = complete
        self._set_frozen = set_frozen
        peers.register(calls.WANT, self._on_want)
        peers.register(calls.WAKE, self._on_wake)
        peers.register(calls.SHOW, self._on_show)
        peers.register(calls.SLEEP, self._on_sleep)
        peers.register(calls.RESTART, self._on_restart)
        peers.register(calls.DROP, self._on_drop)
        peers.register(calls.FIND, self._on_find)
        peers.register(calls.LIST, self._on_list)
        peers.register(calls.USED, self._on_used)
        peers.register(calls.UNREADY, self._on_unready)
        peers.register(calls.FREEZE, self._on_freeze)

    # --- Calls from gateways

    async def _on_want(self, gateway: str, request: EnsureRequest) -> SiteResponse:
        self._local_sites.subscribe(gateway, [request.site.key])
        try:
            with self._ownership.reserve_home(request.site):
                other_controller = await self._ensure(request)
            if other_controller:
                response = SiteResponse(redirect=other_controller)
            else:
                response = await self._settled_response(request.site.key, gateway, request.wait_s)
        except PeerUnreachable:
            raise  # The gateway repeats the request, as if the controller itself were unreachable.
        except (SchedulerError, NodeError) as error:
            response = calls.error_response(error)
        return response

    async def _ensure(self, request: EnsureRequest) -> str:
        """Take control of a site, and return an empty string.

        If another node already controls it, return that node's name.
        """
        site = request.site
        while True:
            async with self._ownership.arriving.acquire(site.key):
                if not self._scheduler.controls_site(site.key):
                    return await self._create(request)
            event = await self._event_for(request)
            await self._check_start(event)
            with suppress(UnknownSite):  # The site was handed over or removed meanwhile.
                await self._change(site.key, event)
                return ""

    async def set_on_lost(self, key: str, on_lost: OnLost) -> None:
        """Change whether a stored site's containers may overlap. Raises NodeError or SchedulerError."""
        site = self._scheduler.site_spec(key)
        spec = msgspec.structs.replace(site.spec, on_lost=on_lost)
        event = await self._resolve(msgspec.structs.replace(site, spec=spec))
        if await self._after_handover(key) == site:  # Otherwise a request has changed it meanwhile.
            await self._driver.request(msgspec.structs.replace(event, wake=False))

    async def _event_for(self, request: EnsureRequest) -> EnsureSite:
        event = await self._resolve(request.site)
        return msgspec.structs.replace(event, wake=request.wake, requested_unix_s=request.requested_unix_s)

    async def _create(self, request: EnsureRequest) -> str:
        event = await self._event_for(request)
        async with self._ownership.claim(request.site) as controller:
            if not controller:
                await self._check_start(event)
                await self._driver.request(event)
            return controller

    async def _change(self, key: str, event: Event) -> None:
        """Pass a request about an existing site to the scheduler. Raises UnknownSite if the site has left this node."""
        await self._after_handover(key)
        await self._driver.request(event)

    async def _after_handover(self, key: str) -> Site:
        """Wait until a site is not being handed over, and return it. Raises UnknownSite if it has left this node."""
        await self._local_sites.wait_for_handover(key)
        return self._scheduler.site_spec(key)

    async def _check_start(self, event: EnsureSite) -> None:
        """Check the limits that count over all home nodes, because the scheduler counts only this node's jobs."""
        site = event.site
        if (event.wake or site.always_on) and not self._has_container(site.key):
            try:
                await self._check_limits(site.owner, site.spec)
            except Overloaded:
                if not self._has_container(site.key):  # a concurrent request may have started it
                    raise

    def _has_container(self, key: str) -> bool:
        return self._scheduler.controls_site(key) and bool(self._scheduler.site(key, 0.0).job)

    async def _resolve(self, site: Site) -> EnsureSite:
        """Return the event that creates or updates the site, with its image resolved.

        The image is resolved only when a container must start, not on every request. If a new image is not available
        anywhere, the site keeps its previous definition.
        """
        existing = None
        if self._scheduler.controls_site(site.key):
            existing = self._scheduler.site_spec(site.key)
            site = self._with_stored_overlap(site, existing)
            try:
                await self._ownership.check_update(site, existing)
            except (PeerUnreachable, OperationNotAllowed) as error:
                return EnsureSite(site.with_container_of(existing), stale_reason=str(error))
            spec = msgspec.structs.replace(site.spec, image_digest=existing.spec.image_digest)
            is_up = self._scheduler.site(site.key, 0.0).phase in UP_PHASES
            if is_up and existing.spec in (spec, without_overlap(spec)):
                return EnsureSite(msgspec.structs.replace(site, spec=spec))
        try:
            return EnsureSite(msgspec.structs.replace(site, spec=await self._complete(site.owner, site.spec)))
        except (UnknownImage, ImageError) as error:
            if existing is None or not existing.spec.image_digest:
                raise
            return EnsureSite(site.with_container_of(existing), stale_reason=calls.error_response(error).reason)

    def _with_stored_overlap(self, site: Site, existing: Site) -> Site:
        """Retain `single_writer = false` during an upgrade, because a gateway of release 0.10 sends the default."""
        is_lost = site.spec.on_lost is OnLost.AUTO and existing.spec.on_lost is OnLost.REQUEUE
        if not is_lost or site.application != existing.application or self._scheduler.version.allows(11):
            return site
        return msgspec.structs.replace(site, spec=msgspec.structs.replace(site.spec, on_lost=OnLost.REQUEUE))

    async def _settled_response(self, key: str, gateway: str, wait_s: float) -> SiteResponse:
        try:
            return SiteResponse(await self._local_sites.wait_until_settled(key, gateway, wait_s))
        except UnknownSite as error:  # The site was removed during the wait.
            return calls.error_response(error)

    async def _on_wake(self, gateway: str, request: SiteKeyRequest) -> SiteResponse:
        self._local_sites.subscribe(gateway, [request.key])
        try:
            if self._scheduler.site(request.key, 0.0).phase is not SitePhase.AWAKE:
                site = self._scheduler.site_spec(request.key)
                await self._change(request.key, await self._resolve(site))
        except (SchedulerError, NodeError) as error:
            return calls.error_response(error)
        return await self._settled_response(request.key, gateway, request.wait_s)

    async def _on_show(self, gateway: str, request: SiteKeyRequest) -> SiteResponse:
        return await self._settled_response(request.key, gateway, wait_s=0.0)

    async def _on_sleep(self, gateway: str, request: SiteKeyRequest) -> SiteResponse:
        try:
            await self._change(request.key, SleepSite(request.key))
        except SchedulerError as error:
            return calls.error_response(error)
        return await self._settled_response(request.key, gateway, wait_s=0.0)

    async def _on_restart(self, gateway: str, request: SiteKeyRequest) -> SiteResponse:
        """Restart a site with its image resolved again, because the name may now refer to a different image."""
        try:
            site = self._scheduler.site_spec(request.key)
            spec = await self._complete(site.owner, msgspec.structs.replace(site.spec, image_digest=""))
            await self._change(request.key, RestartSite(request.key, spec))
        except (SchedulerError, NodeError) as error:
            return calls.error_response(error)
        return await self._settled_response(request.key, gateway, wait_s=0.0)

    async def _on_drop(self, gateway: str, request: SiteKeyRequest) -> SiteResponse:
        try:
            await self._local_sites.wait_for_handover(request.key)
            view = self._scheduler.site(request.key, trio.current_time())
            await self._ownership.require_only_copy(request.key)
            await self._change(request.key, RemoveSite(request.key))
        except SchedulerError as error:
            return calls.error_response(error)
        return SiteResponse(view)

    async def _on_find(self, gateway: str, host: str) -> list[SiteView]:
        views = self._scheduler.sites_for_host(host, trio.current_time())
        self._local_sites.subscribe(gateway, [view.key for view in views])
        return views

    async def _on_list(self, node: str, owner: str) -> list[SiteView]:
        return [view for view in self._scheduler.sites(trio.current_time()) if owner in ("", view.owner)]

    async def _on_used(self, gateway: str, uses: list[UseReport]) -> None:
        self._local_sites.subscribe(gateway, [use.key for use in uses if self._scheduler.controls_site(use.key)])
        for use in uses:
            source = "" if use.busy_s else gateway
            self._driver.post(
                SiteUsed(
                    key=use.key,
                    gateway=source,
                    open=use.open,
                    age_s=use.age_s,
                    busy_s=use.busy_s,
                    jobs=use.jobs,
                    unseen=use.unseen,
                )
            )

    async def _on_unready(self, gateway: str, request: SiteKeyRequest) -> SiteResponse:
        self._local_sites.subscribe(gateway, [request.key])
        log.info("a gateway cannot connect to a site", site=request.key, door=gateway, why=request.reason)
        self._driver.post(SiteUnready(request.key, request.reason))
        return await self._settled_response(request.key, gateway, wait_s=0.0)

    # --- Calls from other controllers

    async def _on_freeze(self, controller: str, request: FreezeRequest) -> FreezeResult:
        if not request.frozen:
            has_capacity = await self._driver.request(WakeSiteTask(AllocationId.parse(request.container)))
            if not has_capacity:
                return FreezeResult(lacks_capacity=True)
        await self._set_frozen(request.container, request.frozen)
        usage = self._usage_of(request.container) if request.frozen else None
        if usage is None:
            return FreezeResult()
        return FreezeResult(SiteUse(usage.memory_bytes + usage.swapped_bytes, usage.cpu_ns))
