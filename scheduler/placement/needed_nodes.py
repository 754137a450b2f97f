"""Estimate the number of nodes that a flexible gang needs."""

from msgspec.structs import replace

from scheduler.model.job import Constraint, JobSpec
from scheduler.model.layout import sufficient_nodes
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.flexible import search_in
from scheduler.placement.gang_nodes import suitable_nodes


def with_needed_nodes(spec: JobSpec, constraints: tuple[Constraint, ...], view: ClusterView) -> JobSpec:
    """Record how many of today's nodes a gang needs. It may still start on fewer, if larger ones join."""
    gang = spec.gang
    search = search_in(constraints)
    if gang is None or search is None or gang.nodes_max <= gang.nodes:
        return replace(spec, nodes_needed=0)
    slots = [search.shape.slots(node.largest) for node in suitable_nodes(view, spec, constraints)]
    needed = len(sufficient_nodes(search.shape.counts, slots))
    return replace(spec, nodes_needed=needed if needed > gang.nodes else 0)
