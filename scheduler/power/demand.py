"""Find the idle and the sleeping hosts that the waiting jobs and the spare capacity need.

The plan places the queue's jobs, in rank order, on the cluster as it will be after one boot time. A job takes a
sleeping host only if the other hosts cannot run it by then, and only if it can then start. The plan respects quotas and
the reservations of better-ranked jobs. Jobs that are held or wait for a dependency are not in the queue.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import cached_property
from itertools import chain, islice

from scheduler.model.power import PowerState
from scheduler.model.resources import NOTHING, Resources
from scheduler.model.settings import NODES
from scheduler.placement.affinity import counts_itself
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.engine import fit_count
from scheduler.placement.fit import first_unmet, fits, free_beside
from scheduler.placement.memory_need import peak_in, required_free
from scheduler.placement.node import Node
from scheduler.placement.topology import choose_gang_nodes
from scheduler.queue.backfill import BackfillPlan
from scheduler.queue.equivalence import EquivalenceClass, QueuedJob
from scheduler.queue.rank import job_of
from scheduler.queue.waitlist import Waitlist, WaitlistEntry

JOBS_MAX = 10_000
GROUPS_MAX = 200
"""The number of different requests that one plan considers. Identical jobs count as one request."""
JOB_REASON = "a waiting job needs it"
"""All users can read a host's reason, so it has no job ID."""
SPARE_REASON = "the spare capacity needs it"


class DemandPlan:
    """One plan. `wanted` maps each idle or standby host that it uses to the reason."""

    def __init__(self, view: ClusterView, plan: BackfillPlan, now: float, horizon_s: float) -> None:
        self._plan = plan
        self._now = now
        self._horizon_s = horizon_s
        self._view = view
        self._awake: dict[str, Node] = {}
        """The hosts with capacity that are awake or starting, or that the plan wakes, in the order of preference."""
        self._asleep: dict[str, Node] = {}
        self._left: dict[str, Resources] = {}
        self._drawn: dict[str, Resources] = {}
        self._served: set[int] = set()
        self._spare: dict[str, int] = {}
        """The spare capacity beyond the required amount, by resource."""
        self.wanted: dict[str, str] = {}

    @cached_property
    def _nodes(self) -> list[Node]:
        return sorted((node for node in self._view.nodes() if node.is_plannable), key=_preference)

    # --- Jobs

    def place_queue(self, waitlist: Waitlist, *, is_in_order: bool) -> None:
        """Place the queued jobs. With `is_in_order`, no job passes one that must wait."""
        for node in self._nodes if waitlist.queue else ():
            self._left[node.name] = node.free + self._plan.releases.released_by(node, self._now, self._horizon_s)
            if self._left[node.name].cpu_milli > 0:
                hosts = self._asleep if node.is_asleep else self._awake
                hosts[node.name] = node
        for entries, count in _groups(waitlist):
            for may_wake in (False, True):
                for entry in entries:
                    count -= self._place(waitlist, entry, count, may_wake=may_wake)
            if count and is_in_order:
                return

    def _place(self, waitlist: Waitlist, entry: WaitlistEntry, count: int, *, may_wake: bool) -> int:
        """Place up to `count` tasks or gangs in one partition, and return their number."""
        host_count = len(self._awake) + len(self._asleep) * may_wake
        if host_count < max(1, entry.queued.eq_class.nodes):
            return 0
        queued = waitlist.node_quotas.bounded(entry.queued, entry.pending)
        draws = entry.pending.draws
        if draws:
            drawn = tuple((quota, self._drawn.get(quota, NOTHING)) for quota, _ in draws)
            count = min(count, waitlist.quotas.units_beside(drawn, draws, queued.rank, entry.pending.estimate_s))
        if count <= 0 or queued.eq_class.not_before_s > self._horizon_s:
            return 0
        place = self._place_gangs if queued.eq_class.nodes else self._place_tasks
        placed = place(queued, count, may_wake)
        if placed:
            self._served.add(queued.job)
            for quota, amount in draws:
                self._drawn[quota] = self._drawn.get(quota, NOTHING) + amount * placed
        return placed

    def _place_tasks(self, queued: QueuedJob, count: int, may_wake: bool) -> int:
        amount = queued.eq_class.amount
        per_node = 1 if any(map(counts_itself, queued.eq_class.constraints)) else count
        candidates = {
            node.name: (node, min(per_node, fit_count(amount, capacity)))
            for node, capacity in self._candidates(queued, may_wake)
        }
        missing = count
        while missing and candidates:
            if may_wake:  # The host that takes the most tasks leaves the fewest to wake.
                name = max(candidates, key=lambda name: min(missing, candidates[name][1]))
            else:
                name = next(iter(candidates))
            node, slots = candidates.pop(name)
            tasks = min(missing, slots)
            self._take(node, amount * tasks)
            missing -= tasks
        return count - missing

    def _place_gangs(self, queued: QueuedJob, count: int, may_wake: bool) -> int:
        for placed in range(count):
            candidates = list(self._candidates(queued, may_wake))
            amounts = _gang_on_first(queued.eq_class, candidates)
            if not amounts:
                return placed
            for node, _ in candidates:
                if node.name in amounts:
                    self._take(node, amounts[node.name])
        return count

    def _candidates(self, queued: QueuedJob, may_wake: bool) -> Iterator[tuple[Node, Resources]]:
        """Yield each host that fits a task with its usable capacity. Hosts that must be woken come last."""
        eq_class = queued.eq_class
        peak_bytes = peak_in(eq_class.constraints)
        for node in chain(self._awake.values(), self._asleep.values() if may_wake else ()):
            capacity = self._left[node.name]
            needed = required_free(eq_class.amount, peak_bytes, node) if peak_bytes else eq_class.amount
            if not fits(needed, capacity) or first_unmet(eq_class.constraints, node.labels) is not None:
                continue
            for hold in self._plan.holds.get(node.name, ()):
                overlaps = self._horizon_s + eq_class.estimate_s > hold.shadow_s
                if overlaps and hold.job not in self._served and hold.restricts(queued):
                    capacity = free_beside(hold.amount, capacity)
            if fits(needed, capacity):
                yield node, capacity

    def _take(self, node: Node, amount: Resources) -> None:
        self._left[node.name] = free_beside(amount, self._left[node.name])
        self._asleep.pop(node.name, None)
        self._awake[node.name] = node
        if self._left[node.name].cpu_milli <= 0:
            del self._awake[node.name]
        self.wanted.setdefault(node.name, JOB_REASON)

    # --- Spare capacity

    def add_spare(self, spare: Mapping[str, float]) -> None:
        """Add the hosts that must wake, so that this capacity remains free after the queue's jobs have started."""
        self._spare = {name: -round(amount * 1000 if name == "cpu" else amount) for name, amount in spare.items()}
        for node in sorted(self._nodes, key=self._is_leaving) if spare else ():
            free = self._free(node)
            if self._is_leaving(node):
                if not any(free[name] > 0 > surplus for name, surplus in self._spare.items()):
                    continue
                self.wanted[node.name] = SPARE_REASON
            for name, amount in free.items():
                self._spare[name] += amount

    def give_up(self, node: Node) -> bool:
        """Remove an idle host from the plan and return True, unless a job or the spare capacity needs it."""
        free = self._free(node)
        if node.name in self.wanted or any(amount > max(0, self._spare[name]) for name, amount in free.items()):
            return False
        for name, amount in free.items():
            self._spare[name] -= amount
        return True

    def _is_leaving(self, node: Node) -> bool:
        return node.power.is_leaving and node.name not in self.wanted

    def _free(self, node: Node) -> dict[str, int]:
        """Return a host's part of the spare capacity."""
        left = self._left.get(node.name, node.free)
        free = {name: max(0, min(left.get(name), node.free.get(name))) for name in self._spare}
        if NODES in free:
            free[NODES] = int(node.name not in self.wanted and node.is_empty)
        return free


