"""Derive the request and the expected memory of a site's container from the peaks that nodes have measured.

Owners and operators set a site's limit, which almost no site reaches. A container therefore requests the site's peak.
Peaks seldom coincide, so it requests only the site's latest usage when capacity is scarce. A new site resembles the
other sites of its application. The expected memory, by which the site is placed, is more cautious than the request.
"""

import math
from collections import OrderedDict
from typing import NamedTuple

from msgspec.structs import replace

from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.site import Site, SiteHistory
from scheduler.model.spec.site import SiteMemory
from scheduler.overcommit.memory_peak import HEADROOM, KNOWN_STEPS, PEAK_DECAY
from scheduler.settings.shared import Component, Shared
from scheduler.sites.site_state import SiteState

APPLICATIONS_MAX = 1_000
SAMPLES_MAX = 50
INITIAL_FRACTION = 0.2
"""Fraction of its limit that the first site of an application is assumed to use.

If it requested the limit, visitors of other sites would have to wait until it was frozen.
"""
QUANTILE = 0.9
"""The quantile of an application's observed usage that a new site requests."""
BASE_REQUEST = Resources(cpu_milli=10, memory_bytes=8 << 20)
PLENTY = 0.5
"""The share of some node's memory that must stay uncommitted if a waking site requests its peak."""
REDUCED_REQUEST_MIN = 0.5
"""The share of its request that a busy site accepts if no node has all of it."""
UNCERTAINTY_MIN = 0.25
"""The share of the gap between peak and limit that even a well-known site is expected to grow into."""
DAY_S = 86_400.0
CHANGE = 0.2
"""The relative change of a site's usage or peak that is worth a write to the ledger."""
MIB = 1 << 20


class _Usage(NamedTuple):
    cpu_milli: int
    memory_bytes: int
    peak_bytes: int


def peak_at(history: SiteHistory, unix_s: float) -> int:
    """Return a site's peak. As in overcommit, a peak that never recurs fades within weeks."""
    steps = max(0.0, unix_s - history.peak_unix_s) * KNOWN_STEPS / DAY_S
    return round(history.peak_bytes * math.pow(PEAK_DECAY, steps))


class SiteNeeds(Component):
    """Records the measurements of sites, and sizes their containers."""

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._applications: OrderedDict[str, OrderedDict[str, _Usage]] = OrderedDict()
        """The usage of each application's most recently measured sites, by their keys."""

    def record(self, now: float, state: SiteState, peak_bytes: int, usage: Resources | None = None) -> bool:
        """Record a measurement of a site's container. Return whether the site's row should be written."""
        unix_s = self._wall.unix_s(now)
        history = state.history
        state.needs = usage if usage is not None else state.needs
        if peak_bytes > peak_at(history, unix_s):
            since_unix_s = history.since_unix_s or unix_s
            state.history = replace(history, peak_bytes=peak_bytes, peak_unix_s=unix_s, since_unix_s=since_unix_s)
        self.add_sample(now, state)
        sizes = state.history.peak_bytes, state.needs.memory_bytes if state.needs is not None else 0
        changes = zip(sizes, state.written_sizes, strict=True)
        if all(abs(new - old) <= max(MIB, CHANGE * old) for new, old in changes):
            return False
        state.written_sizes = sizes
        return True

    def add_sample(self, now: float, state: SiteState) -> None:
        """Add a site's usage to the samples of its application."""
        usage = self._own_usage(now, state)
        if usage is not None:
            samples = self._applications.pop(state.site.application, None) or OrderedDict()
            self._applications[state.site.application] = samples
            samples.pop(state.site.key, None)
            samples[state.site.key] = usage
            if len(samples) > SAMPLES_MAX:
                samples.popitem(last=False)
            if len(self._applications) > APPLICATIONS_MAX:
                self._applications.popitem(last=False)

    def container_spec(self, now: float, site: Site, state: SiteState, *, is_busy: bool = False) -> JobSpec:
        """Return the job specification for a site's container. The declared memory request becomes the default limit.

        A site that `is_busy` or always on requests its peak if that fits on any node. Its CPU weight stays that of the
        definition.
        """
        spec = site.container
        declared = spec.request
        own_usage = self._own_usage(now, state) if site.application == state.site.application else None
        usage = own_usage or self._typical_usage(site.application)
        usage = usage or _Usage(0, round(declared.memory_bytes * INITIAL_FRACTION), 0)
        memory_bytes = BASE_REQUEST.memory_bytes + round(usage.memory_bytes * HEADROOM)
        peak_bytes = round(usage.peak_bytes * HEADROOM)
        if peak_bytes > memory_bytes and self._fits(peak_bytes, 0.0 if is_busy or site.always_on else PLENTY):
            memory_bytes = peak_bytes
        elif is_busy or site.always_on:
            # A new container starts small, so it need not wait for the size of its predecessor.
            free_bytes = max((node.free.memory_bytes for node in self._view.nodes() if node.usable), default=0)
            if free_bytes >= memory_bytes * REDUCED_REQUEST_MIN:
                memory_bytes = min(memory_bytes, free_bytes)
        request = Resources(
            min(declared.cpu_milli, BASE_REQUEST.cpu_milli + usage.cpu_milli),
            min(declared.memory_bytes, memory_bytes),
            declared.extra,
        )
        limit = replace(spec.limit, memory_bytes=spec.limit.memory_bytes or declared.memory_bytes)
        weight = spec.limits.cpu_weight or max(1, declared.cpu_milli // 10)  # One core has the weight 100.
        spec = replace(spec, request=request, limit=limit, limits=replace(spec.limits, cpu_weight=weight))
        # A site is known once it has been through a whole daily cycle.
        known_s = self._wall.unix_s(now) - state.history.since_unix_s if own_usage and state.history.peak_bytes else 0.0
        uncertainty = min(1.0, max(UNCERTAINTY_MIN, 1 - known_s / DAY_S))
        base_bytes = min(limit.memory_bytes, max(peak_bytes, request.memory_bytes))
        margin_bytes = round(uncertainty * (limit.memory_bytes - base_bytes))
        return replace(spec, site=SiteMemory(min(usage.peak_bytes, limit.memory_bytes), base_bytes + margin_bytes))

    def _fits(self, size_bytes: int, spare_share: float) -> bool:
        nodes = (node for node in self._view.nodes() if node.usable)
        return any(node.free.memory_bytes - size_bytes >= spare_share * node.largest.memory_bytes for node in nodes)

    def _own_usage(self, now: float, state: SiteState) -> _Usage | None:
        if state.needs is None:
            return None
        peak_bytes = max(state.needs.memory_bytes, peak_at(state.history, self._wall.unix_s(now)))
        return _Usage(state.needs.cpu_milli, state.needs.memory_bytes, peak_bytes)

    def _typical_usage(self, application: str) -> _Usage | None:
        samples = self._applications.get(application)
        if not samples:
            return None
        index = int(len(samples) * QUANTILE)
        return _Usage(*(sorted(values)[index] for values in zip(*samples.values(), strict=True)))
