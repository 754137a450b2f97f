"""Follow the memory of the site containers on this node.

The measurements are those of overcommit and of the memory guard. They go to each site's controller, and their sums go
into the node's report. If awake sites leave too little memory, the controllers are requested to move some of them.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from math import inf
from statistics import median_low

from scheduler.core.effects import Effects
from scheduler.executor.headroom import PEAK_SETTLE_S, SETTLE_S
from scheduler.executor.part import NodePart, NodeShared
from scheduler.model.events import MemoryMeasured, ResourcesMeasured
from scheduler.model.messages import BATCH_MAX, SiteSample, SitesMeasured
from scheduler.model.report import SiteLoad
from scheduler.model.site import is_site_job
from scheduler.model.task import Allocation, AllocationId
from scheduler.overcommit.memory_peak import HEADROOM
from scheduler.placement.fit import fits
from scheduler.placement.node import Node
from scheduler.placement.requirements import requirements
from scheduler.placement.site_room import LOAD_MAX, move_target, should_wake_elsewhere

ADDRESS_USE_MAX = 0.8
"""Fraction of the node's addresses that containers may use before sleeping sites are stopped.

The rest is for new containers, because a released address cannot be reused for a few seconds.
"""
REPORTED_GROWTH = 1.25
"""A site that has outgrown its request is reported without delay whenever its peak has risen by this factor."""
RUSH_S = 5.0
"""Sites that wake within this time count as waking together."""
STEADY_FREE_MIN = 0.15
STEADY_GROWTH = 0.02
"""Above this share of free memory, sites move only once they have grown by this further share of the node."""
MOVE_S = 30.0
"""How long a move is expected to take at most. The memory guard spares the site meanwhile."""
MOVE_AGAIN_S = 120.0
SEARCH_S = 0.5
"""The interval between searches for sites to move, and between repetitions of a request to move one."""


@dataclass(slots=True)
class WatchedSite:
    """A site's container on this node."""

    allocation: Allocation
    woken_s: float
    size_bytes: int = 0
    counted_bytes: int = 0
    """The size at the node's latest measurement, which the node's headroom includes."""
    peak_bytes: int = 0
    reported_bytes: int = 0
    kills: int = 0
    refused_forks: int = 0
    is_frozen: bool = False
    is_swapped: bool = False
    target: str = ""
    move_requested_s: float = -inf

    @property
    def excess_bytes(self) -> int:
        return self.size_bytes - self.allocation.spec.request.memory_bytes

    @property
    def known_peak_bytes(self) -> int:
        """The highest measured use of this container and of its predecessors."""
        memory = self.allocation.spec.site
        return max(self.peak_bytes, memory.peak_bytes if memory is not None else 0)

    def expected_bytes(self, now: float) -> int:
        """Return the expected peak. The margin for an unknown site lapses when it has been awake for long."""
        memory = self.allocation.spec.site
        if memory is None or (not self.is_frozen and now - self.woken_s > PEAK_SETTLE_S):
            return self.known_peak_bytes
        return max(self.peak_bytes, memory.expected_bytes)

    def is_moving(self, now: float) -> bool:
        return now - self.move_requested_s < MOVE_S


