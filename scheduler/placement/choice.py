"""Choose the nodes for tasks and gangs. Home nodes, the queue leader and forecasts all use this search.

Mandatory constraints filter the nodes. Each preference in turn then narrows the remaining nodes, unless that would
leave none. The job's own preferences come before the built-in ones of `stages.py`. The placement policy chooses among
the rest. The engine's indexes cover only the static properties of nodes, so the other rules are tested on each node
that the engine proposes.
"""

import dataclasses
from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from dataclasses import dataclass, field

from msgspec.structs import replace

from scheduler.model.job import Constraint, Operator
from scheduler.model.resources import NOTHING, Resources
from scheduler.placement.affinity import RUNNING_TAGS, counts_itself, is_satisfied
from scheduler.placement.engine import NO_NODES, fit_count
from scheduler.placement.fit import first_unmet, fits, meets
from scheduler.placement.flexible import search_in
from scheduler.placement.memory_need import (
    headroom_slots,
    needed_bytes,
    peak_in,
    prefer_headroom,
    required_free,
    surplus_bytes,
)
from scheduler.placement.node import Node
from scheduler.placement.site_room import preferred_nodes, site_need
from scheduler.placement.stages import StagedSearch
from scheduler.placement.topology import choose_gang_nodes, rule_in

COMPARED_MAX = 64
Rules = tuple[Constraint, ...]


def static_constraints(constraints: Rules) -> Rules:
    """Return the mandatory constraints that do not depend on running tasks."""
    return tuple(rule for rule in constraints if not rule.soft and not rule.operator.depends_on_tasks)


def unmet_preferences(constraints: Rules, node: Node) -> tuple[bool, ...]:
    """Return a sort key that orders nodes by a job's preferences. The smallest key is best."""
    return tuple(not _node_meets(rule, node) for rule in constraints if rule.soft)


def _node_meets(rule: Constraint, node: Node) -> bool:
    if size_bytes := needed_bytes(rule):
        return node.headroom.memory_bytes >= size_bytes
    return meets(rule, node.labels)


@dataclass(slots=True)
class _Excluded:
    """A lazy set of node names."""

    is_eligible: Callable[[str], bool]

    def __contains__(self, name: object) -> bool:
        return not self.is_eligible(str(name))


