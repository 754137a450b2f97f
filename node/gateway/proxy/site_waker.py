"""Find the site of a request by its headers or host name, and wake the site.

The request waits while the container starts. This module decides how long it may wait, and which error it gets if the
site does not come up in time. Sites are accessed only through `SiteDirectory`.
"""

import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

import trio

from node.base.errors import NodeError, PeerUnreachable, UnknownSite
from node.base.http.messages import Request
from node.base.http.refusals import Refused, malformed
from node.config.gateway import GatewaySection
from node.gateway.proxy.catalogue import Catalogue
from node.gateway.proxy.errors import from_error
from node.gateway.proxy.headers import Sender
from node.gateway.proxy.limits import ConcurrencyLimits
from node.gateway.proxy.load_balancer import WeightedRoundRobin, instance_of
from node.gateway.proxy.responses import from_browser
from node.gateway.proxy.site_builder import build_site
from node.gateway.proxy.site_request import HEADERS, from_headers, host_of, is_host, names_site
from node.gateway.sites.directory import SiteDirectory
from scheduler.model.errors import SchedulerError
from scheduler.model.site import WILDCARD, Site, SitePhase, SiteView
from scheduler.sites.hosts import REVERSE_PROXY, with_declared_hosts

SITE_CACHE_MAX = 1_000
STARTING_RETRY_S = 2.0
UNSCHEDULABLE_RETRY_S = 30.0
POLL_INTERVAL_S = 0.25


RequestSite = Callable[[float], Awaitable[SiteView]]
"""A function that requests a site and waits up to the given number of seconds for it to be awake."""

Hold = Callable[[Callable[[], Awaitable[SiteView]]], Awaitable[SiteView]]
"""A function that awaits a slow operation, and abandons it if the client disconnects."""


class AwakeSite(NamedTuple):
    """A site that is ready to serve a request."""

    view: SiteView
    cold_ms: float | None
    """How long the request waited for the site to wake, or None if it was already awake."""
    request_site: RequestSite
    """Requests the site again."""


class SiteWaker:
    """Finds and wakes the sites of requests. `waiting_limits` limits the number of waiting requests."""

    def __init__(self, config: GatewaySection, sites: SiteDirectory, catalogue: Catalogue) -> None:
        self._hold_s = config.hold_s
        self._browser_hold_s = min(config.hold_s, config.browser_hold_s)
        self._sites = sites
        self.catalogue = catalogue
        self._load_balancer = WeightedRoundRobin()
        self._site_cache: OrderedDict[tuple[str, ...], Site] = OrderedDict()
        self.waiting_limits = ConcurrencyLimits(
            subject="waiting requests",
            setting="gateway.waiting_max",
            total_max=config.waiting_max,
            each_setting="gateway.site_waiting_max",
            each_max=config.site_waiting_max,
        )

    async def wake_site(self, request: Request, sender: Sender, hold: Hold) -> AwakeSite:
        """Return the request's site once it is awake.

        Raises Refused if there is no such site or it does not wake in time.
        """
        try:
            return await self._wake_site(request, sender, hold)
        except (NodeError, SchedulerError) as error:
            raise from_error(error) from None

    async def refresh(self, view: SiteView, request_site: RequestSite, wait_s: float) -> SiteView:
        """Query the controller again about a site that is not responding. Raises Refused on failure."""
        return await self._with_failover(self._sites.wake(view.key, wait_s), view, request_site, wait_s)

    async def report_unready(self, view: SiteView, request_site: RequestSite, reason: str) -> SiteView:
        """Report to the controller that an awake site accepts no connections, and return the site's new state.

        Raises Refused on failure.
        """
        return await self._with_failover(
            self._sites.report_unready(view.key, view.keeper, reason), view, request_site, wait_s=0.0
        )

    async def _with_failover(
        self, response: Awaitable[SiteView], view: SiteView, request_site: RequestSite, wait_s: float
    ) -> SiteView:
        """Await `response`, and repeat the original site request if the site's controller has failed.

        A site that existed a moment ago and is now unknown was lost with its controller. If the request names only a
        host, the site cannot be recreated from it. The client then gets a 503, because the site can come back.
        """
        try:
            try:
                return await response
            except UnknownSite, PeerUnreachable:
                return await request_site(wait_s)
        except UnknownSite:
            reason = (
                f"Site {view.key} is unavailable because its controller node {view.keeper} is unreachable. "
                "Try again shortly."
            )
            raise Refused(503, "node-unreachable", reason, retry_s=STARTING_RETRY_S) from None
        except (NodeError, SchedulerError) as error:
            raise from_error(error) from None

    async def _wake_site(self, request: Request, sender: Sender, hold: Hold) -> AwakeSite:
        started_s = trio.current_time()
        until_s = started_s + (self._browser_hold_s if from_browser(request) else self._hold_s)
        key, request_site = await self._resolve(request, sender)
        phase = self._sites.cached_phase(key)
        # Otherwise the site is asleep or new, and a single waiting request is enough.
        if phase is SitePhase.AWAKE or key in self.waiting_limits:
            view = await _request_with_retry(request_site, wait_s=0.0, until_s=until_s)
            if view.phase is SitePhase.AWAKE:
                slept = phase not in (None, SitePhase.AWAKE)
                cold_ms = (trio.current_time() - started_s) * 1000 if slept else None
                return AwakeSite(view, cold_ms, request_site)
        view = await hold(partial(self._wait_until_awake, key, request_site, until_s))
        if view.phase is not SitePhase.AWAKE:
            raise not_awake_error(view)
        waited_s = trio.current_time() - started_s
        cold_ms = waited_s * 1000 if view.awake_for_s < waited_s else None
        return AwakeSite(view, cold_ms, request_site)

    async def _wait_until_awake(self, key: str, request_site: RequestSite, until_s: float) -> SiteView:
        owner_prefix, _, _ = key.rpartition(":")  # A key is b:u:USER:INSTANCE.
        with self.waiting_limits.slot(key, owner_prefix):
            while True:
                requested_s = trio.current_time()
                view = await _request_with_retry(request_site, max(0.0, until_s - requested_s), until_s)
                now_s = trio.current_time()
                if view.settled or now_s >= until_s:
                    return view
                if now_s - requested_s < POLL_INTERVAL_S:
                    await trio.sleep(min(POLL_INTERVAL_S, until_s - now_s))

    async def _resolve(self, request: Request, sender: Sender) -> tuple[str, RequestSite]:
        """Return the key of the request's site, and a function that requests the site with a given timeout."""
        host = host_of(request.host)
        if sender.trusted_proxy:
            fields = _site_fields(request)
            if names_site(fields):
                site = self._site_from_headers(fields, host)
                return site.key, lambda wait_s: self._sites.ensure_awake(site, wait_s)
            return await self._by_host(host, fields.get("x-instance", ""))
        return await self._by_host(host, instance="")

    async def sites_for_host(self, host: str) -> tuple[SiteView, ...]:
        """Return the sites that serve a host name.

        Raises PeerUnreachable if none was found and an unreachable node might control one.
        """
        views: tuple[SiteView, ...] = ()
        peer_error: PeerUnreachable | None = None
        _, _, parent_domain = host.partition(".")
        for name, domain in ((host, host), (WILDCARD + parent_domain, parent_domain)):
            if not views and is_host(domain):
                try:
                    views = await self._sites.find(name)
                except PeerUnreachable as error:
                    peer_error = error
        if not views and peer_error is not None:
            raise peer_error
        return views

    async def _by_host(self, host: str, instance: str) -> tuple[str, RequestSite]:
        views = await self.sites_for_host(host)
        if instance:
            views = tuple(view for view in views if instance_of(view.key) == instance)
        if not views:
            raise _unknown_host_error(host, instance)
        chosen = self._load_balancer.choose(host, views)

        async def request_site(wait_s: float) -> SiteView:
            if not wait_s and chosen.phase is SitePhase.AWAKE:
                return chosen
            return await self._sites.wake(chosen.key, wait_s)

        return chosen.key, request_site

    def _site_from_headers(self, fields: dict[str, str], host: str) -> Site:
        """Return the site that the headers describe.

        Results are cached, because reverse proxies repeat the same headers.
        """
        cache_key = (str(self.catalogue.revision), host, *(part for pair in sorted(fields.items()) for part in pair))
        site = self._site_cache.get(cache_key)
        if site is None:
            built = build_site(from_headers(fields), self.catalogue, host=host, field="X-Application")
            site = self._site_cache[cache_key] = with_declared_hosts(built, REVERSE_PROXY)
            if len(self._site_cache) > SITE_CACHE_MAX:
                self._site_cache.popitem(last=False)
        return site


