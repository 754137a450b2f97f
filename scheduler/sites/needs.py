"""What sites need, learnt from those that were frozen here: a container asks for that, and may have more.

Owners and operators say what a site may have at most, and nearly none ever takes it. So a new container asks for what
it held when it was last frozen, else for what most sites of its application held, and for a part while none is known.
Its share of busy cores stays that of what it was described with.
"""

from __future__ import annotations

from collections import OrderedDict, deque

from msgspec.structs import replace

from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.site import Site, SiteUse
from scheduler.sites.site_state import SiteState

APPLICATIONS_MAX, SAMPLES_MAX = 1_000, 50
INITIAL_FRACTION = 0.2
"""The share of its memory that the first site of an application is taken to hold. If each asked for all of it, visitors
of others would wait until it was frozen."""
QUANTILE = 0.9
"""As much as this share of them held is enough for one that is new."""
MEMORY_HEADROOM = 1.25
"""Memory that is not there kills; CPU is shared by weight, and sites are seldom busy at once."""
BASE_REQUEST = Resources(10, 8 << 20)


class LearnedSiteNeeds:
    def __init__(self) -> None:
        self._samples: OrderedDict[str, deque[Resources]] = OrderedDict()

    def learn(self, state: SiteState, use: SiteUse, awake_s: float) -> None:
        """A container was frozen that had been awake for so long."""
        cpu_ns, state.cpu_ns = max(0, use.cpu_ns - state.cpu_ns), use.cpu_ns
        state.needs = Resources(round(cpu_ns / max(1.0, awake_s) / 1e6), use.memory_bytes)
        self.add_sample(state)

    def add_sample(self, state: SiteState) -> None:
        """Count what is known of a site for its application."""
        if state.needs is not None:
            self._samples.setdefault(state.site.application, deque(maxlen=SAMPLES_MAX)).append(state.needs)
            self._samples.move_to_end(state.site.application)
            while len(self._samples) > APPLICATIONS_MAX:
                self._samples.popitem(last=False)

    def container_spec(self, site: Site, state: SiteState) -> JobSpec:
        """Return what is to run for a site, which may have been another application so far."""
        spec, last_usage = site.container, state.needs if site.application == state.site.application else None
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
        weight = spec.limits.cpu_weight or max(1, declared.cpu_milli // 10)
        return replace(spec, request=request, limit=limit, limits=replace(spec.limits, cpu_weight=weight))

    def _typical_usage(self, application: str) -> Resources | None:
        samples = self._samples.get(application, ())
        if not samples:
            return None
        index = int(len(samples) * QUANTILE)
        cpu, memory = sorted(each.cpu_milli for each in samples), sorted(each.memory_bytes for each in samples)
        return Resources(cpu[index], memory[index])
