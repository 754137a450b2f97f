"""Caches the cluster's sites on this node, so that most requests at the door need no other node.

A site's keeper sends every change; entries also expire, in case a message was lost. For a host name the cache has the
sites that answer for it, and all keepers are asked again when that expires. May not know which nodes ask each other.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

import msgspec
import trio

from node.base.keyed_locks import KeyedLocks
from scheduler.model.site import Site, SitePhase, SiteView

SITE_TTL_S = 60.0
"""Shorter than the time for which keepers remember a door (local_sites.DOOR_LIFE_S)."""
HOST_TTL_S, NEGATIVE_TTL_S, PARTIAL_TTL_S = 30.0, 2.0, 0.5
VIEWS_MAX, HOSTS_MAX = 50_000, 50_000
REQUESTS_MAX = 8
"""How many requests are remembered for a site. Front ends send the same ones, except for the host name."""


class _CachedSite(msgspec.Struct):
    """A site as its keeper sent it, when that expires, and the requests for it that changed nothing."""

    view: SiteView
    until_s: float
    requests: tuple[Site, ...] = ()


class _CachedHost(msgspec.Struct):
    keys: set[str]
    until_s: float


def host_lock(host: str) -> str:
    """Return the name of the lock to hold while keepers are asked about a host name."""
    return f"host {host}"


class SiteCache:
    """`keepers`: the nodes that may keep sites just now."""

    def __init__(self, controllers: Callable[[], list[str]]) -> None:
        self._controllers = controllers
        self._sites: OrderedDict[str, _CachedSite] = OrderedDict()
        self._hosts: OrderedDict[str, _CachedHost] = OrderedDict()

    # --- sites

    def cached_phase(self, key: str) -> SitePhase | None:
        cached = self._sites.get(key)
        return cached.view.phase if cached is not None else None

    def awake(self, key: str) -> SiteView | None:
        cached = self._fresh(key)
        return cached.view if cached is not None and cached.view.phase is SitePhase.AWAKE else None

    def as_requested(self, site: Site) -> SiteView | None:
        """Return a site if it is awake and already is as a request wants it."""
        cached = self._fresh(site.key)
        awake = cached is not None and cached.view.phase is SitePhase.AWAKE and site in cached.requests
        return cached.view if cached is not None and awake else None

    def controller_of(self, key: str) -> str | None:
        cached = self._sites.get(key)
        return cached.view.keeper if cached is not None and cached.view.keeper in self._controllers() else None

    def store(self, view: SiteView, site: Site | None = None) -> SiteView:
        """Store a site, and return the newest state known: an answer may be older than the keeper's last message."""
        cached, requests = self._sites.get(view.key), (site,) if site is not None else ()
        if cached is not None:
            if cached.view.keeper == view.keeper and cached.view.revision > view.revision and self._fresh(view.key):
                requests = requests if view.fingerprint == cached.view.fingerprint else ()
                view = cached.view
            if view.fingerprint == cached.view.fingerprint:  # else a request has changed it
                requests = (*(each for each in cached.requests if each not in requests), *requests)[-REQUESTS_MAX:]
            self._remove_from_hosts(cached.view)
        self._sites[view.key] = _CachedSite(view, trio.current_time() + SITE_TTL_S, requests)
        self._sites.move_to_end(view.key)
        for host in view.hosts:
            if host in self._hosts:
                self._hosts[host].keys.add(view.key)
        if len(self._sites) > VIEWS_MAX:
            self._remove_from_hosts(self._sites.popitem(last=False)[1].view)
        return view

    def forget(self, key: str, controller: str | None = None) -> None:
        """Forget a site; if a keeper is given, only if it is that one's."""
        cached = self._sites.get(key)
        if cached is not None and controller in (None, cached.view.keeper):
            del self._sites[key]
            self._remove_from_hosts(cached.view)

    def forget_host(self, node: str) -> None:
        for key in [key for key, cached in self._sites.items() if cached.view.node == node]:
            self.forget(key)

    def forget_controller(self, node: str) -> None:
        """Forget a lost keeper's sites, except awake ones, which still answer. Host names are asked about again."""
        for key, cached in list(self._sites.items()):
            if cached.view.keeper == node and cached.view.phase is not SitePhase.AWAKE:
                self.forget(key)
        for each in self._hosts.values():
            each.until_s = 0.0

    def _fresh(self, key: str) -> _CachedSite | None:
        cached = self._sites.get(key)
        return cached if cached is not None and cached.until_s > trio.current_time() else None

    # --- host names

    def sites_of(self, host: str) -> tuple[SiteView, ...] | None:
        """Return the sites that answer for a host name, None if the keepers have to be asked."""
        entry = self._hosts.get(host)
        if entry is None or entry.until_s <= trio.current_time():
            return None
        return tuple(cached.view for key in sorted(entry.keys) if (cached := self._sites.get(key)) is not None)

    def store_host(self, host: str, views: list[SiteView], *, complete: bool) -> tuple[SiteView, ...]:
        """Remember and return what keepers answered about a host name; `complete`: all of them did."""
        for view in views:
            self.store(view)
        views = views + self._orphans(host)
        ttl_s = PARTIAL_TTL_S if not complete else HOST_TTL_S if views else NEGATIVE_TTL_S
        self._hosts[host] = _CachedHost({view.key for view in views}, trio.current_time() + ttl_s)
        self._hosts.move_to_end(host)
        if len(self._hosts) > HOSTS_MAX:
            self._hosts.popitem(last=False)
        return self.sites_of(host) or ()

    def is_awaited(self, view: SiteView, locks: KeyedLocks) -> bool:
        """Whether this door is asking for an unknown site, or will answer for it from the cache."""
        hosts = any(host in self._hosts or host_lock(host) in locks for host in view.hosts)
        return hosts or view.key in locks

    def _orphans(self, host: str) -> list[SiteView]:
        """Return the awake sites of a host name whose keeper is away: their containers run on and still answer."""
        entry, controllers = self._hosts.get(host), set(self._controllers())
        views = [self._sites[key].view for key in entry.keys if key in self._sites] if entry is not None else []
        return [view for view in views if view.keeper not in controllers and view.phase is SitePhase.AWAKE]

    def _remove_from_hosts(self, view: SiteView) -> None:
        for host in view.hosts:
            if host in self._hosts:
                self._hosts[host].keys.discard(view.key)
