"""Assign nodes to the members of a heterogeneous gang, whose components have different sizes.

The job's own request is a lower bound for every member. The sizes travel with the job's constraints, like a topology
rule (see `topology.py`). A choice of nodes for such a gang is always in rank order.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from math import inf

from scheduler.model.allocated import component_requests
from scheduler.model.job import Constraint, JobSpec, Operator
from scheduler.model.resources import Resources
lazy from scheduler.placement.node import Node

Members = tuple[Resources, ...]
"""The request on each node of a gang, in rank order. It is empty unless the gang is heterogeneous."""


def component_constraints(spec: JobSpec) -> tuple[Constraint, ...]:
    """Return the constraint that carries the sizes of a job's components, or () if the job has none."""
    if spec.gang is None or not spec.gang.components:
        return ()
    values = []
    for nodes, request in component_requests(spec):
        amounts = [f"{name}={amount}" for name, amount in request.items()]
        values.append(" ".join([str(nodes), *amounts]))
    return (Constraint("node", Operator.SIZES, tuple(values)),)


def members_in(constraints: Iterable[Constraint]) -> Members:
    """Return the sizes that `component_constraints` added to a job's constraints."""
    for constraint in constraints:
        if constraint.operator is Operator.SIZES:
            return _decode(constraint.values)
    return ()


@lru_cache(maxsize=256)
def _decode(values: tuple[str, ...]) -> Members:
    members: list[Resources] = []
    for nodes, *words in map(str.split, values):
        amounts = []
        for word in words:
            name, _, amount = word.rpartition("=")
            amounts.append((name, int(amount)))
        (_, cpu_milli), (_, memory_bytes), *extra = amounts
        members += [Resources(cpu_milli, memory_bytes, tuple(extra))] * int(nodes)
    return tuple(members)


def assign_nodes(
    members: Members, candidates: Iterable[Node], can_run: Callable[[Resources, Node], bool]
) -> list[Node]:
    """Return a different node for each member, or [] if that is impossible. `candidates` are ordered best first."""
    matching = _Matching(members)
    for node in candidates:
        sizes = [size for size in matching.assigned if can_run(size, node)]
        if sizes and matching.offer(node, sizes):
            return matching.in_rank_order()
    return []


def earliest_assignment(
    members: Members, candidates: Iterable[Node], free_s: Callable[[Resources, Node], float]
) -> tuple[float, list[Node]]:
    """Return the earliest time at which all members have a node, and those nodes. Return (inf, []) if there is none.

    `free_s` returns the time at which a node has capacity for a member.
    """
    nodes = list(candidates)
    times = {(size, node.name): free_s(size, node) for size in set(members) for node in nodes}
    deadlines = sorted(set(times.values()) - {inf})
    best: tuple[float, list[Node]] = inf, []
    # Bisect for the earliest deadline at which an assignment exists.
    low = 0
    high = len(deadlines)
    while low < high:
        middle = (low + high) // 2
        able = {key for key, time_s in times.items() if time_s <= deadlines[middle]}
        if chosen := assign_nodes(members, nodes, lambda size, node, able=able: (size, node.name) in able):  # type: ignore[misc]
            best = (deadlines[middle], chosen)
            high = middle
        else:
            low = middle + 1
    return best


class _Matching:
    """A bipartite matching of nodes to sizes, which grows by augmenting paths.

    A greedy choice is not enough, because it could give the only GPU node to a member that needs no GPU.
    """

    def __init__(self, members: Members) -> None:
        self._members = members
        self._missing = {size: members.count(size) for size in dict.fromkeys(members)}
        self.assigned: dict[Resources, list[Node]] = {size: [] for size in self._missing}
        self._sizes: dict[str, Sequence[Resources]] = {}
        self._saturated: set[Resources] = set()
        """The sizes from which no augmenting path exists. Adding nodes never changes that."""

    def offer(self, node: Node, sizes: Sequence[Resources]) -> bool:
        """Use a node that can run these sizes if that helps. Return whether all members now have a node."""
        self._sizes[node.name] = sizes
        # For each size that the search has reached: the node that it would get, and the size that has the node now.
        moves: dict[Resources, tuple[Node, Resources | None]] = {
            size: (node, None) for size in sizes if size not in self._saturated
        }
        queue = deque(moves)
        while queue:
            size = queue.popleft()
            if self._missing[size]:
                self._augment(size, moves)
                return not any(self._missing.values())
            for assigned_node in self.assigned[size]:
                reached = [other_size for other_size in self._sizes[assigned_node.name] if other_size not in moves]
                moves |= dict.fromkeys(reached, (assigned_node, size))
                queue += reached
        self._saturated.update(moves)
        return False

    def _augment(self, last: Resources, moves: dict[Resources, tuple[Node, Resources | None]]) -> None:
        self._missing[last] -= 1
        size: Resources | None = last
        while size is not None:
            node, source = moves[size]
            self.assigned[size].append(node)
            if source is not None:
                self.assigned[source] = [other for other in self.assigned[source] if other is not node]
            size = source

    def in_rank_order(self) -> list[Node]:
        remaining = {size: iter(nodes) for size, nodes in self.assigned.items()}
        return [next(remaining[size]) for size in self._members]
