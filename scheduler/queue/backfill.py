"""Hold capacity for the heads of the queue, and backfill other jobs around those holds.

This is EASY backfilling (Lifka, JSSPP 1995) over nodes with several resource dimensions, and with a head for each node
(see `heads.py`). `reservation.py` computes when and where a head can start.

Another job may start on a node if it is expected to finish before the shadow time of every better-ranked hold there, or
if it fits beside those holds at their shadow times. Short jobs prefer held nodes, which leaves the others to long jobs.

With reservations for further jobs, this becomes conservative backfilling (Mu'alem and Feitelson, IEEE TPDS 2001) for
the first few jobs.

The plan uses the free capacity and expected releases in the cluster view, which includes placements that are still in
flight.
"""

from bisect import insort
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import reduce
from math import inf
from operator import attrgetter

from scheduler.model.job import Constraint
from scheduler.model.resources import Resources
from scheduler.placement.affinity import requires_other_tasks
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.components import assign_nodes
from scheduler.placement.fit import first_unmet, fits, free_beside, needed_beside
from scheduler.placement.memory_need import peak_in, required_free
from scheduler.placement.node import Node
from scheduler.placement.topology import rule_in
from scheduler.queue.equivalence import EquivalenceClass, QueuedJob
from scheduler.queue.rank import Rank
from scheduler.queue.releases import ReleaseEstimates
from scheduler.queue.reservation import BackfillReservation, NodeReservation, Window, reservation_type
from scheduler.queue.scopes import NodeScopes, NodeSet, Scope, depends_on_tasks, minimum

ELIGIBLE_CACHE_MAX = 256
"""The number of distinct constraint sets whose matching nodes are cached."""

BEST_RANK = Rank(-(1 << 62), 0.0, 0.0, 0)
_free_cpu = attrgetter("cpu_milli")
_free_memory = attrgetter("memory_bytes")


