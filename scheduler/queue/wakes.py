"""Continue the queue's plan until one boot time from now, to find the idle and the sleeping hosts that jobs need.

The scheduling pass reserves capacity only for the heads of the queue. This module plans the jobs behind them too, with
the same reservations and around the same holds. A job takes a sleeping host only if the other hosts cannot run it by
then, and only if it can then start.
"""

from collections import Counter
from collections.abc import Iterator
from functools import cached_property
from itertools import chain, islice
from math import inf

from scheduler.model.resources import NOTHING, Resources
from scheduler.placement.affinity import counts_itself
from scheduler.placement.after_boot import wake_order
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.engine import fit_count
from scheduler.placement.fit import fits, free_beside
from scheduler.placement.node import Node
from scheduler.queue.backfill import BEST_RANK, BackfillPlan
from scheduler.queue.equivalence import EquivalenceClass, QueuedJob
from scheduler.queue.rank import Rank, job_of
from scheduler.queue.releases import ReleasesWithin
from scheduler.queue.reservation import BackfillReservation, NodeReservation, reservation_type
from scheduler.queue.waitlist import Waitlist, WaitlistEntry

BATCH_JOBS = 1000
STARTS_MAX = 2000
"""The number of different requests that one plan starts. Requests that must wait do not count."""