@dataclass(slots=True)
class NodeChoice:
    """One search for nodes. Its rules count the tasks that it has already placed. It claims no capacity."""

    engine: StagedSearch
    nodes: Mapping[str, Node]
    request: Resources
    constraints: Rules
    seed: int
    images: tuple[bytes, ...] = ()
    avoid: Container[str] = NO_NODES
    usable: Mapping[str, Resources] | None = None
    """The eligible nodes on which the request fits beside the queue's reservations, with that capacity.

    None allows the free capacity of all nodes.
    """
    held: Collection[str] = NO_NODES
    """The usable nodes that have a reservation. They are the last preference, which saves the others for long jobs."""
    _placed: Counter[str] = field(default_factory=Counter)
    _original: dict[str, tuple[Resources, int]] = field(default_factory=dict)
    """The free capacity and the surplus that nodes had before this search tentatively placed tasks on them."""
    _headroom_slots: dict[str, int] = field(default_factory=dict)
    """The number of evicted tasks for which nodes had headroom when the search began."""

    def place(self, count: int, per_node: int, values_of: Callable[[str], Iterable[str]]) -> dict[str, int]:
        """Return the number of tasks for each node. `values_of` lists a label's values on the feasible nodes."""
        names = self._few_candidates() if count == 1 else ()
        if names:
            best_node = min(map(self.nodes.__getitem__, names), key=self._sort_key)
            return {best_node.name: 1}
        try:
            self._place_in_batches(count, per_node, values_of)
        finally:
            self._restore_nodes()
        return dict(self._placed)

    def _place_in_batches(self, count: int, per_node: int, values_of: Callable[[str], Iterable[str]]) -> None:
        static = static_constraints(self.constraints)
        dynamic = [rule for rule in self.constraints if rule not in static]
        is_spread = any(rule.operator is Operator.EVEN for rule in dynamic)
        need_bytes = max(map(needed_bytes, dynamic), default=0)
        while count > 0:
            current = tuple(self._after_placed(rule, values_of) for rule in dynamic)
            rules = self._satisfiable(static, current, per_node)
            batch_size = 1 if is_spread else count
            batch_per_node = 1 if any(map(counts_itself, rules)) else per_node
            batch = self.engine.place(
                self.request,
                static,
                batch_size,
                self.seed,
                self.images,
                per_node=batch_per_node,
                avoid=self._excluded(rules, per_node),
            )
            if not batch:
                break
            for name, proposed in batch.items():
                tasks = min(proposed, self._slots(name, per_node))
                if need_bytes:
                    tasks = min(tasks, max(1, self.nodes[name].headroom.memory_bytes // need_bytes))
                self._placed[name] += tasks
                count -= tasks
                if count:
                    self._take(self.nodes[name], tasks)

    def _take(self, node: Node, tasks: int) -> None:
        """Reduce a node's capacity tentatively, so that all stages account for the tasks placed so far."""
        self._original.setdefault(node.name, (node.free, node.surplus_bytes))
        node.free -= self.request * tasks
        node.add_surplus(surplus_bytes(self.constraints, self.request.memory_bytes) * tasks)
        self.engine.update_free(node)

    def _restore_nodes(self) -> None:
        for name, (free, surplus) in self._original.items():
            node = self.nodes[name]
            node.free = free
            node.add_surplus(surplus - node.surplus_bytes)
            self.engine.update_free(node)

    def best(self, count: int) -> list[str]:
        """Return up to `count` nodes on which one task fits, best first."""
        static = static_constraints(self.constraints)
        dynamic = tuple(rule for rule in self.constraints if rule not in static)
        if not dynamic and self.usable is None:
            return self.engine.best(self.request, static, self.seed, self.images, count=count, avoid=self.avoid)
        while len(self._placed) < count:
            excluded = self._excluded(self._satisfiable(static, dynamic, per_node=1), per_node=1)
            missing = count - len(self._placed)
            names = self.engine.best(self.request, static, self.seed, self.images, count=missing, avoid=excluded)
            if not names:
                break
            self._placed.update(names)
        return list(self._placed)

    def gang(self, count: int) -> list[str]:
        """Return the `count` nodes of a gang, or [] if it does not fit. `request` is the amount for one node.

        For a flexible gang, both are minimums.
        """
        if names := self._single_node():
            return names
        if self.usable is None:
            candidates = [node for node in self.nodes.values() if self._can_join_gang(node)]
        else:
            candidates = [self.nodes[name] for name in self.usable if name not in self.avoid]
        if len(candidates) < count:
            return []
        candidates.sort(key=self._sort_key)
        if any(rule.soft for rule in self.constraints):
            candidates.sort(key=lambda node: unmet_preferences(self.constraints, node))
        chosen = self._gang_among(candidates, count)
        # The topology ignores the order across domains, so it is applied to the preferred nodes alone if they suffice.
        for rule in self.constraints:
            if chosen and rule.soft:
                preferred = [node for node in candidates if _node_meets(rule, node)]
                better = self._gang_among(preferred, count)
                if better:
                    candidates = preferred
                    chosen = better
        if chosen and not self.engine.has_one_stage:
            chosen = self._gang_in_earliest_stage(candidates, chosen)
        return [node.name for node in chosen]

    def _single_node(self) -> list[str]:
        """Return the best node that holds a whole flexible gang, if any. The indexes find it without a scan."""
        search = search_in(self.constraints)
        if search is None or search.rule.is_mandatory:
            return []
        shape = search.shape
        counts = shape.counts
        if counts.nodes_min > 1 or counts.prefer_most_nodes or counts.tasks > shape.tasks_per_node_max:
            return []
        constraints = tuple(rule for rule in self.constraints if rule.operator is not Operator.SHAPE)
        return dataclasses.replace(self, request=shape.total(1), constraints=constraints).best(1)

    def _gang_among(self, candidates: list[Node], count: int) -> list[Node]:
        if search := search_in(self.constraints):
            return [self.nodes[name] for name in search.within(candidates, lambda node: self._capacity(node.name))]
        return choose_gang_nodes(candidates, count, self.constraints, self._has_capacity)

    def _gang_in_earliest_stage(self, candidates: list[Node], chosen: list[Node]) -> list[Node]:
        """Return nodes of an earlier stage than `chosen`, if they suit the job's topology and preferences as well."""
        topology = rule_in(self.constraints)

        def drawbacks(nodes: list[Node]) -> tuple[int, int]:
            domains = {topology.domain_of(node.labels) for node in nodes}
            unmet_count = sum(unmet_preferences(self.constraints, node).count(True) for node in nodes)
            return len(domains), unmet_count

        stages = {node.name: self.engine.stage_of(self.request, node) for node in candidates}
        for stage in range(max(stages[node.name] for node in chosen)):
            preferred = [node for node in candidates if stages[node.name] <= stage]
            better = self._gang_among(preferred, len(chosen))
            if len(better) == len(chosen) and drawbacks(better) <= drawbacks(chosen):
                return better
        return chosen

    def _few_candidates(self) -> Collection[str]:
        """Return the candidates for one task if only their scores matter, and comparing them beats an index search."""
        if self.usable is None or self.avoid is not NO_NODES or not self.engine.ranks_by_level:
            return ()
        names = self.held if self.held and self.engine.has_one_stage else self.usable
        if len(names) > COMPARED_MAX or any(rule.soft for rule in self.constraints):
            return ()
        return names

    def _can_join_gang(self, node: Node) -> bool:
        if not node.usable or node.name in self.avoid or not self._has_capacity(self.request, node):
            return False
        return first_unmet(self.constraints, node.labels) is None

    def _sort_key(self, node: Node) -> tuple[int, bool, float, int]:
        stage, level, ring = self.engine.sort_key(self.request, node, self.seed, self.images)
        return stage, node.name not in self.held, level, ring

    def _has_capacity(self, amount: Resources, node: Node) -> bool:
        needed = required_free(amount, peak_in(self.constraints), node)
        return fits(needed, self._capacity(node.name))

    def _capacity(self, name: str) -> Resources:
        """Return the capacity that the job could use on a node when the search began."""
        if self.usable is not None:
            return self.usable.get(name, NOTHING)
        if name in self._original:
            free, _ = self._original[name]
            return free
        return self.nodes[name].free

    def _slots(self, name: str, per_node: int) -> int:
        """Return the number of further tasks that a node can receive."""
        slots = fit_count(self.request, self._capacity(name))
        if peak_bytes := peak_in(self.constraints):
            if name not in self._headroom_slots:
                self._headroom_slots[name] = headroom_slots(self.request, peak_bytes, self.nodes[name])
            slots = min(slots, self._headroom_slots[name])
        return min(slots, per_node or slots) - self._placed[name]

    def _satisfiable(self, static: Rules, dynamic: Rules, per_node: int) -> Rules:
        """Return the mandatory rules, and each preference that some node meets together with the earlier ones."""
        rules = tuple(rule for rule in dynamic if not rule.soft)
        for preference in (rule for rule in dynamic if rule.soft):
            if size_bytes := needed_bytes(preference):
                # If no node covers the need, the one with the most headroom comes closest.
                most_bytes = self.engine.most_headroom_bytes(self.request, static, self._excluded(rules, per_node))
                rules += (prefer_headroom(min(size_bytes, most_bytes)),)
            elif size_bytes := site_need(preference):
                rules += (self._best_for_site(static, self._excluded(rules, per_node), size_bytes),)
            elif self._first_stage(static, (*rules, preference), per_node) is not None:
                rules += (preference,)
        if self.held:
            on_held = (*rules, Constraint("node", Operator.IN, tuple(self.held), soft=True))
            stage = self._first_stage(static, on_held, per_node)
            if stage is not None and (stage == 0 or stage == self._first_stage(static, rules, per_node)):
                return on_held
        return rules

    def _best_for_site(self, static: Rules, excluded: _Excluded, need_bytes: int) -> Constraint:
        usable = (node for node in self.nodes.values() if node.usable and node.name not in excluded)
        nodes = preferred_nodes((node for node in usable if first_unmet(static, node.labels) is None), need_bytes)
        return Constraint("node", Operator.IN, tuple(node.name for node in nodes), soft=True)

    def _first_stage(self, static: Rules, rules: Rules, per_node: int) -> int | None:
        """Return the stage of the best node that meets the rules, or None if no node does."""
        excluded = self._excluded(rules, per_node)
        names = self.engine.best(self.request, static, self.seed, self.images, count=1, avoid=excluded)
        if not names:
            return None
        return self.engine.stage_of(self.request, self.nodes[names[0]])

    def _excluded(self, rules: Rules, per_node: int) -> _Excluded:
        def is_eligible(name: str) -> bool:
            if name in self.avoid or self._slots(name, per_node) <= 0:
                return False
            return all(self._meets(rule, self.nodes[name]) for rule in rules)

        return _Excluded(is_eligible)

    def _meets(self, rule: Constraint, node: Node) -> bool:
        if counts_itself(rule):
            return is_satisfied(rule, node.labels.get(RUNNING_TAGS, ""), self._placed[node.name])
        return _node_meets(rule, node)

    def _after_placed(self, rule: Constraint, values_of: Callable[[str], Iterable[str]]) -> Constraint:
        """Update a spread rule, which lists the label values with the fewest tasks, for the tasks placed so far.

        The other values are assumed to have one more task. The home node has the exact counts, and enforces them.
        """
        if rule.operator is not Operator.EVEN or not self._placed:
            return rule
        counts = dict.fromkeys(values_of(rule.label), 1) | dict.fromkeys(rule.values, 0)
        for name, tasks in self._placed.items():
            value = self.nodes[name].labels.get(rule.label, "")
            if value in counts:
                counts[value] += tasks
        fewest = min(counts.values(), default=0)
        return replace(rule, values=tuple(value for value, tasks in counts.items() if tasks == fewest))
