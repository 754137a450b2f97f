"""Estimates when capacity comes free on every node, by the time limits of what runs there.

Owns the offsets of other nodes' clocks to ours: the least delayed of a node's reports shows it best, and an old offset
is measured anew, because clocks drift. What nodes report and what is still in flight count alike: an order on its way
that is missing here would leave the head of the queue without a reservation. May not know jobs and the queue.
"""

from __future__ import annotations

from math import inf
from typing import NamedTuple

from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.fit import fits
from scheduler.placement.node import Node

REMEASURE_S = 600.0


class _ClockOffset(NamedTuple):
    """Our clock less the node's, as a report of that life of the node showed it at `measured_s`."""

    boot_epoch: int
    offset_s: float
    measured_s: float


class ReleaseEstimates:
    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._clocks: dict[str, _ClockOffset] = {}

    def on_report(self, now: float, report: Report, *, pushed: bool) -> None:
        """A report came in: straight from its node (`pushed`), or by gossip, which may have had it for seconds."""
        offset_s = now - report.clock_ms / 1000
        known = self._clocks.get(report.node)
        if (
            known is None
            or known.boot_epoch != report.boot_epoch
            or offset_s < known.offset_s
            or (pushed and now > known.measured_s + REMEASURE_S)
        ):
            self._clocks[report.node] = _ClockOffset(report.boot_epoch, offset_s, now)

    def forget(self, node: str) -> None:
        self._clocks.pop(node, None)

    def releases(self, node: Node) -> list[tuple[float, Resources]]:
        """Return what is expected to come free on a node, in order of time; what never does is left out."""
        releases = [each for each in node.in_flight.values() if each[0] < inf]
        if node.report is not None and node.report.ends:
            offset_s = self._offset_s(node.report)
            releases += [(end.at_ms / 1000 + offset_s, end.amount) for end in node.report.ends]
        releases.sort(key=lambda release: release[0])
        return releases

    def earliest_free_s(self, node: Node, amount: Resources) -> float:
        """Return when a node is expected to have this amount free: -infinity for now, infinity for never. Costs O(its
        releases).
        """
        if fits(amount, node.free):
            return -inf
        if not fits(amount, node.largest):
            return inf
        free = node.free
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
