"""Shortcuts that make the agents' queue cheaper in a replay, without changing its decisions."""

from scheduler.core.effects import Effects
from scheduler.model.messages import PendingJob
from scheduler.model.resources import Resources
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.node import Node
from scheduler.queue.equivalence import QueuedJob, equivalence_class
from scheduler.queue.rank import rank
from scheduler.queue.releases import ReleaseEstimates
from sim.replay.instant_orders import InstantPass


class CachedReleases(ReleaseEstimates):
    """Estimates that stay valid until a node's free capacity changes."""

    def __init__(self, view: ClusterView) -> None:
        super().__init__(view)
        self._cache: dict[str, tuple[Resources, dict[Resources, float]]] = {}

    def earliest_free_s(self, node: Node, amount: Resources, free: Resources | None = None) -> float:
        if free is not None:
            return super().earliest_free_s(node, amount, free)
        entry = self._cache.get(node.name)
        if entry is None or entry[0] is not node.free:  # Each claim, release and report creates a new object.
            entry = self._cache[node.name] = node.free, {}
        _, times_s = entry
        time_s = times_s.get(amount)
        if time_s is None:
            time_s = times_s[amount] = super().earliest_free_s(node, amount)
        return time_s


class DirectPass(InstantPass):
    """A scheduling pass that can also place one job outside the waitlist.

    Most jobs of a history start at once, and adding and removing them would take a fifth of a replay. The shortcut
    requires EASY without preemption or reservations, a job without quotas, and no new rank since the last pass.
    """

    def place_new(self, fx: Effects, pending: PendingJob) -> tuple[dict[str, int], bool]:
        """Return the nodes on which a new job starts now, if any, and whether the heads must be planned again."""
        if len(self._heads) != 1:
            return {}, False
        (head,) = self._heads.values()
        self._refresh(fx)
        reservation = self._plan.reservations.get(head.key)
        if reservation is None or self._plan.scopes.plannable & ~reservation.scope.nodes:
            return {}, False  # The job could become the head for other nodes.
        factor = self._waitlist.shares.relative_factor(pending.account, pending.owner)
        job_rank = rank(pending.priority, pending.since_s, pending.job, factor, self._settings.ranking, pending.tier)
        eq_class = equivalence_class(pending)
        is_first = job_rank < head.rank
        if is_first and not eq_class.nodes:
            return self._view.place(eq_class.amount, eq_class.constraints, 1, pending.job), True
        if not is_first:
            self._plan.hold(fx.now, head)
        return self._plan.place(QueuedJob(pending.job, job_rank, eq_class), 1, fx.now), is_first
