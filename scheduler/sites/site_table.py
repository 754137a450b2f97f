"""The sites that one node controls, indexed by key, owner, hostname and job."""

import zlib
from collections.abc import Iterable

import msgspec

from scheduler.model.config import SchedulerConfig
from scheduler.model.errors import Overloaded, UnknownSite
from scheduler.model.events import SetSiteLimits
from scheduler.model.site import Site
from scheduler.sites.live_jobs import LiveSiteJobs
from scheduler.sites.site_state import UP_PHASES, SiteState, definition_hash

_encode = msgspec.msgpack.Encoder().encode


class SiteTable(dict[str, SiteState]):
    """The state of each site by its key.

    `by_job` maps the ID of a container's job, including successors, to the site key. `live_jobs` also has the jobs
    that a site no longer uses.
    """

    def __init__(self, config: SchedulerConfig, live_jobs: LiveSiteJobs) -> None:
        super().__init__()
        self.limits: SchedulerConfig | SetSiteLimits = config
        self._by_host: dict[str, tuple[str, ...]] = {}
        self._by_owner: dict[str, dict[str, SiteState]] = {}
        self.by_job: dict[int, str] = {}
        self.live_jobs = live_jobs

    def for_host(self, host: str) -> list[str]:
        return sorted(self._by_host.get(host, ()))

    def sibling_instances(self, site: Site) -> list[SiteState]:
        """Return the owner's other sites that share a hostname with `site`."""
        keys = {key for host in site.hosts for key in self._by_host.get(host, ())} - {site.key}
        return [self[key] for key in sorted(keys) if self[key].site.owner == site.owner]

    def require(self, key: str) -> SiteState:
        state = self.get(key)
        if state is None:
            raise UnknownSite(f"Site {key} not found on this node.")
        return state

    def put(self, state: SiteState) -> None:
        self[state.site.key] = state
        self._by_owner.setdefault(state.site.owner, {})[state.site.key] = state
        state.fingerprint = zlib.crc32(_encode(state.site))
        state.desired_version = definition_hash(state.site)
        for host in state.site.hosts:
            keys = self._by_host.get(host, ())
            self._by_host[host] = keys if state.site.key in keys else (*keys, state.site.key)

    def drop(self, site: Site) -> None:
        self.drop_hosts(site)
        del self[site.key], self._by_owner[site.owner][site.key]
        if not self._by_owner[site.owner]:
            del self._by_owner[site.owner]

    def drop_hosts(self, site: Site) -> None:
        for host in site.hosts:
            old_keys = self._by_host.pop(host, ())
            remaining_keys = tuple(key for key in old_keys if key != site.key)
            if remaining_keys:
                self._by_host[host] = remaining_keys

    def check_site_limits(self, site: Site) -> None:
        if len(self) >= self.limits.sites_max:
            raise Overloaded(
                f"This node has reached its limit of {self.limits.sites_max:,} sites (gateway.sites_max). "
                "Remove some sites first."
            )
        owned = len(self._by_owner.get(site.owner, ()))
        if owned >= self.limits.sites_per_owner_max:
            raise Overloaded(
                f"User {site.owner} has reached the limit of {self.limits.sites_per_owner_max:,} sites "
                "(gateway.sites_per_user_max). Remove some sites first."
            )

    def of_owner(self, owner: str) -> Iterable[SiteState]:
        return self._by_owner.get(owner, {}).values()

    def check_wake_limit(self, site: Site) -> None:
        running_count = sum(state.phase in UP_PHASES for state in self.of_owner(site.owner))
        if running_count >= self.limits.sites_up_per_owner_max:
            raise Overloaded(
                f"User {site.owner} has reached the limit of {self.limits.sites_up_per_owner_max:,} running sites "
                "(gateway.sites_up_per_user_max). One must go to sleep before this site can wake."
            )