class BackfillPlan:
    """The reservations and the nodes with free capacity. A change on a node updates only the reservations that could
    use the node.

    If `is_conservative` is true, a reservation is never planned before or after a better-ranked one on the same
    capacity.
    """

    def __init__(self, view: ClusterView, releases: ReleaseEstimates, *, is_conservative: bool = False) -> None:
        self._view = view
        self.releases = releases
        self._is_conservative = is_conservative
        self.scopes = NodeScopes(view)
        self.free_nodes: dict[str, Node] = {}
        self._free: NodeSet = 0
        self.holds: dict[str, list[NodeReservation]] = {}
        """The holds on each node, best rank first."""
        self._changed_holds: dict[str, None] = {}
        self._opened: NodeSet = 0
        self._feasible_counts: dict[tuple[Resources, tuple[Constraint, ...]], int] = {}
        self._eligible_cache: dict[tuple[Constraint, ...], dict[str, Node]] = {}
        self._capacity_version = -1
        self._largest_free: dict[NodeSet, Resources] = {}
        self._view_changes = -1
        self._pins: dict[int, Window] = {}
        self._pinned_amounts: dict[int, dict[str, Resources]] = {}
        self.reservations: dict[int, BackfillReservation] = {}
        """The reservations by queue key."""
        self.releases_by_preemption: Callable[[QueuedJob, float, float], ReleaseEstimates | None] = lambda *_: None
        """The preemption planner replaces this with `PreemptionPlanner._releases_for`."""
        self._by_preemption: dict[int, BackfillReservation] = {}
        """The second plan of each job in `reservations` that may preempt. Its holds follow the earlier of the two."""
        self._estimates: dict[EquivalenceClass, BackfillReservation] = {}
        """Reservations that ignore all holds and hold nothing. They show whether a class can start at all."""
        self._used_estimates: set[EquivalenceClass] = set()
        self.usable: dict[str, Resources] = {}
        """The capacity that the reservations left for the latest placement, on each node where it was sufficient."""

    def clear(self) -> None:
        self.reservations.clear()
        self._by_preemption.clear()
        self._estimates.clear()
        self.holds.clear()
        self._changed_holds.clear()

    def drop(self, key: int) -> None:
        """Drop a job's reservation and its holds, if it has any."""
        self._by_preemption.pop(key, None)
        reservation = self.reservations.pop(key, None)
        if reservation is not None:
            self._set_holds(reservation, {})

    def take_changed_holds(self) -> dict[str, list[NodeReservation]]:
        """Return the holds of each node on which they have changed since the last call."""
        changed, self._changed_holds = self._changed_holds, {}
        return {name: self.holds.get(name, []) for name in changed}

    def take_opened(self) -> NodeSet:
        """Return the nodes on which more jobs may fit than at the last call, because of a release or a relaxed hold."""
        opened, self._opened = self._opened, 0
        return opened & self._free

    # --- The cluster view

    def refresh(self, changed: Iterable[str]) -> Callable[[Resources], bool] | None:
        """Update the plan for the nodes named in `changed`, and return the result of `NodeScopes.take_changes`."""
        nodes = 0
        for name in changed:
            bit = self.scopes.refresh(name)
            nodes |= bit
            node = self._view.get(name)
            if node is not None and node.usable and node.free.cpu_milli > 0 and node.free.memory_bytes > 0:
                self.free_nodes[name] = node
                self._free |= bit
            else:
                self.free_nodes.pop(name, None)
                self._free &= ~bit
        self._opened |= nodes
        is_affected = self.scopes.take_changes()
        if is_affected is not None:
            self._by_preemption.clear()
        for reservation in (*self.reservations.values(), *self._estimates.values(), *self._by_preemption.values()):
            reservation.stale |= nodes & reservation.scope.nodes
            if is_affected is not None and is_affected(reservation.queued.eq_class.amount):
                reservation.reset(self.scopes.scope(reservation.queued.eq_class))
        return is_affected

    def eligible_nodes(self, constraints: tuple[Constraint, ...]) -> Mapping[str, Node]:
        """Return the usable nodes that satisfy the constraints.

        The result is cached unless it depends on running tasks.
        """
        self._invalidate_caches()
        eligible = self._eligible_cache.get(constraints)
        if eligible is None:
            eligible = {node.name: node for node in self._view.nodes() if _is_eligible(node, constraints)}
            if len(self._eligible_cache) >= ELIGIBLE_CACHE_MAX:
                oldest_key = next(iter(self._eligible_cache))
                del self._eligible_cache[oldest_key]
            if not depends_on_tasks(constraints):
                self._eligible_cache[constraints] = eligible
        return eligible

    def _invalidate_caches(self) -> None:
        if self._capacity_version != self._view.capacity_version:
            self._feasible_counts = {}
            self._eligible_cache = {}
            self._capacity_version = self._view.capacity_version

    def free_on(self, nodes: NodeSet) -> list[Resources]:
        """Return the free capacity of each of these nodes that has any."""
        covers_all_free_nodes = not self._free & ~nodes
        if covers_all_free_nodes:
            return [node.free for node in self.free_nodes.values()]
        return [self.free_nodes[name].free for name in self.scopes.names(nodes & self._free)]

    def largest_free(self, nodes: NodeSet) -> Resources:
        """Return the maximum free CPU and the maximum free memory among these nodes."""
        if self._view_changes != self._view.changes:
            self._view_changes = self._view.changes
            self._largest_free.clear()
        if nodes not in self._largest_free:
            free = self.free_on(nodes)
            cpu_milli = max((0, *map(_free_cpu, free)))
            memory_bytes = max((0, *map(_free_memory, free)))
            self._largest_free[nodes] = Resources(cpu_milli, memory_bytes)
        return self._largest_free[nodes]

    def is_feasible(self, eq_class: EquivalenceClass) -> bool:
        """Return whether an empty cluster could run a job with the request and constraints in `eq_class`.

        If the job must be near other tasks, only the nodes whose current tasks suit it count.
        """
        if requires_other_tasks(eq_class.constraints):
            return bool(self._feasible_nodes(eq_class))
        if not eq_class.nodes:
            return self._view.is_feasible(eq_class.amount, eq_class.constraints)
        self._invalidate_caches()
        key = (eq_class.amount, eq_class.constraints)
        count = self._feasible_counts.get(key)
        if count is None:
            feasible_nodes = self._feasible_nodes(eq_class)
            rule = rule_in(eq_class.constraints)
            if members := eq_class.members:
                feasible_nodes = assign_nodes(members, feasible_nodes, lambda size, node: fits(size, node.largest))
            if search := eq_class.search:
                count = len(search.when_idle(feasible_nodes))
            elif rule.is_mandatory:
                count = rule.capacity(Counter(rule.domain_of(node.labels) for node in feasible_nodes))
            else:
                count = len(feasible_nodes)
            self._feasible_counts[key] = count
        return count >= eq_class.nodes

    def _feasible_nodes(self, eq_class: EquivalenceClass) -> list[Node]:
        standby = (node for node in self._view.nodes() if node.is_standby)
        nodes = [node for node in standby if first_unmet(eq_class.constraints, node.labels) is None]
        nodes += self.eligible_nodes(eq_class.constraints).values()
        return [node for node in nodes if fits(eq_class.amount, node.largest)]

    # --- Reservations

    def awaited_nodes(self, now: float, queued: QueuedJob, scope: Scope) -> NodeSet:
        """Return the nodes that a job is waiting for. There are none if waiting would never let it start."""
        nodes = scope.nodes & self.scopes.plannable
        search = queued.eq_class.search
        if not scope.is_exact or (search and not search.shape.fits_on_any(nodes.bit_count())):
            estimate = self._estimate(now, queued.eq_class)
            nodes = self.scopes.set_of(estimate.times) if estimate.due_s < inf else 0
        elif nodes.bit_count() < queued.eq_class.nodes:
            nodes = 0
        if self._pins and queued.key in self._pins:
            _, pinned_names = self._pins[queued.key]
            nodes |= self.scopes.set_of(pinned_names)
        return nodes

    def first_waiting_for(self, names: Iterable[str], behind: QueuedJob) -> int | None:
        """Return the best-ranked job ahead of `behind` that has a reservation and could use one of these nodes."""
        nodes = self.scopes.set_of(names)
        jobs = (reservation.queued for reservation in self.reservations.values() if reservation.scope.nodes & nodes)
        first = min((behind, *jobs), key=attrgetter("rank"))
        return first.job if first.job != behind.job else None

    def earliest_start_s(self, now: float, eq_class: EquivalenceClass) -> float:
        """Return when enough nodes would be free for a job if no other job were waiting."""
        return self._estimate(now, eq_class).due_s

    def may_start(self, now: float, queued: QueuedJob) -> bool:
        """Return False if the job's reservation shows that it cannot start now."""
        reservation = self.reservations.get(queued.key)
        if reservation is None or reservation.queued != queued:
            return True
        self._update_times(now, reservation)
        return reservation.ready

    def reserve(self, now: float, jobs: list[QueuedJob]) -> None:
        """Hold capacity for exactly these jobs, which are in rank order."""
        for key in sorted(self.reservations.keys() - {queued.key for queued in jobs}):
            self.drop(key)
        for queued in jobs:  # All holds need their new ranks before any job is planned around them.
            self._reservation_of(queued)
        for queued in jobs:
            self.hold(now, queued)

    def drop_unused_estimates(self) -> None:
        """Stop updating the estimates that have not been used since the last call."""
        for eq_class in self._estimates.keys() - self._used_estimates:
            del self._estimates[eq_class]
        self._used_estimates.clear()

    def hold(self, now: float, queued: QueuedJob) -> None:
        """Plan a job's start around the holds of better-ranked jobs, and hold the capacity that it needs then."""
        reservation = self._reservation_of(queued)
        self._update_times(now, reservation)
        earliest = self._earliest_plan(now, reservation) if queued.eq_class.victims else reservation
        due_s, names = earliest.shadow_window()
        window = self._pins.get(queued.key) or (max(now, due_s), names)
        peak_bytes = peak_in(queued.eq_class.constraints)
        if window == reservation.held_window and not peak_bytes and not queued.eq_class.search:
            return
        shadow_s, names = reservation.held_window = window
        end_s = inf if self._is_conservative else shadow_s + queued.eq_class.estimate_s
        amounts = self._pinned_amounts.get(queued.key) or earliest.amounts_on(names)
        if peak_bytes:
            for node in filter(None, map(self._view.get, names)):
                amounts[node.name] = required_free(amounts[node.name], peak_bytes, node)
        holds = {
            name: NodeReservation(queued.job, queued.rank, shadow_s, amounts[name], end_s, queued.eq_class.is_deferred)
            for name in amounts
        }
        self._set_holds(reservation, holds)

    def _earliest_plan(self, now: float, reservation: BackfillReservation) -> BackfillReservation:
        """Return the plan in which a job preempts if it starts sooner that way, or else `reservation`."""
        queued = reservation.queued
        preempting = self._by_preemption.pop(queued.key, None)
        if queued.key in self._pins:
            return reservation
        releases = self.releases_by_preemption(queued, now, reservation.due_s)
        if releases is None:
            return reservation
        if preempting is None or preempting.queued != queued:
            scope = reservation.scope._replace(nodes=reservation.scope.by_preemption)
            kind = type(reservation)
            preempting = kind(queued, scope, self._view, releases, self.holds, uses_gaps=not self._is_conservative)
        self._by_preemption[queued.key] = preempting
        self._update_times(now, preempting)
        return preempting if max(now, preempting.due_s) < reservation.due_s else reservation

    def planned_start_s(self, key: int) -> float:
        """Return when a job is expected to start or to begin a preemption, or infinity if it has no reservation."""
        if key not in self.reservations:
            return inf
        plans = filter(None, (self.reservations[key], self._by_preemption.get(key)))
        return min(plan.shadow_window()[0] for plan in plans)

    def pin(
        self, key: int, nodes: tuple[str, ...], since_s: float, amounts: dict[str, Resources] | None = None
    ) -> None:
        """Pin a job's reservation to the nodes on which tasks are being preempted for it.

        Empty `nodes` removes the pin. `amounts` has the layout of a flexible gang on these nodes, if it is known.
        """
        self._pinned_amounts.pop(key, None)
        if amounts:
            self._pinned_amounts[key] = amounts
        if nodes:
            self._pins[key] = since_s, list(nodes)
        else:
            self._pins.pop(key, None)

    def _reservation_of(self, queued: QueuedJob) -> BackfillReservation:
        """Create or update a job's reservation. A change of the rank alone affects only the held nodes."""
        old = self.reservations.get(queued.key)
        if old is not None and old.queued == queued:
            return old
        if old is not None and old.queued.eq_class == queued.eq_class:
            old.queued = queued
            self._set_holds(old, {name: hold._replace(rank=queued.rank) for name, hold in old.holds.items()})
            old.stale |= self.scopes.set_of(self.holds) & old.scope.nodes
            return old
        self.drop(queued.key)
        reservation = self.reservations[queued.key] = self._new_reservation(queued)
        return reservation

    def _new_reservation(self, queued: QueuedJob) -> BackfillReservation:
        scope = self.scopes.scope(queued.eq_class)
        kind = reservation_type(queued.eq_class)
        return kind(queued, scope, self._view, self.releases, self.holds, uses_gaps=not self._is_conservative)

    def _estimate(self, now: float, eq_class: EquivalenceClass) -> BackfillReservation:
        self._used_estimates.add(eq_class)
        estimate = self._estimates.get(eq_class)
        if estimate is None:
            estimate = self._estimates[eq_class] = self._new_reservation(QueuedJob(0, BEST_RANK, eq_class))
        self._update_times(now, estimate)
        return estimate

    def _update_times(self, now: float, reservation: BackfillReservation) -> None:
        if reservation.stale or now > reservation.valid_until_s:
            reservation.update(now, self.scopes.names(reservation.stale))
            reservation.stale = 0

    def _set_holds(self, reservation: BackfillReservation, holds: dict[str, NodeReservation]) -> None:
        """Replace a reservation's holds, and mark the nodes that this changes for the other reservations."""
        old_holds, reservation.holds = reservation.holds, holds
        names = [name for name in old_holds | holds if old_holds.get(name) != holds.get(name)]
        for name in names:
            old = old_holds.get(name)
            new = holds.get(name)
            self._replace_hold(name, old, new)
            if old is not None and name in self.free_nodes and (new is None or _is_relaxed(old, new)):
                self._opened |= reservation.scope.nodes | self.scopes.bits[name]
        nodes = self.scopes.set_of(names)
        best_rank = min((reservation.queued.rank, *(hold.rank for hold in old_holds.values())))
        for competitor in (*self.reservations.values(), *self._by_preemption.values()):
            if nodes & competitor.scope.nodes and competitor.queued.rank > best_rank:
                competitor.stale |= nodes & competitor.scope.nodes

    def _replace_hold(self, name: str, old: NodeReservation | None, new: NodeReservation | None) -> None:
        held = self.holds.setdefault(name, [])
        if old is not None:
            held.remove(old)
        if new is not None:
            insort(held, new, key=attrgetter("rank"))
        if not held:
            del self.holds[name]
        self._changed_holds[name] = None

    # --- Placement

    def place(self, queued: QueuedJob, count: int, now: float) -> dict[str, int]:
        """Choose nodes for up to `count` tasks, or one gang, without delaying better-ranked jobs that hold capacity.

        Return the number of tasks for each node.
        """
        eq_class = queued.eq_class
        if len(self.free_nodes) < eq_class.nodes or eq_class.is_deferred:
            return {}
        self.usable = self._usable_capacity(queued, now, now + eq_class.estimate_s)
        if len(self.usable) < max(1, eq_class.nodes):
            return {}
        if len(self.usable) == count == 1 and not eq_class.nodes:  # In a full cluster, there is usually no choice.
            return dict.fromkeys(self.usable, 1)
        held = self.holds.keys() & self.usable.keys()
        return self._view.place(
            eq_class.amount,
            eq_class.constraints,
            count,
            queued.job,
            queued.images,
            gang_nodes=eq_class.nodes,
            usable=self.usable,
            held=held,
        )

    def beside_holds(self, queued: QueuedJob, node: str, free: Resources, now: float) -> Resources:
        """Return the part of the capacity `free` on a node that a job could use without delaying better-ranked jobs."""
        for hold in _overlapping_holds(queued, self.holds.get(node, []), now + queued.eq_class.estimate_s):
            free = free_beside(hold.amount, free)
        return free

    def needed_free(self, queued: QueuedJob, amount: Resources, node: Node, now: float) -> Resources:
        """Return the capacity that must be free on a node, so that a job can take `amount` and delay no better job."""
        holds = _overlapping_holds(queued, self.holds.get(node.name, []), now + queued.eq_class.estimate_s)
        if all(fits(amount, left) for left in self._left_at_shadow_times(node, holds, now)):
            return amount
        return needed_beside([hold.amount for hold in holds], amount)

    def _usable_capacity(self, queued: QueuedJob, now: float, end_s: float) -> dict[str, Resources]:
        """Return the unreserved capacity of each node that can run its part of a job from now until `end_s`."""
        amount = queued.eq_class.amount
        constraints = queued.eq_class.constraints
        cpu_milli = amount.cpu_milli
        memory_bytes = amount.memory_bytes
        peak_bytes = peak_in(constraints)
        usable = {}
        for node in self._free_eligible_nodes(constraints):
            free = node.free
            if cpu_milli > free.cpu_milli or memory_bytes > free.memory_bytes:  # Inlined: most nodes fail here.
                continue
            if amount.extra and not fits(amount, free):
                continue
            held = self.holds.get(node.name)
            if held is not None and (overlapping := _overlapping_holds(queued, held, end_s)):
                free = self._surplus(node, overlapping, now)
                if not fits(amount, free):
                    continue
            if peak_bytes and not fits(required_free(amount, peak_bytes, node), free):
                continue
            usable[node.name] = free
        return usable

    def _surplus(self, node: Node, holds: list[NodeReservation], now: float) -> Resources:
        """Return the part of a node's free capacity that the jobs of `holds` will not need at their shadow times."""
        return reduce(minimum, self._left_at_shadow_times(node, holds, now), node.free)

    def _left_at_shadow_times(self, node: Node, holds: list[NodeReservation], now: float) -> Iterator[Resources]:
        for position, hold in enumerate(holds):
            left = node.free + self.releases.released_by(node, now, hold.shadow_s)
            for better in holds[:position]:
                if better.end_s > hold.shadow_s:
                    left -= better.amount
            yield free_beside(hold.amount, left)

    def _free_eligible_nodes(self, constraints: tuple[Constraint, ...]) -> Iterable[Node]:
        if not constraints:
            return self.free_nodes.values()
        if depends_on_tasks(constraints):
            return (node for node in self.free_nodes.values() if first_unmet(constraints, node.labels) is None)
        eligible = self.eligible_nodes(constraints)
        return map(eligible.__getitem__, filter(eligible.__contains__, self.free_nodes))


def _is_eligible(node: Node, constraints: tuple[Constraint, ...]) -> bool:
    return node.usable and first_unmet(constraints, node.labels) is None


def _is_relaxed(old: NodeReservation, new: NodeReservation) -> bool:
    return new.shadow_s > old.shadow_s or new.rank > old.rank or new.amount != old.amount


def _overlapping_holds(queued: QueuedJob, held: list[NodeReservation], end_s: float) -> list[NodeReservation]:
    """Return the holds of better-ranked jobs that start before `end_s`."""
    return [hold for hold in held if end_s > hold.shadow_s and hold.restricts(queued)]