async def _request_with_retry(request_site: RequestSite, wait_s: float, until_s: float) -> SiteView:
    """Request the site, and retry until `until_s` while its controller is unreachable.

    Another node takes over once the controller is declared failed.
    """
    while True:
        try:
            return await request_site(wait_s)
        except PeerUnreachable:
            if trio.current_time() + POLL_INTERVAL_S >= until_s:
                raise
        await trio.sleep(POLL_INTERVAL_S)


def _site_fields(request: Request) -> dict[str, str]:
    """Return the headers that identify a site. Raises Refused for a repeated header, which would be ambiguous."""
    fields: dict[str, str] = {}
    for key, name, value in request.fields:
        if key in HEADERS:
            if key in fields:
                raise malformed(f"the header {name} occurs twice")
            fields[key] = value
    return fields


def not_awake_error(view: SiteView) -> Refused:
    retry_s = view.retry_s or STARTING_RETRY_S
    reason = f": {view.reason}" if view.reason else ""
    if view.phase is SitePhase.BROKEN:
        detail = f"Site {view.key} failed to start{reason}. The next attempt is in {math.ceil(retry_s)} s."
        return Refused(503, "broken", detail, retry_s=retry_s)
    if view.failing:
        return Refused(
            503,
            "failing",
            f"Site {view.key} has not started successfully yet{reason}. Fofoca keeps retrying.",
            retry_s=retry_s,
        )
    if view.hopeless:
        return Refused(
            503, "no-room", f"Site {view.key} does not fit on any node{reason}.", retry_s=UNSCHEDULABLE_RETRY_S
        )
    return Refused(503, "starting", f"Site {view.key} is {view.phase.value}{reason}.", retry_s=retry_s)


def _unknown_host_error(host: str, instance: str) -> Refused:
    which = f" with instance {instance}" if instance else ""
    return Refused(
        404,
        "unknown-host",
        f"No site{which} serves the host {host}. Check the spelling of the host name. To create a site, send the "
        "headers X-Backend, X-User and X-Application from a trusted reverse proxy, or call POST /v1/sites as an "
        "operator.",
    )
