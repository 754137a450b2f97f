"""Reserve capacity for the first blocked jobs in the queue, and backfill other jobs around those reservations.

This is EASY backfilling (Lifka, JSSPP 1995) over nodes with several resource dimensions. The first job that does not
fit is the *head*. Each node can run its share of the head either now, or once enough of its tasks have finished
according to their estimates. The *shadow time* is the earliest time at which enough nodes can do so. The head's holds
go on the nodes that become free last before that time, so that nodes which are free now stay usable.

Another job may start on a node if it is expected to finish before the shadow time of every better-ranked hold there, or
if it fits beside those holds at their shadow times. Short jobs prefer held nodes, which leaves the others to long jobs.

With more than one reservation, this becomes conservative backfilling (Mu'alem and Feitelson, IEEE TPDS 2001) for the
first few jobs. Each reservation is planned without the capacity that better-ranked holds take.

The plan uses the free capacity and expected releases in the cluster view, which includes placements that are still in
flight.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from math import inf
from operator import attrgetter
from typing import NamedTuple

from sortedcontainers import SortedList

from scheduler.model.job import Constraint
from scheduler.model.resources import NOTHING, WHOLE_NODE, Resources
from scheduler.placement.affinity import RUNNING_TAGS, requires_other_tasks
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.components import assign_nodes, earliest_assignment
from scheduler.placement.fit import first_unmet, fits
from scheduler.placement.node import Node
from scheduler.placement.topology import choose_nodes, rule_in, shortest_prefix
from scheduler.queue.priority_queue import EquivalenceClass
from scheduler.queue.rank import Rank
from scheduler.queue.releases import ReleaseEstimates

Slot = tuple[float, str]

SIMULTANEOUS_S = 0.02
"""Releases within this interval count as simultaneous. A gang's members exit together, apart from message delays."""

ELIGIBLE_CACHE_MAX = 64
"""The number of distinct constraint sets whose matching nodes are cached."""

_LAST = "\U0010ffff"
_free_cpu, _free_memory = attrgetter("free.cpu_milli"), attrgetter("free.memory_bytes")


class NodeReservation(NamedTuple):
    """The capacity that a reservation holds on one node, starting at its shadow time."""

    job: int
    rank: Rank
    shadow_s: float
    amount: Resources


class QueuedJob(NamedTuple):
    job: int
    rank: Rank
    eq_class: EquivalenceClass
    images: tuple[bytes, ...] = ()


class BackfillReservation:
    """One job's reservation: the time at which each node can run its share, and the nodes to hold.

    `beside` is the capacity that better-ranked holds took on each node when its time was computed.
    """

    def __init__(self, queued: QueuedJob) -> None:
        self.queued = queued
        self.beside: dict[str, Resources] = {}
        self.needed = max(1, queued.eq_class.nodes)
        self._slots: SortedList[Slot] = SortedList()
        self._times: dict[str, float] = {}
        self._window: tuple[float, list[str]] | None = None

    def update(self, node: str, time_s: float) -> None:
        """Record when a node is expected to have capacity for its part of the job. Infinity removes the node."""
        old = self._times.get(node, inf)
        if old == time_s:
            return
        self._window = None
        if old < inf:
            self._slots.remove((old, node))
        if time_s < inf:
            self._times[node] = time_s
            self._slots.add((time_s, node))
        else:
            self._times.pop(node, None)

    @property
    def ready(self) -> bool:
        """Whether enough nodes have capacity to start the job now."""
        return self.due_s == -inf

    @property
    def due_s(self) -> float:
        """The time at which enough nodes are expected to have capacity for the job, or infinity if never."""
        return self._slots[self.needed - 1][0] if len(self._slots) >= self.needed else inf

    def shadow_window(self) -> tuple[float, list[str]]:
        """Return the job's expected start time (the shadow time) and the nodes on which to hold capacity for it.

        The nodes are those that become free last before that time, so that nodes that are free earlier can run other
        jobs. Nodes that become free within `SIMULTANEOUS_S` of each other count as simultaneous, at the latest of their
        times.
        """
        if self._window is None:
            self._window = self._find_window()
        return self._window

    def _find_window(self) -> tuple[float, list[str]]:
        due_s = self.due_s
        if due_s == inf:
            return inf, []
        end = self._slots.bisect_right((due_s + SIMULTANEOUS_S, _LAST))
        selected = self._slots[end - self.needed : end]
        return selected[-1][0], [name for _, name in selected]


