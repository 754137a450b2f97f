"""Histograms of durations on this node, such as container starts and ledger commits.

Each is a few plain numbers, so an agent that is never scraped does not pay for a metrics library.
"""

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from node.host.inventory import Pressure
from scheduler.model.actions import Action, StartContainer
from scheduler.model.events import ContainerEnded, ContainerStarted, Event
from scheduler.model.task import AllocationId

START_BOUNDS_S = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0)
COMMIT_BOUNDS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0)
STARTING_MAX = 10_000


class Histogram:
    """The number of values in each bucket, and their sum."""

    def __init__(self, bounds: Sequence[float]) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.sum = 0.0

    def add(self, value: float) -> None:
        self.counts[bisect_left(self.bounds, value)] += 1
        self.sum += value

    def buckets(self) -> list[tuple[str, float]]:
        """Return (upper bound, cumulative count) pairs in Prometheus format."""
        buckets = []
        total = 0
        for bound, count in zip([*map(str, self.bounds), "+Inf"], self.counts, strict=True):
            total += count
            buckets.append((bound, float(total)))
        return buckets


class Timings:
    def __init__(self) -> None:
        self.starts = Histogram(START_BOUNDS_S)
        self.commits = Histogram(COMMIT_BOUNDS_S)
        self._starting: OrderedDict[AllocationId, float] = OrderedDict()

    def on_action(self, now_s: float, action: Action) -> None:
        if isinstance(action, StartContainer):
            self._starting[action.allocation.id] = now_s
            if len(self._starting) > STARTING_MAX:
                self._starting.popitem(last=False)

    def on_event(self, now_s: float, event: Event) -> None:
        """Record the duration of a container's start when its `ContainerStarted` event arrives."""
        if isinstance(event, ContainerStarted | ContainerEnded):
            since_s = self._starting.pop(event.id, None)
            if since_s is not None and isinstance(event, ContainerStarted):
                self.starts.add(now_s - since_s)


class Measures(msgspec.Struct, frozen=True, kw_only=True):
    """All counters and histograms of an agent, for monitoring."""

    counts: Mapping[str, int] = msgspec.field(default_factory=dict)
    gossip: Mapping[str, float] = msgspec.field(default_factory=dict)
    door: Mapping[str, int] = msgspec.field(default_factory=dict)
    timings: Timings = msgspec.field(default_factory=Timings)
    pressure: Pressure | None = None
    """The resource pressure of all containers together."""


class MeasureSource(NamedTuple):
    """Reads the current measures of an agent."""

    read: Callable[[], Measures]
