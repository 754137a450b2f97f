"""The sites that one node keeps: by key, by owner, by the host names they answer for, and by their jobs."""

from __future__ import annotations

import zlib

import msgspec

from scheduler.model.config import SchedulerConfig
from scheduler.model.errors import Overloaded, UnknownSite
from scheduler.model.site import Site
from scheduler.sites.site_state import UP, SiteState, wish_of

_encode = msgspec.msgpack.Encoder().encode


class SiteTable(dict[str, SiteState]):
    """`by_job`: the keys of the sites whose containers are these jobs, successors too."""

    def __init__(self, config: SchedulerConfig) -> None:
        super().__init__()
        self._config = config
        self._by_host: dict[str, tuple[str, ...]] = {}
        self._by_owner: dict[str, dict[str, SiteState]] = {}
        self.by_job: dict[int, str] = {}

    def for_host(self, host: str) -> list[str]:
        return sorted(self._by_host.get(host, ()))

    def instances_beside(self, site: Site) -> list[SiteState]:
        """Return its owner's other sites that answer for one of its host names."""
        keys = {key for host in site.hosts for key in self._by_host.get(host, ())} - {site.key}
        return [self[key] for key in sorted(keys) if self[key].site.owner == site.owner]

    def get_kept(self, key: str) -> SiteState:
        kept = self.get(key)
        if kept is None:
            raise UnknownSite(f"Site {key} not found on this node.")
        return kept

    def keep(self, kept: SiteState) -> None:
        self[kept.site.key] = self._by_owner.setdefault(kept.site.owner, {})[kept.site.key] = kept
        kept.fingerprint, kept.wish = zlib.crc32(_encode(kept.site)), wish_of(kept.site)
        for host in kept.site.hosts:
            keys = self._by_host.get(host, ())
            self._by_host[host] = keys if kept.site.key in keys else (*keys, kept.site.key)

    def drop(self, site: Site) -> None:
        self.drop_hosts(site)
        del self[site.key], self._by_owner[site.owner][site.key]
        if not self._by_owner[site.owner]:
            del self._by_owner[site.owner]

    def drop_hosts(self, site: Site) -> None:
        for host in site.hosts:
            if keys := tuple(key for key in self._by_host.pop(host, ()) if key != site.key):
                self._by_host[host] = keys

    def require_room(self, site: Site) -> None:
        if len(self) >= self._config.sites_max:
            raise Overloaded(
                f"This node has reached its limit of {self._config.sites_max} sites (sites_max). "
                "Remove some sites first."
            )
        owned = len(self._by_owner.get(site.owner, ()))
        if owned >= self._config.sites_per_owner_max:
            raise Overloaded(
                f"User {site.owner} has reached the limit of {owned} sites on this node (sites_per_owner_max). "
                "Remove some sites first."
            )

    def require_room_to_wake(self, site: Site) -> None:
        up = sum(each.phase in UP for each in self._by_owner.get(site.owner, {}).values())
        if up >= self._config.sites_up_per_owner_max:
            raise Overloaded(
                f"User {site.owner} has reached the limit of {up} running sites on this node (sites_up_per_owner_max). "
                "One must go to sleep before this site can wake."
            )