class TopologyReservation(BackfillReservation):
    """The reservation of a gang that may span only a limited number of racks or switches, or needs particular nodes."""

    def __init__(self, queued: QueuedJob, view: ClusterView) -> None:
        super().__init__(queued)
        self._view = view
        self._rule = rule_in(queued.eq_class.constraints)

    @property
    def due_s(self) -> float:
        return self.shadow_window()[0]

    def _find_window(self) -> tuple[float, list[str]]:
        nodes = (node for _, name in self._slots if (node := self._view.get(name)) is not None)
        prefix = shortest_prefix(nodes, self.needed, self._rule)
        chosen = [node.name for node in choose_nodes(prefix[::-1], self.needed, self._rule)]
        return max((self._times[name] for name in chosen), default=inf), chosen


class ComponentReservation(BackfillReservation):
    """The reservation of a heterogeneous gang. A node's time depends on the member, so it is computed on demand."""

    def __init__(self, queued: QueuedJob, view: ClusterView, releases: ReleaseEstimates) -> None:
        super().__init__(queued)
        self._view = view
        self._releases = releases

    def update(self, node: str, time_s: float) -> None:
        super().update(node, time_s)
        self._window = None  # The time for a larger member may have changed, even if `time_s` has not.

    @property
    def due_s(self) -> float:
        return self.shadow_window()[0]

    def _find_window(self) -> tuple[float, list[str]]:
        nodes = filter(None, (self._view.get(name) for _, name in reversed(self._slots)))
        due_s, chosen = earliest_assignment(self.queued.eq_class.members, nodes, self._free_s)
        return due_s, [node.name for node in chosen]

    def _free_s(self, size: Resources, node: Node) -> float:
        return self._releases.earliest_free_s(node, size + self.beside.get(node.name, NOTHING))


