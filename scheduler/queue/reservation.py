"""Compute when and where a waiting job is expected to start.

Each node can run its share of the job either now, or once enough of its tasks have finished according to their
estimates. The *shadow time* is the earliest time at which enough nodes can do so. The job's holds go on the nodes that
become free last before that time, so that nodes which are free now stay usable.

Where a better-ranked job holds a node, the job runs beside it, after it, or in the *gap* before it.
"""

from bisect import bisect_left
from collections.abc import Iterable, Mapping
from itertools import accumulate
from math import inf
from typing import NamedTuple

from sortedcontainers import SortedList

from scheduler.model.layout import NO_SLOTS
from scheduler.model.resources import Resources
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.components import earliest_assignment
from scheduler.placement.fit import first_unmet, free_beside, needed_beside
from scheduler.placement.flexible import Opening, Shares
from scheduler.placement.memory_need import peak_in, required_free
from scheduler.placement.node import Node
from scheduler.placement.topology import choose_nodes, rule_in, shortest_prefix
from scheduler.queue.equivalence import EquivalenceClass, QueuedJob
from scheduler.queue.rank import Rank
from scheduler.queue.releases import ReleaseEstimates
from scheduler.queue.scopes import Scope

Window = tuple[float, list[str]]
"""A shadow time, and the nodes to hold."""
Slot = tuple[float, str]
"""The time at which a node can run its share of the job, and the node's name."""

SIMULTANEOUS_S = 0.02
"""Releases within this interval count as simultaneous. A gang's members exit together, apart from message delays."""

_LAST = "\U0010ffff"
"""The highest code point, which sorts after every node name."""


class NodeReservation(NamedTuple):
    """The capacity that a reservation holds on one node, starting at its shadow time."""

    job: int
    rank: Rank
    shadow_s: float
    amount: Resources
    end_s: float
    is_deferred: bool = False

    def restricts(self, queued: QueuedJob) -> bool:
        """Return whether a job must not delay this hold."""
        if self.is_deferred and queued.eq_class.overtakes_deferred:
            return False
        return self.rank < queued.rank and (self.job != queued.job or queued.has_sizes)


