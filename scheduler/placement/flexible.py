"""Choose the nodes of a flexible gang, and the share of each.

The gang's shape travels with its job's constraints, like a topology rule (see `topology.py`).
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from itertools import chain, islice
from math import inf
from typing import NamedTuple

import msgspec

from scheduler.model.job import Constraint, JobSpec, Operator
from scheduler.model.layout import NO_SLOTS, Slots, choose_layout
from scheduler.model.resources import Resources
from scheduler.model.shape import Shape
from scheduler.placement.topology import TopologyRule, rule_in
lazy from scheduler.placement.node import Node

Shares = dict[str, Slots]
"""The tasks and GPUs of a gang, by node."""
Opening = tuple[float, str, Slots]
"""A time, a node, and the slots that the node has from then on."""


def shape_constraints(spec: JobSpec) -> tuple[Constraint, ...]:
    """Return the constraint that carries the shape of a flexible gang, or () for any other job."""
    if spec.gang is None or not spec.gang.is_flexible:
        return ()
    return (_encode(spec.gang.shape(spec.request)),)


def shape_in(constraints: Iterable[Constraint]) -> Shape | None:
    for constraint in constraints:
        if constraint.operator is Operator.SHAPE:
            return _decode(constraint.values[0])
    return None


def with_node_range(constraints: tuple[Constraint, ...], nodes_min: int, nodes_max: int) -> tuple[Constraint, ...]:
    """Return the constraints with another range of nodes for their flexible gang."""
    shape = shape_in(constraints)
    if shape is None:
        return constraints
    narrowed = _encode(shape._replace(counts=shape.counts._replace(nodes_min=nodes_min, nodes_max=nodes_max)))
    return tuple(narrowed if rule.operator is Operator.SHAPE else rule for rule in constraints)


def _encode(shape: Shape) -> Constraint:
    return Constraint("node", Operator.SHAPE, (msgspec.json.encode(shape).decode(),))


@lru_cache(maxsize=1024)
def _decode(text: str) -> Shape:
    return msgspec.json.decode(text, type=Shape)


def search_in(constraints: Sequence[Constraint]) -> LayoutSearch | None:
    """Return the search for a job with these constraints, or None if the job is not a flexible gang."""
    shape = shape_in(constraints)
    return None if shape is None else LayoutSearch(shape, rule_in(constraints))


class LayoutSearch(NamedTuple):
    """Finds layouts for one gang. Nodes are passed best first, and an empty result means that the gang does not fit."""

    shape: Shape
    rule: TopologyRule

    def within(self, nodes: Iterable[Node], capacity_of: Callable[[Node], Resources]) -> Shares:
        candidates = list(nodes)
        return self.choose(candidates, {node.name: self.shape.slots(capacity_of(node)) for node in candidates})

    def when_idle(self, nodes: Iterable[Node]) -> Shares:
        return self.within(nodes, lambda node: node.largest)

    def amounts(self, shares: Shares) -> dict[str, Resources]:
        return {name: self.shape.amount(share) for name, share in shares.items()}

    def choose(self, nodes: Iterable[Node], slots: Mapping[str, Slots]) -> Shares:
        """Return a layout in the fewest domains, and on the fewest nodes within them."""
        candidates = [node for node in nodes if slots[node.name].tasks]
        names = [node.name for node in candidates]
        if required := self.rule.including:
            if not set(required) <= set(names):
                return {}
            return self._layout(list(dict.fromkeys((*required, *names))), slots)
        anywhere = self._layout(names, slots)
        domains: dict[str | None, list[str]] = {}
        for node in candidates:
            domains.setdefault(self.rule.domain_of(node.labels), []).append(node.name)
        domains.pop(None, None)
        if self.rule.domains_max:
            return anywhere and self._in_fewest_domains(list(domains.values()), slots)
        if len(anywhere) < 2 or not domains:
            return anywhere
        search = self
        if self.shape.counts.prefer_most_nodes:  # A mere preference for few domains must not cost nodes.
            counts = self.shape.counts._replace(nodes_min=len(anywhere))
            search = self._replace(shape=self.shape._replace(counts=counts))
        return search._in_fewest_domains(list(domains.values()), slots) or anywhere

    def _in_fewest_domains(self, domains: list[list[str]], slots: Mapping[str, Slots]) -> Shares:
        """Take the largest domains until a single further one is enough, and then the smallest such domain."""
        counts = self.shape.counts

        def size(domain: list[str]) -> tuple[int, int]:
            largest = sorted((slots[name] for name in domain), reverse=True)[: counts.most_nodes]
            return sum(node.gpus for node in largest), sum(node.tasks for node in largest)

        domains.sort(key=size)
        taken: list[str] = []
        for _ in range(min(len(domains), self.rule.domains_max or len(domains))):
            layouts = list(filter(None, (self._layout(taken + domain, slots) for domain in domains)))
            if layouts:
                return max(layouts, key=len) if counts.prefer_most_nodes else min(layouts, key=len)
            taken += domains.pop()
        return {}

    def _layout(self, names: Sequence[str], slots: Mapping[str, Slots]) -> Shares:
        layout = choose_layout(self.shape.counts, [slots[name] for name in names], len(self.rule.including))
        return {names[position]: share for position, share in layout.items()}

    def slots_where(self, can_run: Callable[[Resources, Node], bool], node: Node) -> Slots:
        """Return a node's slots if its capacity is known only through a test of single amounts."""
        shape = self.shape
        least = shape.smallest_share
        if not can_run(shape.amount(least), node):
            return NO_SLOTS

        def is_too_large(tasks: int, gpus: int) -> bool:
            return not can_run(shape.amount(Slots(tasks, gpus)), node)

        gpu_counts = range(1, shape.counts.gpus + 1)
        gpus = bisect_left(gpu_counts, True, key=lambda count: is_too_large(least.tasks, count))
        task_counts = range(1, shape.tasks_per_node_max + 1)
        return Slots(bisect_left(task_counts, True, key=lambda count: is_too_large(count, gpus)), gpus)

    def openings(self, node: Node, releases: Iterable[tuple[float, Resources]]) -> list[Opening]:
        """Return the times at which a node gains slots, given its expected releases in order of time."""
        most = self.shape.slots(node.largest)
        openings = []
        free = Resources()
        latest = NO_SLOTS
        for time_s, released in chain([(-inf, node.free)], releases):
            free += released
            slots = min(most, self.shape.slots(free))
            if slots != latest:
                openings.append((time_s, node.name, slots))
                latest = slots
            if slots == most:
                break
        return openings

    def earliest(self, openings: Sequence[Opening], node_of: Callable[[str], Node | None]) -> tuple[float, Shares]:
        """Return the first time at which the gang fits, with its layout then, or (inf, {}). `openings` are sorted.

        The nodes that open last are preferred, so that the others stay usable meanwhile.
        """

        def layout_after(count: int) -> Shares:
            slots: Shares = {}
            for _, name, opened in islice(openings, count):
                slots[name] = max(opened, slots.pop(name, NO_SLOTS))
            return self.choose(filter(None, map(node_of, reversed(slots))), slots)

        count = self._openings_for_totals(openings)
        if not count:
            return inf, {}
        shares = layout_after(count)
        if not shares:  # The slots are on too many nodes, or on the wrong ones.
            count = bisect_left(range(len(openings)), True, lo=count, key=lambda taken: bool(layout_after(taken)))
            shares = layout_after(count)
        return (openings[count - 1][0], shares) if shares else (inf, {})

    def _openings_for_totals(self, openings: Iterable[Opening]) -> int:
        """Return the number of leading openings that provide enough nodes, tasks and GPUs, or 0 if all do not."""
        counts = self.shape.counts
        slots: Shares = {}
        tasks = 0
        gpus = 0
        for count, (_, name, opened) in enumerate(openings, start=1):
            former = slots.get(name, NO_SLOTS)
            slots[name] = max(former, opened)
            tasks += slots[name].tasks - former.tasks
            gpus += slots[name].gpus - former.gpus
            if tasks >= counts.tasks and gpus >= counts.gpus and len(slots) >= counts.nodes_min:
                return count
        return 0

    def with_least_freed(self, nodes: Sequence[Node], free: Shares, attainable: Shares) -> Shares:
        """Return a layout that exceeds the `free` slots on as few of the leading nodes as possible."""

        def slots_after(count: int) -> Shares:
            return free | {node.name: attainable[node.name] for node in nodes[:count]}

        count = bisect_left(range(len(nodes)), True, key=lambda freed: bool(self.choose(nodes, slots_after(freed))))
        slots = slots_after(count)
        if not count or not self.choose(nodes, slots):
            return self.choose(nodes, slots)
        # The last node frees only what the others lack.
        last = nodes[count - 1].name
        least = self.shape.smallest_share

        def is_enough(share: Slots) -> bool:
            return bool(self.choose(nodes, slots | {last: share}))

        most = slots[last]
        gpus = bisect_left(range(most.gpus), True, lo=least.gpus, key=lambda count: is_enough(Slots(most.tasks, count)))
        tasks = bisect_left(range(most.tasks), True, lo=least.tasks, key=lambda count: is_enough(Slots(count, gpus)))
        return self.choose(nodes, slots | {last: Slots(tasks, gpus)})