class BackfillPlan:
    """The reservations in rank order, and the nodes with free capacity. It is updated incrementally as nodes change."""

    def __init__(self, view: ClusterView, releases: ReleaseEstimates) -> None:
        self._view = view
        self._releases = releases
        self.free_nodes: dict[str, Node] = {}
        self.holds: dict[str, list[NodeReservation]] = {}
        """The holds on each node, best rank first."""
        self._feasible_counts: dict[tuple[Resources, tuple[Constraint, ...]], int] = {}
        self._eligible_cache: dict[tuple[Constraint, ...], dict[str, Node]] = {}
        self._capacity_version = -1
        self._changed: set[str] = set()
        """The changed nodes that the reservations after the first have not taken into account yet."""
        self._pins: dict[int, tuple[tuple[str, ...], float]] = {}
        self._last_window: tuple[float, list[str]] | None = None
        """The shadow time and the nodes of the last reservation."""
        self.reservations: list[BackfillReservation] = []
        self.usable: dict[str, Resources] = {}
        """The capacity that the reservations left for the latest placement, on each node where it was sufficient."""

    def clear(self) -> None:
        self.reservations = []
        self.holds = {}
        self._changed.clear()

    def started(self, job: int) -> None:
        """Drop a job's backfill reservation, because the job has been placed."""
        self.reservations = [each for each in self.reservations if each.queued.job != job]
        for name in [name for name, held in self.holds.items() if any(each.job == job for each in held)]:
            self.holds[name] = [each for each in self.holds[name] if each.job != job]

    # --- The cluster view

    def refresh(self, changed: Iterable[str]) -> list[Node]:
        """Update the backfill plan for the nodes named in `changed`, and return those that have free capacity."""
        available = []
        for name in changed:
            node = self._view.get(name)
            if node is not None and node.usable and node.free.cpu_milli > 0 and node.free.memory_bytes > 0:
                self.free_nodes[name] = node
                available.append(node)
            else:
                self.free_nodes.pop(name, None)
            if self.reservations:
                self._refresh_first(name, node)
        return available

    def _refresh_first(self, name: str, node: Node | None) -> None:
        first = self.reservations[0]
        self._changed.add(name)
        first.beside.pop(name, None)
        if held := [each.amount for each in self.holds.get(name, ()) if each.rank < first.queued.rank]:
            first.beside[name] = sum(held, NOTHING)
        is_eligible = node is not None and _is_eligible(node, first.queued.eq_class.constraints)
        self._update_node_time(first, name, node if is_eligible else None)

    def _eligible_nodes(self, constraints: tuple[Constraint, ...]) -> Mapping[str, Node]:
        """Return the usable nodes that satisfy the constraints.

        The result is cached unless it depends on running tasks.
        """
        self._invalidate_caches()
        eligible = self._eligible_cache.get(constraints)
        if eligible is None:
            eligible = {node.name: node for node in self._view.nodes() if _is_eligible(node, constraints)}
            if len(self._eligible_cache) >= ELIGIBLE_CACHE_MAX:
                del self._eligible_cache[next(iter(self._eligible_cache))]
            if not _depends_on_tasks(constraints):
                self._eligible_cache[constraints] = eligible
        return eligible

    def _invalidate_caches(self) -> None:
        if self._capacity_version != self._view.capacity_version:
            self._feasible_counts, self._eligible_cache, self._capacity_version = {}, {}, self._view.capacity_version

    def largest_free(self) -> Resources:
        """Return the maximum free CPU and the maximum free memory over all nodes."""
        nodes = self.free_nodes.values()
        return Resources(max((0, *map(_free_cpu, nodes))), max((0, *map(_free_memory, nodes))))

    def is_feasible(self, eq_class: EquivalenceClass) -> bool:
        """Return whether an empty cluster could run a job with the request and constraints in `eq_class`.

        If the job must be near other tasks, only the nodes whose current tasks suit it count.
        """
        if requires_other_tasks(eq_class.constraints):
            nearby = (node for node in self._view.nodes() if _is_eligible(node, eq_class.constraints))
            return any(fits(eq_class.amount, node.largest) for node in nearby)
        if not eq_class.nodes:
            return self._view.is_feasible(eq_class.amount, eq_class.constraints)
        self._invalidate_caches()
        key = (eq_class.amount, eq_class.constraints)
        count = self._feasible_counts.get(key)
        if count is None:
            eligible = self._eligible_nodes(eq_class.constraints).values()
            able, rule = [node for node in eligible if fits(eq_class.amount, node.largest)], rule_in(key[1])
            if members := eq_class.members:
                able = assign_nodes(members, able, lambda size, node: fits(size, node.largest))
            count = (
                rule.capacity(Counter(rule.domain_of(node.labels) for node in able)) if rule.is_mandatory else len(able)
            )
            self._feasible_counts[key] = count
        return count >= eq_class.nodes

    # --- Reservations

    def reserve(self, now: float, jobs: list[QueuedJob]) -> bool:
        """Plan when and where each of these waiting jobs will start, and which capacity to hold for it until then.

        `jobs` is ordered by rank, best first. Return whether the new plan may allow other jobs to start. The previous
        plan is updated incrementally.
        """
        before, old = self.holds, self.reservations
        keep = bool(old) and bool(jobs) and old[0].queued == jobs[0]
        if keep and len(old) == len(jobs) == 1 and self._last_window == self._window(now, old[0]):
            return False
        self.holds, self.reservations = {}, []
        former = {each.queued.job: each for each in old[1:]}
        taken: dict[str, Resources] = {}
        for position, queued in enumerate(jobs):
            reservation = (
                old[0] if keep and position == 0 else self._plan_reservation(queued, taken, former.get(queued.job))
            )
            self.reservations.append(reservation)
            shadow_s, nodes = self._last_window = self._window(now, reservation)
            held = NodeReservation(queued.job, queued.rank, shadow_s, queued.eq_class.amount)
            for name, amount in queued.eq_class.amounts_on(nodes).items():
                self.holds.setdefault(name, []).append(held if amount is held.amount else held._replace(amount=amount))
                taken[name] = taken[name] + amount if name in taken else amount
        self._changed.clear()
        return not keep or self._holds_relaxed(before)

    def pin(self, job: int, nodes: tuple[str, ...], since_s: float) -> None:
        """Pin a job's reservation to the nodes on which tasks are being preempted for it.

        Empty `nodes` removes the pin.
        """
        if nodes:
            self._pins[job] = nodes, since_s
        else:
            self._pins.pop(job, None)

    def _window(self, now: float, reservation: BackfillReservation) -> tuple[float, list[str]]:
        if reservation.queued.job in self._pins:
            nodes, since_s = self._pins[reservation.queued.job]
            return since_s, list(nodes)
        due_s, names = reservation.shadow_window()
        return max(now, due_s), names

    def _plan_reservation(
        self, queued: QueuedJob, taken: dict[str, Resources], reservation: BackfillReservation | None
    ) -> BackfillReservation:
        """Compute when each eligible node will have capacity for a waiting job, and return this backfill reservation.

        `taken` is the capacity on each node that is held for better-ranked jobs. The job's previous `reservation` is
        updated in place if its request has not changed.
        """
        eligible = self._eligible_nodes(queued.eq_class.constraints)
        names: Iterable[str] = self._changed
        if reservation is None or reservation.queued.eq_class != queued.eq_class:
            reservation, names = self._new_reservation(queued), eligible
        elif reservation.beside != taken:
            names = self._changed.union(name for name, _ in reservation.beside.items() ^ taken.items())
        reservation.queued, reservation.beside = queued, taken.copy()
        for name in names:
            self._update_node_time(reservation, name, eligible.get(name))
        return reservation

    def _new_reservation(self, queued: QueuedJob) -> BackfillReservation:
        if queued.eq_class.members:
            return ComponentReservation(queued, self._view, self._releases)
        is_confined = queued.eq_class.nodes and rule_in(queued.eq_class.constraints).is_mandatory
        return TopologyReservation(queued, self._view) if is_confined else BackfillReservation(queued)

    def _update_node_time(self, reservation: BackfillReservation, name: str, node: Node | None) -> None:
        """Update the time at which a node is expected to have capacity for a reserved job.

        `node` is None if the node is not eligible for the job.
        """
        if node is None:
            reservation.update(name, inf)
            return
        amount, held = reservation.queued.eq_class.amount, reservation.beside.get(name)
        reservation.update(name, self._releases.earliest_free_s(node, amount if held is None else amount + held))

    def _holds_relaxed(self, before: dict[str, list[NodeReservation]]) -> bool:
        """Return whether the capacity held for waiting jobs leaves more room for backfill than the holds `before` did.

        That is the case if a node with free capacity lost a hold, or the job that it is held for is now expected to
        start later.
        """
        for name, old in before.items():
            if name in self.free_nodes and old != (new := self.holds.get(name, [])):
                times = {each.job: each.shadow_s for each in new}
                if any(times.get(each.job, inf) > each.shadow_s for each in old):
                    return True
        return False

    # --- Placement

    def place(self, queued: QueuedJob, count: int, now: float) -> dict[str, int]:
        """Choose nodes for up to `count` tasks, or one gang, without delaying better-ranked jobs that hold capacity.

        Return the number of tasks for each node.
        """
        eq_class = queued.eq_class
        if len(self.free_nodes) < eq_class.nodes:
            return {}
        self.usable = self._usable_capacity(queued, now, now + eq_class.estimate_s)
        if len(self.usable) < max(1, eq_class.nodes):
            return {}
        if len(self.usable) == count == 1 and not eq_class.nodes:  # In a full cluster, there is usually no choice.
            return dict.fromkeys(self.usable, 1)
        held = {name for name in self.holds.keys() & self.usable.keys() if self.holds[name]}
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
            free = free - hold.amount
        return free

    def _usable_capacity(self, queued: QueuedJob, now: float, end_s: float) -> dict[str, Resources]:
        """Return the unreserved capacity of each node that can run its part of a job from now until `end_s`."""
        amount, constraints = queued.eq_class.amount, queued.eq_class.constraints
        cpu_milli, memory_bytes = amount.cpu_milli, amount.memory_bytes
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
            usable[node.name] = free
        return usable

    def _surplus(self, node: Node, holds: list[NodeReservation], now: float) -> Resources:
        """Return the part of a node's free capacity that the jobs of `holds` will not need at their shadow times."""
        surplus = node.free
        unheld = node.free
        for hold in holds:
            unheld = unheld - hold.amount
            at_shadow = unheld
            if not hold.amount.get(WHOLE_NODE):  # An exclusive job also needs the capacity that it did not request.
                at_shadow = unheld + self._releases.released_by(node, now, hold.shadow_s)
            surplus = _minimum(surplus, at_shadow)
        return surplus

    def _free_eligible_nodes(self, constraints: tuple[Constraint, ...]) -> Iterable[Node]:
        if not constraints:
            return self.free_nodes.values()
        if _depends_on_tasks(constraints):
            return (node for node in self.free_nodes.values() if first_unmet(constraints, node.labels) is None)
        eligible = self._eligible_nodes(constraints)
        return map(eligible.__getitem__, filter(eligible.__contains__, self.free_nodes))


def _is_eligible(node: Node, constraints: tuple[Constraint, ...]) -> bool:
    return node.usable and first_unmet(constraints, node.labels) is None


def _depends_on_tasks(constraints: tuple[Constraint, ...]) -> bool:
    return any(one.label == RUNNING_TAGS for each in constraints for one in (each, *each.others))


def _overlapping_holds(queued: QueuedJob, held: list[NodeReservation], end_s: float) -> list[NodeReservation]:
    """Return the holds of better-ranked jobs that start before `end_s`."""
    return [hold for hold in held if end_s > hold.shadow_s and hold.rank < queued.rank and hold.job != queued.job]


def _minimum(first: Resources, second: Resources) -> Resources:
    extra = tuple((name, min(amount, second.get(name))) for name, amount in first.extra)
    return Resources(min(first.cpu_milli, second.cpu_milli), min(first.memory_bytes, second.memory_bytes), extra)
