"""Run the agents' queue on a pool of identical processors, modelled as a single node with EASY backfilling.

The queue leader's own plan gives the same result with one node per processor, but its cost grows with the number of
processors. These classes track when processors are released, and how many a job can use without delaying the
reservations of higher-ranked jobs.
"""

from collections.abc import Mapping

from scheduler.core.effects import Effects
from scheduler.model.resources import Resources
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.fit import fits
from scheduler.placement.node import Node
from scheduler.queue.backfill import BackfillPlan
from scheduler.queue.equivalence import QueuedJob
from scheduler.queue.placement_directives import Directive
from scheduler.queue.releases import ReleaseEstimates
from scheduler.settings.shared import Shared
from sim.replay.availability import Releases
from sim.replay.instant_orders import InstantOrders


class PoolOrders(InstantOrders):
    """Placement orders that also record, in `releases`, when millicores are estimated to become free."""

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self.releases = Releases()

    def issue(
        self,
        fx: Effects,
        job: int,
        units: int,
        requests: Mapping[str, Resources],
        placements: Mapping[str, int],
        estimate_s: float,
        tags: tuple[str, ...] = (),
    ) -> int:
        self.releases.add(fx.now + estimate_s, sum(request.cpu_milli for request in requests.values()))
        return super().issue(fx, job, units, requests, placements, estimate_s, tags)

    def expire(self, number: int) -> Directive | None:
        order = super().expire(number)
        if order is not None:
            self.releases.remove(order.end_s, sum(request.cpu_milli for request in order.requests.values()))
        return order


class PoolReleases(ReleaseEstimates):
    def __init__(self, view: ClusterView, releases: Releases) -> None:
        super().__init__(view)
        self._sorted = releases

    def earliest_free_s(self, node: Node, amount: Resources, free: Resources | None = None) -> float:
        gained_milli = 0 if free is None else free.cpu_milli - node.free.cpu_milli
        time_s, _ = self.after(node, amount.cpu_milli - gained_milli)
        return time_s

    def after(self, node: Node, cpu_milli: int) -> tuple[float, int]:
        """Return when `cpu_milli` will be free (-infinity if it is free now), and the surplus at that time."""
        missing = cpu_milli - node.free.cpu_milli
        if missing <= 0:
            return float("-inf"), -missing
        time_s, released = self._sorted.earliest(missing)
        return time_s, released - missing


class PoolPlan(BackfillPlan):
    def __init__(self, view: ClusterView, releases: PoolReleases, *, is_conservative: bool) -> None:
        super().__init__(view, releases, is_conservative=is_conservative)
        self._pool = releases

    def _usable_capacity(self, queued: QueuedJob, now: float, end_s: float) -> dict[str, Resources]:
        """Return the pool if the job fits.

        A job that runs past a reservation's start can use only the surplus at that time.
        """
        amount = queued.eq_class.amount
        for node in self.free_nodes.values():
            available = node.free.cpu_milli
            held = 0
            for reservation in self.holds.get(node.name, ()):
                if reservation.rank < queued.rank and reservation.job != queued.job:
                    held += reservation.amount.cpu_milli
                    shadow_s, surplus = self._pool.after(node, held)
                    if end_s > shadow_s:
                        available = min(available, surplus)
            if amount.cpu_milli <= available and fits(amount, node.free):
                return {node.name: amount}
        return {}
