"""This node's cache of the cluster's sites, which lets the gateway serve most requests without calling another node.

A site's controller pushes every change. Entries also expire, in case an update was lost. For each host name the cache
stores the sites that serve it, and all controllers are queried again when that entry expires. The cache itself makes no
calls.
"""

from collections import OrderedDict
from collections.abc import Callable

import msgspec
import trio

from node.base.keyed_locks import KeyedLocks
from scheduler.model.site import Site, SitePhase, SiteView

SITE_TTL_S = 60.0
"""This must be shorter than the time for which controllers send updates to a gateway (`GATEWAY_SUBSCRIPTION_S`)."""
HOST_TTL_S = 30.0
NEGATIVE_TTL_S = 2.0
PARTIAL_TTL_S = 0.5
VIEWS_MAX = 50_000
HOSTS_MAX = 50_000
REQUESTS_MAX = 8
"""The number of requests cached per site. Reverse proxies repeat the same request, apart from the host name."""


class _CachedSite(msgspec.Struct):
    """A site's last known state, its expiry time, and the requests that are known not to change it."""

    view: SiteView
    until_s: float
    requests: tuple[Site, ...] = ()


class _CachedHost(msgspec.Struct):
    keys: set[str]
    until_s: float
    silent: list[str]


def host_lock(host: str) -> str:
    """Return the name of the lock that is held while controllers are queried about a host name."""
    return f"host {host}"


class SiteCache:
    """The site cache. `controllers` returns the nodes that can currently control sites."""

    def __init__(self, controllers: Callable[[], list[str]]) -> None:
        self._controllers = controllers
        self._sites: OrderedDict[str, _CachedSite] = OrderedDict()
        self._hosts: OrderedDict[str, _CachedHost] = OrderedDict()

    # --- Sites

    def cached_phase(self, key: str) -> SitePhase | None:
        cached = self._sites.get(key)
        return cached.view.phase if cached is not None else None

    def awake(self, key: str) -> SiteView | None:
        cached = self._fresh(key)
        if cached is not None and cached.view.phase is SitePhase.AWAKE:
            return cached.view
        return None

    def as_requested(self, site: Site) -> SiteView | None:
        """Return the cached site if it is awake and already matches the request, otherwise None."""
        cached = self._fresh(site.key)
        if cached is not None and cached.view.phase is SitePhase.AWAKE and site in cached.requests:
            return cached.view
        return None

    def controller_of(self, key: str) -> str | None:
        cached = self._sites.get(key)
        if cached is not None and cached.view.keeper in self._controllers():
            return cached.view.keeper
        return None

    def store(self, view: SiteView, site: Site | None = None) -> SiteView:
        """Store a site's state, and return the newest known state.

        A response can be older than the last pushed update.
        """
        cached = self._sites.get(view.key)
        requests: tuple[Site, ...] = (site,) if site is not None else ()
        if cached is not None:
            if cached.view.keeper == view.keeper and cached.view.revision > view.revision and self._fresh(view.key):
                if view.fingerprint != cached.view.fingerprint:
                    requests = ()
                view = cached.view
            if view.fingerprint == cached.view.fingerprint:  # Otherwise a request has changed the site.
                earlier_requests = [request for request in cached.requests if request not in requests]
                requests = (*earlier_requests, *requests)[-REQUESTS_MAX:]
            self._remove_from_hosts(cached.view)
        self._sites[view.key] = _CachedSite(view, trio.current_time() + SITE_TTL_S, requests)
        self._sites.move_to_end(view.key)
        for host in view.hosts:
            if host in self._hosts:
                self._hosts[host].keys.add(view.key)
        if len(self._sites) > VIEWS_MAX:
            _, evicted = self._sites.popitem(last=False)
            self._remove_from_hosts(evicted.view)
        return view

    def forget(self, key: str, controller: str | None = None) -> None:
        """Remove a site from the cache. If `controller` is given, remove it only if that node controls it."""
        cached = self._sites.get(key)
        if cached is not None and controller in (None, cached.view.keeper):
            del self._sites[key]
            self._remove_from_hosts(cached.view)
            for host in self._hosts.keys() & cached.view.hosts:
                self._hosts[host].until_s = 0.0  # Another node may control the site now.

    def forget_host(self, node: str) -> None:
        for key in [key for key, cached in self._sites.items() if cached.view.node == node]:
            self.forget(key)

    def forget_controller(self, node: str) -> None:
        """Remove an unreachable controller's sites, and expire all host name entries.

        Awake sites are kept, because their containers still serve requests.
        """
        for key, cached in list(self._sites.items()):
            if cached.view.keeper == node and cached.view.phase is not SitePhase.AWAKE:
                self.forget(key)
        for host in self._hosts.values():
            host.until_s = 0.0

    def _fresh(self, key: str) -> _CachedSite | None:
        cached = self._sites.get(key)
        if cached is not None and cached.until_s > trio.current_time():
            return cached
        return None

    # --- Host names

    def sites_of(self, host: str) -> tuple[SiteView, ...] | None:
        """Return the sites that serve a host name, or None if the controllers must be queried."""
        entry = self._hosts.get(host)
        if entry is None or entry.until_s <= trio.current_time():
            return None
        return tuple(cached.view for cached in map(self._sites.get, sorted(entry.keys)) if cached is not None)

    def silent_controllers(self, host: str) -> list[str]:
        """Return the controllers that did not respond to the latest query for a host name."""
        return self._hosts[host].silent if host in self._hosts else []

    def store_host(self, host: str, views: list[SiteView], silent: list[str]) -> tuple[SiteView, ...]:
        """Cache and return the sites that serve a host name. The `silent` controllers did not respond."""
        for view in views:
            self.store(view)
        views = views + self._orphans(host)
        if silent:
            ttl_s = PARTIAL_TTL_S
        else:
            ttl_s = HOST_TTL_S if views else NEGATIVE_TTL_S
        self._hosts[host] = _CachedHost({view.key for view in views}, trio.current_time() + ttl_s, silent)
        self._hosts.move_to_end(host)
        if len(self._hosts) > HOSTS_MAX:
            self._hosts.popitem(last=False)
        return self.sites_of(host) or ()

    def is_awaited(self, view: SiteView, locks: KeyedLocks) -> bool:
        """Return whether an uncached site matters here, because a lookup of it is in progress or its host name is
        cached.
        """
        has_relevant_host = any(host in self._hosts or host_lock(host) in locks for host in view.hosts)
        return has_relevant_host or view.key in locks

    def _orphans(self, host: str) -> list[SiteView]:
        """Return a host name's awake sites whose controller is unreachable. Their containers still serve requests."""
        entry = self._hosts.get(host)
        if entry is None:
            return []
        controllers = set(self._controllers())
        views = [self._sites[key].view for key in entry.keys if key in self._sites]
        return [view for view in views if view.keeper not in controllers and view.phase is SitePhase.AWAKE]

    def _remove_from_hosts(self, view: SiteView) -> None:
        for host in view.hosts:
            if host in self._hosts:
                self._hosts[host].keys.discard(view.key)
