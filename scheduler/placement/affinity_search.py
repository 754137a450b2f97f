"""Place tasks under rules that depend on other tasks (near, apart, spread) and under soft preferences.

The engine's indexes cover only the static properties of nodes. Rules about running tasks are tested on each node that
the engine proposes. Preferences are first treated as mandatory. If no node satisfies all of them, they are dropped one
at a time, starting with the last.
"""

from __future__ import annotations

from collections.abc import Container, Mapping

import msgspec

from scheduler.model.job import Constraint
from scheduler.model.resources import Resources
from scheduler.placement.affinity import RUNNING_TAGS, counts_itself, is_satisfied
from scheduler.placement.engine import NO_NODES, PlacementEngine
from scheduler.placement.fit import first_unmet, fits
from scheduler.placement.node import Node


class ExcludedNodes:
    """A lazy set of the nodes that violate a rule, or that lack capacity for another task after those already
    `placed`.
    """

    def __init__(
        self,
        nodes: Mapping[str, Node],
        request: Resources,
        rules: tuple[Constraint, ...],
        avoid: Container[str] = NO_NODES,
        placed: Mapping[str, int] | None = None,
    ) -> None:
        self._nodes = nodes
        self._request = request
        self._counted = tuple(each for each in rules if counts_itself(each))
        self._rules = tuple(each for each in rules if not counts_itself(each))
        self._avoid = avoid
        self._placed = placed or {}

    def __contains__(self, name: object) -> bool:
        assert isinstance(name, str)
        node = self._nodes.get(name)
        if node is None or name in self._avoid or first_unmet(self._rules, node.labels) is not None:
            return True
        if not self._counted:
            return False
        more, runs = self._placed.get(name, 0), node.labels.get(RUNNING_TAGS, "")
        if more and not fits(self._request * (more + 1), node.free):
            return True
        return not all(is_satisfied(each, runs, more) for each in self._counted)


def static_constraints(constraints: tuple[Constraint, ...]) -> tuple[Constraint, ...]:
    """Return the mandatory constraints that do not depend on running tasks."""
    return tuple(each for each in constraints if not each.soft and not each.operator.depends_on_tasks)


def place_with_affinity(
    engine: PlacementEngine,
    nodes: Mapping[str, Node],
    request: Resources,
    constraints: tuple[Constraint, ...],
    count: int,
    seed: int,
    images: tuple[bytes, ...],
) -> dict[str, int]:
    """Choose nodes for up to `count` identical tasks, and return the number of tasks for each node.

    Unlike `PlacementEngine.place`, this supports affinity rules and soft constraints. Soft constraints are dropped one
    at a time, from the last, while tasks remain unplaced.
    """
    static = static_constraints(constraints)
    rules = tuple(each for each in constraints if each.operator.depends_on_tasks and not each.soft)
    preferences = [_as_mandatory(each) for each in constraints if each.soft]
    placements: dict[str, int] = {}
    while True:
        # Nodes that an earlier round used are full or at their limit.
        avoid = frozenset(placements)
        placed = _place_with_rules(engine, nodes, request, (static, (*rules, *preferences)), count, seed, images, avoid)
        placements |= placed
        count -= sum(placed.values())
        if not preferences or count <= 0:
            return placements
        preferences.pop()


def _place_with_rules(
    engine: PlacementEngine,
    nodes: Mapping[str, Node],
    request: Resources,
    constraints: tuple[tuple[Constraint, ...], tuple[Constraint, ...]],
    count: int,
    seed: int,
    images: tuple[bytes, ...],
    avoid: Container[str],
) -> dict[str, int]:
    """Choose nodes for up to `count` identical tasks, and return the number of tasks for each node.

    `constraints` is the pair (constraints on the node itself, further rules such as affinity). All are mandatory. If a
    rule also matches the job's own tasks, they are placed in rounds of at most one task per node.
    """
    static, rules = constraints
    if not any(counts_itself(each) for each in rules):
        return engine.place(request, static, count, seed, images, avoid=ExcludedNodes(nodes, request, rules, avoid))
    placements: dict[str, int] = {}
    while count > 0:
        excluded = ExcludedNodes(nodes, request, rules, avoid, placements)
        placed = engine.place(request, static, count, seed, images, per_node=1, avoid=excluded)
        if not placed:
            break
        for name in placed:
            placements[name] = placements.get(name, 0) + 1
        count -= len(placed)
    return placements


def _as_mandatory(constraint: Constraint) -> Constraint:
    return msgspec.structs.replace(constraint, soft=False)
