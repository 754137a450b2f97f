"""Estimate when capacity becomes free on each node, based on the time limits of its tasks.

Nodes report release times on their own clocks, so this module tracks each node's clock offset. The least delayed report
gives the best estimate, and the offset is measured again periodically because clocks drift.

Placements that are in flight count like reported tasks. Otherwise a directive in flight could leave the head of the
queue without a reservation.
"""

from collections.abc import Callable, Sequence
from math import inf
from operator import itemgetter
from typing import NamedTuple

from scheduler.model.report import ExpectedRelease, PreemptibleCapacity, Report
from scheduler.model.resources import NOTHING, Resources
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.fit import fits
from scheduler.placement.node import Node

REMEASURE_S = 600.0


class _ClockOffset(NamedTuple):
    """The local clock minus a node's clock during one boot epoch, as measured at `measured_s`."""

    boot_epoch: int
    offset_s: float
    measured_s: float


class ReleaseEstimates:
    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._clocks: dict[str, _ClockOffset] = {}

    def on_report(self, now: float, report: Report, *, pushed: bool) -> None:
        """Update a node's clock offset from a report.

        A `pushed` report came directly, while gossip may have taken seconds.
        """
        offset_s = now - report.clock_ms / 1000
        clock = self._clocks.get(report.node)
        if (
            clock is None
            or clock.boot_epoch != report.boot_epoch
            or offset_s < clock.offset_s
            or (pushed and now > clock.measured_s + REMEASURE_S)
        ):
            self._clocks[report.node] = _ClockOffset(report.boot_epoch, offset_s, now)

    def forget(self, node: str) -> None:
        self._clocks.pop(node, None)

    def releases(self, node: Node) -> list[tuple[float, Resources]]:
        """Return a node's expected releases in order of time, omitting tasks without an expected end."""
        return self._with_in_flight(node, node.report.ends if node.report is not None else ())

    def _with_in_flight(self, node: Node, ends: Sequence[ExpectedRelease]) -> list[tuple[float, Resources]]:
        releases = [(end_s, amount) for end_s, amount in node.in_flight.values() if end_s < inf]
        if node.report is not None and ends:
            offset_s = self._offset_s(node.report)
            releases += [(end.at_ms / 1000 + offset_s, end.amount) for end in ends]
        releases.sort(key=itemgetter(0))
        return releases

    def released_by(self, node: Node, now: float, until_s: float) -> Resources:
        """Return the capacity that a node will release by `until_s`. Overdue tasks may never exit, and do not count."""
        return sum((amount for time_s, amount in self.releases(node) if now < time_s <= until_s), NOTHING)

    def earliest_free_s(self, node: Node, amount: Resources, free: Resources | None = None) -> float:
        """Return when a node is expected to have `amount` free: -inf for now, and inf for never.

        `free` replaces the node's current free capacity. The cost is linear in the number of the node's releases.
        """
        if free is None:
            free = node.free
        if fits(amount, free):
            return -inf
        if not fits(amount, node.largest):
            return inf
        for time_s, released in self.releases(node):
            free = free + released
            if fits(amount, free):
                return time_s
        return inf

    def _offset_s(self, report: Report) -> float:
        if report.node == self._view.me:
            return 0.0
        clock = self._clocks.get(report.node)
        return clock.offset_s if clock is not None else 0.0


class ReleasesWithin(ReleaseEstimates):
    """The releases after `now` and until `until_s`. Overdue tasks may never exit, and do not count."""

    def __init__(self, view: ClusterView, estimates: ReleaseEstimates, now: float, until_s: float) -> None:
        super().__init__(view)
        self._estimates = estimates
        self._now = now
        self._until_s = until_s

    def releases(self, node: Node) -> list[tuple[float, Resources]]:
        return [release for release in self._estimates.releases(node) if self._now < release[0] <= self._until_s]


class ReleasesByPreemption(ReleaseEstimates):
    """The releases for one job that may preempt. Each victim counts from the time at which it can be preempted.

    `capacity_on` returns the capacity that the job could free on a node, or None if it has no victims there.
    """

    def __init__(self, estimates: ReleaseEstimates, capacity_on: Callable[[Node], PreemptibleCapacity | None]) -> None:
        super().__init__(estimates._view)
        self._clocks = estimates._clocks
        self._estimates = estimates
        self._capacity_on = capacity_on

    def releases(self, node: Node) -> list[tuple[float, Resources]]:
        capacity = self._capacity_on(node)
        if capacity is None:
            return self._estimates.releases(node)
        if capacity.ends is None:
            later = self._estimates.releases(node)  # The victims count twice, so the job can be planned too early.
        else:
            later = self._with_in_flight(node, capacity.ends)
        return [(-inf, capacity.free - node.claimed - node.free), *later]
