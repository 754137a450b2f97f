"""Choose the nodes of any kind of gang: uniform, heterogeneous or flexible."""

from collections.abc import Callable, Sequence
from itertools import repeat

from scheduler.model.job import Constraint, JobSpec
from scheduler.model.resources import Resources
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.components import members_in
from scheduler.placement.fit import fits
from scheduler.placement.flexible import search_in
from scheduler.placement.node import Node
from scheduler.placement.topology import choose_gang_nodes


def gang_amounts(
    nodes: Sequence[Node],
    count: int,
    amount: Resources,
    constraints: Sequence[Constraint],
    can_run: Callable[[Resources, Node], bool],
) -> dict[str, Resources]:
    """Return the amount on each chosen node, or {} if the gang does not fit. All `nodes` can run `amount`."""
    search = search_in(constraints)
    if search is None:
        names = (node.name for node in choose_gang_nodes(nodes, count, constraints, can_run))
        return dict(zip(names, members_in(constraints) or repeat(amount), strict=False))
    slots = {node.name: search.slots_where(can_run, node) for node in nodes}
    return search.amounts(search.choose(nodes, slots))


def suitable_nodes(view: ClusterView, spec: JobSpec, constraints: tuple[Constraint, ...]) -> list[Node]:
    """Return the nodes that could run a part of a job if they were idle."""
    return list(filter(None, map(view.get, view.label_values("node", spec.node_request, constraints))))


def fits_when_idle(view: ClusterView, spec: JobSpec, constraints: tuple[Constraint, ...]) -> bool:
    """Return whether idle nodes could run one task of a job, or its whole gang."""
    if spec.gang is None:
        return view.is_feasible(spec.request, constraints)
    nodes = suitable_nodes(view, spec, constraints)
    if search := search_in(constraints):
        return bool(search.when_idle(nodes))
    return bool(choose_gang_nodes(nodes, spec.gang.nodes, constraints, lambda size, node: fits(size, node.largest)))
