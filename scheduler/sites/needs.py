"""Learn the resource requests of sites from the containers that were frozen here.

Owners and operators set a site's maximum, which almost no site reaches. A new container therefore requests the site's
usage at its last freeze. Without that, it requests an amount that sufficed for most sites of the same application, or
else a fraction of the maximum. It may still use up to the maximum, and its CPU weight stays that of the original
definition.
"""

from __future__ import annotations

from collections import OrderedDict, deque

from msgspec.structs import replace

from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.site import Site, SiteUse
from scheduler.sites.site_state import SiteState

APPLICATIONS_MAX = 1_000
SAMPLES_MAX = 50
INITIAL_FRACTION = 0.2
"""Fraction of its maximum memory that the first site of an application is assumed to use.

If it requested the maximum, visitors of other sites would have to wait until it was frozen.
"""
QUANTILE = 0.9
"""The quantile of an application's observed usage that a new site requests."""
MEMORY_HEADROOM = 1.25
"""Only memory gets headroom, because a shortage kills. CPU is shared by weight, and sites are rarely busy together."""
BASE_REQUEST = Resources(cpu_milli=10, memory_bytes=8 << 20)


class LearnedSiteNeeds:
    """The observed resource usage of sites, by application."""

    def __init__(self) -> None:
        self._samples: OrderedDict[str, deque[Resources]] = OrderedDict()

    def learn(self, state: SiteState, use: SiteUse, awake_s: float) -> None:
        """Record the usage of a container that was frozen after `awake_s` seconds awake."""
        cpu_ns = max(0, use.cpu_ns - state.cpu_ns)
        state.cpu_ns = use.cpu_ns
        cpu_milli = round(cpu_ns / max(1.0, awake_s) / 1e6)  # One millicore is a million nanoseconds per second.
        state.needs = Resources(cpu_milli, use.memory_bytes)
        self.add_sample(state)

    def add_sample(self, state: SiteState) -> None:
        """Add a site's last observed usage to the samples of its application."""
        if state.needs is not None:
            self._samples.setdefault(state.site.application, deque(maxlen=SAMPLES_MAX)).append(state.needs)
            self._samples.move_to_end(state.site.application)
            while len(self._samples) > APPLICATIONS_MAX:
                self._samples.popitem(last=False)

    def container_spec(self, site: Site, state: SiteState) -> JobSpec:
        """Return the job specification for a site's container, with the request reduced to the expected usage.

        The estimate is the site's last usage in `state` if its application is unchanged, or else the typical usage of
        the application. The declared memory request becomes the default limit.
        """
        spec = site.container
        last_usage = state.needs if site.application == state.site.application else None
        declared = spec.request
        needs = (
            last_usage
            or self._typical_usage(site.application)
            or Resources(0, round(declared.memory_bytes * INITIAL_FRACTION))
        )
        request = Resources(
            min(declared.cpu_milli, BASE_REQUEST.cpu_milli + needs.cpu_milli),
            min(declared.memory_bytes, BASE_REQUEST.memory_bytes + round(needs.memory_bytes * MEMORY_HEADROOM)),
            declared.extra,
        )
        limit = replace(spec.limit, memory_bytes=spec.limit.memory_bytes or declared.memory_bytes)
        weight = spec.limits.cpu_weight or max(1, declared.cpu_milli // 10)  # One core has the weight 100.
        return replace(spec, request=request, limit=limit, limits=replace(spec.limits, cpu_weight=weight))

    def _typical_usage(self, application: str) -> Resources | None:
        samples = self._samples.get(application, ())
        if not samples:
            return None
        index = int(len(samples) * QUANTILE)
        cpu = sorted(sample.cpu_milli for sample in samples)
        memory = sorted(sample.memory_bytes for sample in samples)
        return Resources(cpu[index], memory[index])
