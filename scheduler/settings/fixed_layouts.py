"""Give a flexible request the fixed layout that releases up to 0.7 chose at submission, where that is still needed.

Without `Policy.slurm_compatible`, scripts can rely on equal shares on the fewest nodes of their range.
"""

from __future__ import annotations

from msgspec.structs import replace

from scheduler.model.allocated import with_request
from scheduler.model.job import Constraint, JobSpec, Operator
from scheduler.model.layout import Slots, sufficient_nodes
from scheduler.model.resources import WHOLE
from scheduler.model.shape import Shape, largest_of
from scheduler.model.spec.gang import Gang, UnusedShape
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.flexible import search_in
from scheduler.placement.gang_nodes import suitable_nodes
from scheduler.placement.requirements import requirements
from scheduler.placement.topology import choose_nodes


def settle_layout(
    spec: JobSpec, constraints: tuple[Constraint, ...], view: ClusterView, *, slurm_compatible: bool
) -> JobSpec:
    """Return a spec whose gang has `per_task` in the form in which it is queued.

    `constraints` include those of the job's partition.
    """
    gang = spec.gang
    search = search_in(constraints)
    assert gang is not None
    assert search is not None
    prefers_fixed = gang.range_is_optional and not slurm_compatible
    gang = replace(gang, range_is_optional=False)
    if not prefers_fixed:
        return replace(spec, gang=gang)
    shape = gang.shape(spec.request)
    nodes = suitable_nodes(view, spec, constraints)
    slots = {node.name: search.shape.slots(node.largest) for node in nodes}
    share = _even_share(shape, gang.nodes)
    able = [node for node in nodes if slots[node.name].tasks >= share.tasks and slots[node.name].gpus >= share.gpus]
    if choose_nodes(able, gang.nodes, search.rule):
        return replace(_fixed(spec, gang, share), unused_shape=UnusedShape(gang, spec.request, spec.limit))
    if not nodes:  # Suitable nodes may join later.
        return _fixed(spec, gang, share)
    return replace(spec, gang=replace(gang, prefer_most_nodes=False))


def with_needed_nodes(spec: JobSpec, constraints: tuple[Constraint, ...], view: ClusterView) -> JobSpec:
    """Record how many of today's nodes a gang needs. It may still start on fewer, if larger ones join."""
    gang = spec.gang
    search = search_in(constraints)
    if gang is None or search is None or gang.nodes_max <= gang.nodes:
        return replace(spec, nodes_needed=0)
    slots = [search.shape.slots(node.largest) for node in suitable_nodes(view, spec, constraints)]
    needed = len(sufficient_nodes(search.shape.counts, slots))
    return replace(spec, nodes_needed=needed if needed > gang.nodes else 0)


def with_unused_shape(spec: JobSpec) -> JobSpec | None:
    """Return the spec with the flexible request that the policy replaced, or None if it has none or was resized."""
    unused = spec.unused_shape
    if unused is None:
        return None
    shape = unused.gang.shape(unused.request)
    nodes = spec.gang.nodes if spec.gang is not None else 1
    fixed = shape.amount(_even_share(shape, nodes))
    if (fixed.cpu_milli, fixed.memory_bytes) != (spec.request.cpu_milli, spec.request.memory_bytes):
        return None
    on_named_node = [Constraint("node", Operator.IN, (name,)) for name in unused.gang.including]
    constraints = tuple(rule for rule in spec.constraints if rule not in on_named_node)
    request = largest_of((unused.request, WHOLE)) if spec.queueing.exclusive else unused.request
    return replace(
        spec, gang=unused.gang, request=request, limit=unused.limit, constraints=constraints, unused_shape=None
    )


def spread_if_too_large(spec: JobSpec, view: ClusterView) -> JobSpec:
    """Return a queued spec with its flexible request if a new submission would keep that request too."""
    flexible = with_unused_shape(spec)
    if flexible is None or flexible.gang is None:
        return spec
    optional = replace(flexible, gang=replace(flexible.gang, range_is_optional=True))
    settled = settle_layout(optional, requirements(flexible), view, slurm_compatible=False)
    return settled if settled.gang is not None and settled.gang.is_flexible else spec


def _even_share(shape: Shape, nodes: int) -> Slots:
    counts = shape.counts
    return Slots(max(counts.tasks_per_node_min, -(-counts.tasks // nodes)), -(-counts.gpus // nodes))


def _fixed(spec: JobSpec, gang: Gang, share: Slots) -> JobSpec:
    shape = gang.shape(spec.request)
    fixed = Gang(
        nodes=gang.nodes,
        within=gang.within,
        domains_max=gang.domains_max,
        prefer_within=gang.prefer_within,
        within_wait_s=gang.within_wait_s,
        including=gang.including,
    )
    script = spec.script and replace(spec.script, tasks=gang.tasks or shape.tasks_of(share) * gang.nodes)
    spec = replace(with_request(spec, shape.amount(share)), script=script)
    if gang.nodes > 1:
        return replace(spec, gang=fixed)
    on_named_node = [Constraint("node", Operator.IN, (name,)) for name in gang.including]
    return replace(spec, gang=None, constraints=(*spec.constraints, *on_named_node))
