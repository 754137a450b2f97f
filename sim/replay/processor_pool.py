"""The agents' queue on a machine of equal processors without nodes: one node that is planned as EASY plans.

With a node for each processor the queue leader's own plan comes to the same, but costs more with every processor. Owns
when how many come free, and how many a job may have beside the reservations of better-ranked ones.
"""

from __future__ import annotations

from collections.abc import Mapping

from scheduler.core.effects import Effects
from scheduler.model.resources import Resources
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.fit import fits
from scheduler.placement.node import Node
from scheduler.queue.backfill import BackfillPlan, QueuedJob
from scheduler.queue.placement_directives import Directive
from scheduler.queue.releases import ReleaseEstimates
from scheduler.settings.shared import Shared
from sim.replay.availability import Releases
from sim.replay.instant_orders import InstantOrders


class PoolOrders(InstantOrders):
    """`releases`: of millicores, by the estimates."""

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self.releases = Releases()

    def issue(
        self, fx: Effects, job: int, units: int, request: Resources, placements: Mapping[str, int], estimate_s: float
    ) -> int:
        self.releases.add(fx.now + estimate_s, request.cpu_milli)
        return super().issue(fx, job, units, request, placements, estimate_s)

    def expire(self, number: int) -> Directive | None:
        order = super().expire(number)
        if order is not None:
            self.releases.remove(order.end_s, order.request.cpu_milli)
        return order


class PoolReleases(ReleaseEstimates):
    def __init__(self, view: ClusterView, releases: Releases) -> None:
        super().__init__(view)
        self._sorted = releases

    def earliest_free_s(self, node: Node, amount: Resources) -> float:
        time_s, _ = self.after(node, amount.cpu_milli)
        return time_s

    def after(self, node: Node, cpu_milli: int) -> tuple[float, int]:
        """Return when so much is free (-infinity: now), and how much more than that then is."""
        missing = cpu_milli - node.free.cpu_milli
        if missing <= 0:
            return float("-inf"), -missing
        time_s, released = self._sorted.earliest(missing)
        return time_s, released - missing


class PoolPlan(BackfillPlan):
    def __init__(self, view: ClusterView, releases: PoolReleases) -> None:
        super().__init__(view, releases)
        self._pool = releases

    def _candidates(self, queued: QueuedJob, end_s: float) -> list[tuple[tuple[bool, int, int], Node, Resources]]:
        """A job that runs past a reservation's time may have what is left beside it then."""
        amount = queued.eq_class.amount
        for node in self.free_nodes.values():
            available = node.free.cpu_milli
            held = 0
            for each in self.holds.get(node.name, ()):
                if each.rank < queued.rank and each.job != queued.job:
                    held += each.amount.cpu_milli
                    shadow_s, surplus = self._pool.after(node, held)
                    available = min(available, surplus) if end_s > shadow_s else available
            if amount.cpu_milli <= available and fits(amount, node.free):
                return [((False, 0, 0), node, amount)]
        return []