def _preference(node: Node) -> tuple[bool, bool, float, int]:
    """Order the hosts that are in use first, then the idle ones, and then the others by their ready time."""
    if node.usable:
        return False, node.is_idle, 0.0, node.keep_rank
    is_off = node.is_asleep
    return True, is_off, float(node.power is PowerState.STOPPING) if is_off else node.ready_s, node.keep_rank


def _groups(waitlist: Waitlist) -> Iterator[tuple[list[WaitlistEntry], int]]:
    """Yield the entries of the first of each group of identical jobs, with the group's number of tasks or gangs."""
    first_entries: dict[object, list[WaitlistEntry]] = {}
    counts = Counter[object]()
    for key in islice(waitlist.queue.jobs(), JOBS_MAX):
        entries = [entry for entry in waitlist.entries_of(job_of(key)) if entry.queued.key in waitlist.queue]
        group = tuple((entry.queued.eq_class, entry.pending.draws) for entry in entries)
        first_entries.setdefault(group, entries)
        counts[group] += entries[0].remaining
    return ((entries, counts[group]) for group, entries in islice(first_entries.items(), GROUPS_MAX))


def _gang_on_first(eq_class: EquivalenceClass, candidates: list[tuple[Node, Resources]]) -> dict[str, Resources]:
    """Place a gang on the fewest leading candidates, and return its amount on each node. It is empty if none fit."""
    capacities = {node.name: capacity for node, capacity in candidates}

    def among_first(count: int) -> dict[str, Resources]:
        nodes = [node for node, _ in candidates[:count]]
        if search := eq_class.search:
            return search.amounts(search.within(nodes, lambda node: capacities[node.name]))
        chosen = choose_gang_nodes(
            nodes, eq_class.nodes, eq_class.constraints, lambda size, node: fits(size, capacities[node.name])
        )
        return eq_class.amounts_on(node.name for node in chosen)

    if len(candidates) < eq_class.nodes or not among_first(len(candidates)):
        return {}
    fewest = bisect_left(range(len(candidates)), True, lo=eq_class.nodes, key=lambda count: bool(among_first(count)))
    return among_first(fewest)