class BackfillReservation:
    """One job's reservation: the time at which each node can run its share, and the nodes to hold.

    `all_holds` has the current holds of all jobs, by node.
    """

    def __init__(
        self,
        queued: QueuedJob,
        scope: Scope,
        view: ClusterView,
        releases: ReleaseEstimates,
        all_holds: Mapping[str, list[NodeReservation]],
        *,
        uses_gaps: bool,
    ) -> None:
        self.queued = queued
        self._view = view
        self._releases = releases
        self._all_holds = all_holds
        self._uses_gaps = uses_gaps
        self.needed = max(1, queued.eq_class.nodes)
        self.holds: dict[str, NodeReservation] = {}
        self.held_window: Window | None = None
        """The window from which `holds` was derived."""
        self.reset(scope)

    def reset(self, scope: Scope) -> None:
        """Discard the times of all nodes."""
        self.scope = scope
        self.stale = scope.nodes
        """The nodes whose times must be computed again."""
        self.valid_until_s = inf
        """The time at which a gap becomes too short for the job."""
        self.times: dict[str, float] = {}
        self._slots: SortedList[Slot] = SortedList()
        self._gaps: dict[str, float] = {}
        """The latest start on each node whose time relies on a gap."""
        self._missed_gaps: set[str] = set()
        """The nodes with a gap that closes before the other nodes of a gang are free."""
        self._start_s = -inf
        self._window: Window | None = None

    def update(self, now: float, names: Iterable[str]) -> None:
        """Compute the times of these nodes again, and discard the gaps that close before the job can start."""
        self._start_s = now
        for name in (*names, *self._missed_gaps):
            self._update_node(name)
        self._missed_gaps.clear()
        while self._gaps:
            self._start_s = max(self._start_s, self.due_s)
            missed = [name for name, latest_s in self._gaps.items() if latest_s < self._start_s]
            if not missed:
                break
            self._missed_gaps.update(missed)
            for name in missed:
                self._update_node(name)
        self.valid_until_s = min(self._gaps.values(), default=inf)

    def add_node(self, name: str, start_s: float) -> bool:
        """Add one node if the job can start there at `start_s`, and return whether it can. This replaces `update`."""
        self._start_s = start_s
        self._update_node(name)
        if self.times.get(name, inf) > start_s:
            self._plan_node(name, None)
        return name in self.times

    def tasks_on(self, node: Node, count: int) -> int:
        """Return how many of `count` tasks can start on the node that was added last."""
        amount = self.queued.eq_class.amount
        return bisect_left(
            range(1, count + 1), True, key=lambda tasks: self._free_s(amount * tasks, node) > self._start_s
        )

    def on_first(self, added: Iterable[Node]) -> dict[str, Resources]:
        """Return a gang's amounts on as few of the first nodes as possible, or none. Iterating must add each node."""
        start_s = -inf
        next_try = self.needed
        for count, _ in enumerate(added, 1):
            start_s = max(start_s, self._start_s)
            if count >= next_try:
                if self.due_s <= start_s:
                    break
                next_try += 1 + (count - self.needed) // 8  # A try can be a search among all nodes so far.
        return self.amounts_on(self.shadow_window()[1]) if self.due_s <= start_s else {}

    def _update_node(self, name: str) -> None:
        self._gaps.pop(name, None)
        node = self._view.get(name)
        if node is None or not node.is_plannable:
            self._plan_node(name, None)
        elif self.scope.is_exact or first_unmet(self.queued.eq_class.constraints, node.labels) is None:
            self._plan_node(name, node)
        else:
            self._plan_node(name, None)

    def _plan_node(self, name: str, node: Node | None) -> None:
        """Record when the job can use a node. `node` is None if it never can."""
        self._set_time(name, inf if node is None else self._free_s(self.queued.eq_class.amount, node))

    def _free_s(self, amount: Resources, node: Node) -> float:
        """Return when the job can take `amount` on a node without delaying a better-ranked job."""
        amount = required_free(amount, peak_in(self.queued.eq_class.constraints), node)
        time_s = max(self._releases.earliest_free_s(node, amount), self.scope.not_before_s, node.usable_from_s)
        if node.name not in self._all_holds:
            return time_s
        ahead = [hold for hold in self._all_holds[node.name] if hold.restricts(self.queued)]
        while ahead and time_s < inf:
            start_s = max(time_s, self._start_s)
            overlapping = [hold for hold in ahead if self._latest_start_s(hold) < start_s and hold.end_s > time_s]
            needed = needed_beside([hold.amount for hold in overlapping], amount)
            all_fit_s = self._releases.earliest_free_s(node, needed)
            if all_fit_s <= time_s:
                self._note_gaps(node.name, ahead, start_s)
                break
            time_s = min(all_fit_s, *(hold.end_s for hold in overlapping))
        return time_s

    def _latest_start_s(self, hold: NodeReservation) -> float:
        """Return the last time at which the job can start in the gap before a hold."""
        if self._uses_gaps or hold.is_deferred:
            return hold.shadow_s - self.queued.eq_class.estimate_s
        return -inf

    def _note_gaps(self, name: str, ahead: list[NodeReservation], start_s: float) -> None:
        for hold in ahead:
            latest_s = self._latest_start_s(hold)
            if start_s <= latest_s:
                self._gaps[name] = min(latest_s, self._gaps.get(name, inf))

    def _set_time(self, node: str, time_s: float) -> None:
        """Record when a node is expected to have capacity for its part of the job. Infinity removes the node."""
        old = self.times.get(node, inf)
        if old == time_s:
            return
        self._window = None
        if old < inf:
            self._slots.remove((old, node))
        if time_s < inf:
            self.times[node] = time_s
            self._slots.add((time_s, node))
        else:
            self.times.pop(node, None)

    @property
    def ready(self) -> bool:
        """Whether enough nodes have capacity to start the job now."""
        return self.due_s == -inf

    @property
    def due_s(self) -> float:
        """The time at which enough nodes are expected to have capacity for the job, or infinity if never."""
        if len(self._slots) >= self.needed:
            last_node_free_s: float = self._slots[self.needed - 1][0]
            return last_node_free_s
        return inf

    def shadow_window(self) -> Window:
        """Return the job's expected start time (the shadow time) and the nodes on which to hold capacity for it.

        The nodes are those that become free last before that time, so that nodes that are free earlier can run other
        jobs. Nodes that become free within `SIMULTANEOUS_S` of each other count as simultaneous, at the latest of their
        times.
        """
        if self._window is None:
            self._window = self._find_window()
        return self._window

    def amounts_on(self, names: list[str]) -> dict[str, Resources]:
        """Return the capacity to hold on the nodes of `shadow_window`, or on those to which the job is pinned."""
        return self.queued.eq_class.amounts_on(names)

    def _find_window(self) -> Window:
        due_s = self.due_s
        if due_s == inf:
            return inf, []
        end = self._slots.bisect_right((due_s + SIMULTANEOUS_S, _LAST))
        selected = self._slots[end - self.needed : end]
        shadow_s, _ = selected[-1]
        return shadow_s, [name for _, name in selected]