class WakePlan:
    """The starts until `horizon_s`. `taken` has the capacity that they use on each node."""

    def __init__(self, view: ClusterView, plan: BackfillPlan, now: float, horizon_s: float) -> None:
        self._view = view
        self._plan = plan
        self._horizon_s = horizon_s
        self._releases = ReleasesWithin(view, plan.releases, now, horizon_s)
        self._holds = dict(plan.holds)
        self._drawn: dict[str, Resources] = {}
        self._too_large: dict[EquivalenceClass, list[EquivalenceClass]] = {}
        """The classes that must wait, by their request without its size and its run time."""
        self._starts = 0
        self.taken: dict[str, Resources] = {}

    @cached_property
    def left(self) -> dict[str, Resources]:
        """The capacity that remains at the horizon on each usable or standby node."""
        nodes = (node for node in self._view.nodes() if node.is_plannable)
        return {node.name: sum((amount for _, amount in self._releases.releases(node)), node.free) for node in nodes}

    @cached_property
    def _open(self) -> dict[str, Node]:
        """The nodes with capacity, in the order of preference."""
        nodes = (node for node in self._view.nodes() if self.left.get(node.name, NOTHING).cpu_milli > 0)
        return {node.name: node for node in sorted(nodes, key=wake_order)}

    def place_queue(self, waitlist: Waitlist, *, is_in_order: bool) -> None:
        """Plan the queued jobs, within their quotas. With `is_in_order`, no job passes one that must wait."""
        optional = [node.name for node in self._view.nodes() if node.is_idle or node.is_standby]
        nodes = self._plan.scopes.set_of(optional)
        if not any(lane.scope.nodes & nodes for lane in waitlist.queue.lanes.values()):
            return
        seen: set[int] = set()
        for ranks in waitlist.queue.classes(None if is_in_order else self._plan.scopes.set_of(self._open)):
            is_served = self._place_class(waitlist, ranks, seen)
            if self._starts >= STARTS_MAX or (is_in_order and not is_served):
                return

    def _place_class(self, waitlist: Waitlist, ranks: Iterator[Rank], seen: set[int]) -> bool:
        """Plan the jobs of one class in batches, and return whether the nodes had capacity for all of them."""
        while batch := [job_of(rank.job) for rank in islice(ranks, BATCH_JOBS)]:
            first_jobs: dict[object, int] = {}
            counts = Counter[int]()
            for job in batch:
                entry = waitlist.entries[job]
                group = job if job in self._plan.reservations else (entry.pending.draws, entry.pending.other_partitions)
                if job not in seen:  # A job with several partitions is in several classes.
                    counts[first_jobs.setdefault(group, job)] += entry.remaining
            seen.update(batch)
            if sum(self._place_job(waitlist, job, count) for job, count in counts.items()):
                return False
        return True

    def _place_job(self, waitlist: Waitlist, job: int, count: int) -> int:
        """Plan `count` tasks or gangs in a job's partitions, and return the number that lacks nodes."""
        entries = [entry for entry in waitlist.entries_of(job) if entry.queued.key in waitlist.queue]
        for may_wake in (False, True) if len(entries) > 1 else (True,):
            for entry in entries:
                queued = waitlist.node_quotas.bounded(entry.queued, entry.pending)
                placed = self.place(queued, self._allowed(waitlist, entry, count), may_wake=may_wake)
                count -= placed
                for quota, amount in entry.pending.draws:
                    self._drawn[quota] = self._drawn.get(quota, NOTHING) + amount * placed
        return max(self._allowed(waitlist, entry, count) for entry in entries)

    def _allowed(self, waitlist: Waitlist, entry: WaitlistEntry, count: int) -> int:
        draws = entry.pending.draws
        drawn = tuple((quota, self._drawn.get(quota, NOTHING)) for quota, _ in draws)
        return min(count, waitlist.quotas.units_beside(drawn, draws, entry.queued.rank, entry.pending.estimate_s))

    def place(self, queued: QueuedJob, count: int, *, may_wake: bool = True) -> int:
        """Plan up to `count` tasks or gangs, and return their number."""
        eq_class = queued.eq_class
        too_large = self._too_large.setdefault(eq_class._replace(amount=NOTHING, estimate_s=0.0), [])
        if count <= 0 or eq_class.not_before_s > self._horizon_s:
            return 0
        if any(other.estimate_s <= eq_class.estimate_s and fits(other.amount, eq_class.amount) for other in too_large):
            return 0
        place = self._place_gangs if eq_class.nodes else self._place_tasks
        placed = place(queued, count, may_wake)
        if placed < count and may_wake:
            too_large.append(eq_class)
        if placed:
            self._starts += 1
            self._drop_holds(queued)
        return placed

    def _place_tasks(self, queued: QueuedJob, count: int, may_wake: bool) -> int:
        amount = queued.eq_class.amount
        per_node = 1 if any(map(counts_itself, queued.eq_class.constraints)) else count
        reservation = self._reservation(queued)
        missing = count
        for node in self._candidates(reservation, may_wake, per_node):
            tasks = reservation.tasks_on(node, min(per_node, missing))
            if tasks:
                self._take(node, amount * tasks)
                missing -= tasks
            if not missing:
                break
        return count - missing

    def _place_gangs(self, queued: QueuedJob, count: int, may_wake: bool) -> int:
        for placed in range(count):
            reservation = self._reservation(queued)
            amounts = reservation.on_first(self._candidates(reservation, may_wake, per_node=1))
            if not amounts:
                return placed
            for name, amount in amounts.items():
                self._take(self._open[name], amount)
        return count

    def _reservation(self, queued: QueuedJob) -> BackfillReservation:
        scope = self._plan.scopes.scope(queued.eq_class)
        kind = reservation_type(queued.eq_class)
        return kind(queued, scope, self._view, self._releases, self._holds, uses_gaps=True)

    def _candidates(self, reservation: BackfillReservation, may_wake: bool, per_node: int) -> Iterator[Node]:
        """Add to a reservation, one by one, the nodes that its job can use. Hosts that must be woken come last."""
        amount = reservation.queued.eq_class.amount
        bits = self._plan.scopes.bits
        awake = [node for node in self._open.values() if not node.is_asleep or node.name in self.taken]
        asleep = [node for node in self._open.values() if may_wake and node.is_asleep and node.name not in self.taken]
        if per_node > 1:  # The hosts that take the most tasks leave the fewest to wake.
            asleep.sort(key=lambda node: -min(per_node, fit_count(amount, node.free)))
        for node in chain(awake, asleep):
            is_possible = bits.get(node.name, 0) & reservation.scope.nodes and fits(amount, self.left[node.name])
            if is_possible and reservation.add_node(node.name, max(self._horizon_s, node.usable_from_s)):
                yield node

    def _take(self, node: Node, amount: Resources) -> None:
        """Hold capacity against all later jobs."""
        taken = self.taken[node.name] = self.taken.get(node.name, NOTHING) + amount
        holds = (hold for hold in self._holds.get(node.name, ()) if hold.job)
        self._holds[node.name] = [NodeReservation(0, BEST_RANK, -inf, taken, inf), *holds]
        self.left[node.name] = free_beside(amount, self.left[node.name])
        if self.left[node.name].cpu_milli <= 0:
            del self._open[node.name]

    def _drop_holds(self, queued: QueuedJob) -> None:
        """Remove the holds that the scheduling pass has made for a job, which would count its capacity twice."""
        reservation = self._plan.reservations.get(queued.key)
        for name in reservation.holds if reservation is not None else ():
            self._holds[name] = [hold for hold in self._holds[name] if hold.job != queued.job]