class SiteWatch(NodePart):
    """The measurements of the live site containers. `SleepingSites` records which of them are frozen."""

    def __init__(self, node: NodeShared) -> None:
        super().__init__(node)
        self.sites: dict[AllocationId, WatchedSite] = {}
        self._load: SiteLoad | None = None
        self._measured_s = 0.0
        self._searched_s = -inf
        self._first_deficit_bytes = 0
        """The deficit at the first measurement of the current shortage, or 0 if there is no shortage."""

    # --- Queries

    def load(self) -> SiteLoad | None:
        """Return the sums for the node's report, or None if the node has no sites."""
        if self._load is None and self.sites:
            self._load = self._sum_up()
        return self._load

    @property
    def excess_addresses(self) -> int:
        return self._capacity.containers - int(ADDRESS_USE_MAX * self._config.containers_max)

    def has_moves(self, now: float) -> bool:
        return any(site.is_moving(now) for site in self._awake())

    def imminent_growth_bytes(self, now: float) -> int:
        """Return the memory that the sites which have just woken are about to allocate.

        Each is assumed to reach its measured peak. If several have outgrown their requests at once, a rush has begun,
        and those that woke with them are assumed to follow.
        """
        waking = [site for site in self._awake() if now - site.woken_s < SETTLE_S]
        rush_bytes = self._rush_bytes(now)
        growth_bytes = 0
        for site in waking:
            peak_bytes = max(site.known_peak_bytes, rush_bytes if now - site.woken_s < RUSH_S else 0)
            growth_bytes += max(0, peak_bytes - site.size_bytes)
        return growth_bytes

    def should_wake_elsewhere(self, now: float, id_: AllocationId) -> bool:
        site = self.sites[id_]
        if site.allocation.spec.site is None:
            return False
        need_bytes = max(site.known_peak_bytes, self._rush_bytes(now))
        growth_bytes = self.imminent_growth_bytes(now)
        return should_wake_elsewhere(self._reporter.report(), self._alternatives(site), need_bytes, growth_bytes)

    # --- Events

    def track(self, now: float, allocation: Allocation) -> None:
        if is_site_job(allocation.spec):
            self.sites[allocation.id] = WatchedSite(allocation, woken_s=now)
        self._load = None

    def on_updated(self, allocation: Allocation) -> None:
        if site := self.sites.get(allocation.id):
            site.allocation = allocation

    def untrack(self, id_: AllocationId) -> None:
        self.sites.pop(id_, None)
        self._load = None

    def set_frozen(self, now: float, id_: AllocationId, is_frozen: bool) -> None:
        site = self.sites[id_]
        site.is_frozen = is_frozen
        site.is_swapped = False
        site.woken_s = now
        self._load = None

    def on_measured(self, fx: Effects, event: ResourcesMeasured) -> None:
        """Record a measurement of the node. If it has a sample of the tasks, report the awake sites."""
        due = []
        for use in event.tasks or ():
            if site := self.sites.get(use.id):
                site.size_bytes = use.memory_bytes
                site.refused_forks = use.refused_forks
                site.peak_bytes = max(site.peak_bytes, use.memory_bytes, use.peak_bytes)
                if not site.is_frozen or site.peak_bytes > site.reported_bytes:
                    due.append(site)
        for site in self.sites.values():
            site.counted_bytes = site.size_bytes
        self._measured_s = fx.now
        self._load = None
        self._report(fx, due)

    def on_memory_measured(self, fx: Effects, event: MemoryMeasured) -> None:
        """Record the guard's measurement, and report the sites that have grown, lost a process or should move."""
        due: dict[AllocationId, WatchedSite] = {}
        for id_, size_bytes in event.tasks:
            if site := self.sites.get(id_):
                site.size_bytes = size_bytes
                site.peak_bytes = max(site.peak_bytes, size_bytes)
                if site.excess_bytes > 0 and size_bytes > site.reported_bytes * REPORTED_GROWTH:
                    due[id_] = site
        for id_, count in event.killed:
            if site := self.sites.get(id_):
                site.kills += count
                due[id_] = site
        if fx.now - self._searched_s >= SEARCH_S:
            self._searched_s = fx.now
            self._choose_moves(fx.now, self._deficit_bytes(event.free_bytes))
            due |= {site.allocation.id: site for site in self._awake() if site.is_moving(fx.now)}
        self._report(fx, due.values())

    # --- Internals

    def _awake(self) -> Iterator[WatchedSite]:
        return (site for site in self.sites.values() if not site.is_frozen)

    def _rush_bytes(self, now: float) -> int:
        """Return the typical size of the sites that have just woken and outgrown their requests, if several have."""
        grown = [site.size_bytes for site in self._awake() if now - site.woken_s < RUSH_S and site.excess_bytes > 0]
        return median_low(grown) if len(grown) > 1 else 0

    def _sum_up(self) -> SiteLoad:
        growth_bytes = frozen_bytes = dormant_bytes = 0
        for id_, site in self.sites.items():
            expected_bytes = site.expected_bytes(self._measured_s)
            if site.is_frozen:
                dormant_bytes += expected_bytes
                frozen_bytes += 0 if site.is_swapped else site.counted_bytes
            else:
                reserved_bytes = self._capacity.reserved(id_).memory_bytes if self._capacity.load.is_new(id_) else 0
                growth_bytes += max(0, expected_bytes - max(reserved_bytes, site.counted_bytes))
        return SiteLoad(growth_bytes, frozen_bytes, dormant_bytes, lacks_addresses=self.excess_addresses >= 0)

    def _alternatives(self, site: WatchedSite) -> Iterator[Node]:
        """Yield the other nodes that would admit a site's container now."""
        spec = site.allocation.spec
        rules = requirements(spec)
        for node in self._view.nodes():
            has_capacity = node.name != self._me and node.usable and fits(spec.request, node.free)
            if has_capacity and self._view.is_feasible_on(node.name, spec.request, rules):
                yield node

    def _deficit_bytes(self, free_bytes: int) -> int:
        """Return the memory that should move to other nodes. A node that is nearly full but steady keeps its sites."""
        allocatable = self._capacity.allocatable.memory_bytes
        free_bytes += sum(site.size_bytes for site in self.sites.values() if site.is_frozen and not site.is_swapped)
        deficit = max(0, round((1 - LOAD_MAX) * allocatable) - free_bytes)
        self._first_deficit_bytes = min(deficit, self._first_deficit_bytes or deficit)
        is_growing = deficit - self._first_deficit_bytes > STEADY_GROWTH * allocatable
        return deficit if is_growing or free_bytes < STEADY_FREE_MIN * allocatable else 0

    def _choose_moves(self, now: float, deficit_bytes: int) -> None:
        """Choose targets for the sites that are furthest above their requests, which a shortage would kill first.

        If those fit nowhere else, the sites within their requests make room for them.
        """
        planned_bytes = Counter[str]()
        candidates = []
        for site in self._awake():
            if site.is_moving(now):
                deficit_bytes -= site.size_bytes
                planned_bytes[site.target] += site.size_bytes
            elif now - site.move_requested_s > MOVE_AGAIN_S:
                candidates.append(site)
        is_endangered = False
        for site in sorted(candidates, key=lambda site: -site.excess_bytes):
            if deficit_bytes <= 0 or (site.excess_bytes <= 0 and not is_endangered):
                break
            site.target = move_target(self._alternatives(site), round(site.peak_bytes * HEADROOM), planned_bytes)
            if site.target:
                site.move_requested_s = now
                planned_bytes[site.target] += site.size_bytes
                deficit_bytes -= site.size_bytes
            else:
                is_endangered = True

    def _report(self, fx: Effects, sites: Iterable[WatchedSite]) -> None:
        by_home = defaultdict(list)
        for site in sites:
            site.reported_bytes = site.peak_bytes
            by_home[site.allocation.home].append(self._sample(fx.now, site))
        for home, samples in by_home.items():
            for start in range(0, len(samples), BATCH_MAX):
                fx.send(home, SitesMeasured(tuple(samples[start : start + BATCH_MAX])))

    def _sample(self, now: float, site: WatchedSite) -> SiteSample:
        id_ = site.allocation.id
        level = self._capacity.overcommit.cpu.levels.tasks.get(str(id_))
        # Sites are rarely busy together, and a start is not typical, so the mean rises from zero.
        cpu_milli = round(level.towards(0.0) * 1000) if level is not None else 0
        target = site.target if site.is_moving(now) else ""
        return SiteSample(id_, site.size_bytes, site.peak_bytes, cpu_milli, site.kills, target, site.refused_forks)
