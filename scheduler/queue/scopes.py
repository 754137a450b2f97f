"""Compute the *scope* of a waiting job, which is the set of nodes that it could use.

Partitions, constraints and reservations select nodes by their labels. GPU types and large requests select them by their
size. The rest of the queue works only with the resulting sets, so it treats all of these alike, however they overlap.

A set of nodes is an integer with one bit for each node. Scopes include unreachable and cordoned nodes, so that such a
change does not regroup the waiting jobs.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import accumulate
from math import inf
from operator import or_
from typing import NamedTuple

from scheduler.model.gpu_packing import gpus_fit, needs_of
from scheduler.model.gpus import Extra, without_internal
from scheduler.model.job import Constraint
from scheduler.model.report import Report
from scheduler.model.resources import NOTHING, Resources
from scheduler.placement.affinity import RUNNING_TAGS
from scheduler.placement.choice import static_constraints
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.fit import first_unmet, fits
from scheduler.placement.memory_need import peak_in
from scheduler.placement.node import Node
from scheduler.placement.topology import rule_in
from scheduler.queue.equivalence import EquivalenceClass

NodeSet = int
MATCHING_CACHE_MAX = 10_000
RESIZES_COMPARED_MAX = 8
"""If more nodes change their size at once, recomputing all scopes is cheaper than finding the affected ones."""


class Scope(NamedTuple):
    """The nodes that the jobs of one class could use."""

    nodes: NodeSet
    """The nodes on which a job fits once their batch tasks have finished."""
    by_preemption: NodeSet = 0
    """For a job that may preempt, the nodes on which it fits if their services stop too."""
    victims: tuple[str, ...] = ()
    """See `EquivalenceClass.victims`."""
    is_exact: bool = True
    """False if affinity, topology or headroom rules, or the components of a gang, may exclude some of the nodes."""
    not_before_s: float = -inf
    """See `EquivalenceClass.not_before_s`."""


class _Profile(NamedTuple):
    """The properties of a node that scopes depend on."""

    labels: Mapping[str, str]
    largest: Resources
    attainable: Resources
    """The capacity that is free once all tasks with an expected end have finished."""


class _SizeIndex:
    """Finds the nodes that are large enough for a request, with one binary search for each resource."""

    def __init__(self, sizes: Iterable[tuple[NodeSet, Resources]]) -> None:
        by_dimension: dict[str, dict[int, NodeSet]] = {}
        self._by_gpus: dict[Extra, NodeSet] = {}
        for bit, size in sizes:
            self._by_gpus[size.extra] = self._by_gpus.get(size.extra, 0) | bit
            for dimension, amount in size.items():
                by_amount = by_dimension.setdefault(dimension, {})
                by_amount[amount] = by_amount.get(amount, 0) | bit
        self._steps: dict[str, tuple[list[int], list[NodeSet]]] = {}
        """For each resource, the sorted sizes, and the nodes that have at least each size, followed by an empty set."""
        for dimension, by_amount in by_dimension.items():
            amounts = sorted(by_amount)
            largest_first = (by_amount[amount] for amount in reversed(amounts))
            at_least = list(accumulate(largest_first, or_, initial=0))
            self._steps[dimension] = amounts, at_least[::-1]

    def fitting(self, eq_class: EquivalenceClass, nodes: NodeSet) -> NodeSet:
        """Return those of `nodes` that are large enough for a job, or none if they are too few for a gang."""
        for dimension, need in without_internal(eq_class.amount).items():
            if need > 0:
                amounts, at_least = self._steps.get(dimension, ([], [0]))
                nodes &= at_least[bisect_left(amounts, need)]
        if needs_of(extra := eq_class.amount.extra):
            nodes &= sum(bits for gpus, bits in self._by_gpus.items() if bits & nodes and gpus_fit(extra, gpus))
        return nodes if nodes.bit_count() >= eq_class.nodes else 0


class NodeScopes:
    """Numbers the nodes, and computes scopes from their state at the last `refresh`."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self.bits: dict[str, NodeSet] = {}
        self._names: list[str] = []
        self._unused_bits: list[NodeSet] = []
        self.plannable: NodeSet = 0
        """The nodes that accept new tasks, or will once they are woken."""
        self._reports: dict[str, Report] = {}
        self._profiles: dict[str, _Profile] = {}
        self._matching: dict[tuple[Constraint, ...], NodeSet] = {}
        self._indexes: tuple[_SizeIndex, _SizeIndex] | None = None
        self._resizes: list[tuple[Resources, Resources]] = []
        self._affects_all = False

    def names(self, nodes: NodeSet) -> Iterator[str]:
        while nodes:
            position = nodes.bit_length() - 1
            nodes ^= 1 << position
            yield self._names[position]

    def set_of(self, names: Iterable[str]) -> NodeSet:
        return sum(self.bits.get(name, 0) for name in names)

    def scope(self, eq_class: EquivalenceClass) -> Scope:
        constraints = eq_class.constraints
        static = _label_constraints(constraints)
        matching = self._matching_nodes(static)
        attainable, largest = self._size_indexes()
        by_preemption = largest.fitting(eq_class, matching) if eq_class.victims else 0
        is_exact = all(rule.soft or rule in static for rule in constraints) and not peak_in(constraints)
        if eq_class.nodes and (eq_class.members or rule_in(constraints).is_mandatory):
            is_exact = False
        return Scope(
            attainable.fitting(eq_class, matching), by_preemption, eq_class.victims, is_exact, eq_class.not_before_s
        )

    def permitted(self, constraints: tuple[Constraint, ...]) -> NodeSet:
        """Return the nodes whose labels suit a job, regardless of their size and their tasks."""
        return self._matching_nodes(_label_constraints(constraints))

    def refresh(self, name: str) -> NodeSet:
        """Read a node's current state from the cluster view, and return the node's bit."""
        node = self._view.get(name)
        if node is None or node.report is None:
            return self._remove(name)
        bit = self.bits.get(name) or self._add(name)
        if node.is_plannable:
            self.plannable |= bit
        else:
            self.plannable &= ~bit
        if self._reports.get(name) is not node.report:
            self._reports[name] = node.report
            self._set_profile(name, _profile_of(node, node.report))
        return bit

    def take_changes(self) -> Callable[[Resources], bool] | None:
        """Return a test for the requests whose scope may have changed since the last call, or None if none has."""
        if not self._affects_all and not self._resizes:
            return None
        resizes, self._resizes = self._resizes, []
        affects_all, self._affects_all = self._affects_all, False
        if affects_all or len(resizes) > RESIZES_COMPARED_MAX:
            return lambda _amount: True
        return lambda amount: any(fits(amount, old) != fits(amount, new) for old, new in resizes)

    def _add(self, name: str) -> NodeSet:
        if not self._unused_bits:
            self._unused_bits.append(1 << len(self._names))
            self._names.append(name)
        bit = self.bits[name] = self._unused_bits.pop()
        self._names[bit.bit_length() - 1] = name
        return bit

    def _remove(self, name: str) -> NodeSet:
        bit = self.bits.pop(name, 0)
        if bit:
            del self._reports[name], self._profiles[name]
            self._unused_bits.append(bit)
            self.plannable &= ~bit
            self._invalidate()
        return bit

    def _set_profile(self, name: str, profile: _Profile) -> None:
        old = self._profiles.get(name)
        self._profiles[name] = profile
        if old is None or old.labels is not profile.labels:
            self._invalidate()
            return
        for before, after in ((old.largest, profile.largest), (old.attainable, profile.attainable)):
            if before != after:
                self._resizes.append((before, after))
                self._indexes = None

    def _invalidate(self) -> None:
        self._matching.clear()
        self._indexes = None
        self._affects_all = True

    def _matching_nodes(self, constraints: tuple[Constraint, ...]) -> NodeSet:
        matching = self._matching.get(constraints)
        if matching is None:
            if len(self._matching) >= MATCHING_CACHE_MAX:
                self._matching.clear()
            names = (name for name, node in self._profiles.items() if first_unmet(constraints, node.labels) is None)
            matching = self._matching[constraints] = self.set_of(names)
        return matching

    def _size_indexes(self) -> tuple[_SizeIndex, _SizeIndex]:
        if self._indexes is None:
            attainable = _SizeIndex((self.bits[name], node.attainable) for name, node in self._profiles.items())
            largest = _SizeIndex((self.bits[name], node.largest) for name, node in self._profiles.items())
            self._indexes = attainable, largest
        return self._indexes


def _profile_of(node: Node, report: Report) -> _Profile:
    released = sum((end.amount for end in report.ends), NOTHING)
    return _Profile(node.labels, node.largest, minimum(node.largest, report.free + released))


def _label_constraints(constraints: tuple[Constraint, ...]) -> tuple[Constraint, ...]:
    return tuple(rule for rule in static_constraints(constraints) if not depends_on_tasks((rule,)))


def depends_on_tasks(constraints: tuple[Constraint, ...]) -> bool:
    """Return whether any constraint tests the tasks that run on a node."""
    return any(option.label == RUNNING_TAGS for rule in constraints for option in (rule, *rule.others))


def minimum(first: Resources, second: Resources) -> Resources:
    """Return the smaller amount in each dimension."""
    names = sorted({name for name, _ in (*first.extra, *second.extra)})
    extra = tuple((name, min(first.get(name), second.get(name))) for name in names)
    return Resources(min(first.cpu_milli, second.cpu_milli), min(first.memory_bytes, second.memory_bytes), extra)