class TopologyReservation(BackfillReservation):
    """The reservation of a gang that may span only a limited number of racks or switches, or needs particular nodes."""

    @property
    def due_s(self) -> float:
        shadow_s, _ = self.shadow_window()
        return shadow_s

    def _find_window(self) -> Window:
        candidates = (self._view.get(name) for _, name in self._slots)
        nodes = (node for node in candidates if node is not None)
        rule = rule_in(self.queued.eq_class.constraints)
        prefix = shortest_prefix(nodes, self.needed, rule)
        chosen = [node.name for node in choose_nodes(prefix[::-1], self.needed, rule)]
        return max((self.times[name] for name in chosen), default=inf), chosen


class ComponentReservation(BackfillReservation):
    """The reservation of a heterogeneous gang. A node's time depends on the member, so it is computed on demand."""

    def _set_time(self, node: str, time_s: float) -> None:
        super()._set_time(node, time_s)
        self._window = None  # The time for a larger member may have changed, even if `time_s` has not.

    @property
    def due_s(self) -> float:
        shadow_s, _ = self.shadow_window()
        return shadow_s

    def _find_window(self) -> Window:
        nodes = filter(None, (self._view.get(name) for _, name in reversed(self._slots)))
        due_s, chosen = earliest_assignment(self.queued.eq_class.members, nodes, self._free_s)
        return due_s, [node.name for node in chosen]


class FlexibleReservation(BackfillReservation):
    """The reservation of a flexible gang. Each node has several times, at which it can take ever more tasks."""

    def reset(self, scope: Scope) -> None:
        super().reset(scope)
        search = self.queued.eq_class.search
        assert search is not None
        self._search = search
        self._by_node: dict[str, list[Opening]] = {}
        self._openings: SortedList[Opening] = SortedList()
        self._shares: Shares = {}

    def _plan_node(self, name: str, node: Node | None) -> None:
        old = self._by_node.get(name, [])
        new = self._openings_of(node) if node is not None else []
        if new != old:
            for opening in old:
                self._openings.remove(opening)
            for opening in new:
                self._openings.add(opening)
            self.times.pop(name, None)
            if new:
                self.times[name], _, _ = new[0]
            self._by_node[name] = new
            self._window = None

    def _openings_of(self, node: Node) -> list[Opening]:
        shape = self._search.shape
        releases = self._releases.releases(node)
        openings = self._search.openings(node, releases)
        ahead = [hold for hold in self._all_holds.get(node.name, ()) if hold.restricts(self.queued)]
        if not ahead:
            not_before_s = max(self.scope.not_before_s, node.usable_from_s)
            return [(max(time_s, not_before_s), name, slots) for time_s, name, slots in openings]
        # The job can also use what the better-ranked jobs leave.
        candidates = {slots for _, _, slots in openings}
        for capacity in accumulate((released for _, released in releases), initial=node.free):
            left = capacity
            for hold in ahead:
                left = free_beside(hold.amount, left)
                candidates.add(shape.slots(left))
        times = {slots: self._free_s(shape.amount(slots), node) for slots in sorted(candidates - {NO_SLOTS})}
        return [(time_s, node.name, slots) for slots, time_s in times.items() if time_s < inf]

    @property
    def due_s(self) -> float:
        shadow_s, _ = self.shadow_window()
        return shadow_s

    def _find_window(self) -> Window:
        due_s, self._shares = self._search.earliest(self._openings, self._view.get)
        return due_s, list(self._shares)

    def amounts_on(self, names: list[str]) -> dict[str, Resources]:
        _, planned_names = self.shadow_window()
        if names is planned_names:
            return self._search.amounts(self._shares)
        # The layout on pinned nodes depends on what is freed there, so they are held for their largest shares.
        nodes = filter(None, map(self._view.get, names))
        return self._search.amounts({node.name: self._search.shape.slots(node.largest) for node in nodes})


def reservation_type(eq_class: EquivalenceClass) -> type[BackfillReservation]:
    if eq_class.search:
        return FlexibleReservation
    if eq_class.members:
        return ComponentReservation
    is_confined = eq_class.nodes and rule_in(eq_class.constraints).is_mandatory
    return TopologyReservation if is_confined else BackfillReservation
