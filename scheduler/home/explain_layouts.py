"""Explain why a flexible gang does not fit."""

from collections.abc import Sequence
from operator import attrgetter

from scheduler.model.formatting import format_count
from scheduler.placement.flexible import LayoutSearch
from scheduler.placement.node import Node
from scheduler.settings.job_limits import Violation


def describe_missing_slots(
    search: LayoutSearch, nodes: Sequence[Node], limit: Violation | None, *, when_idle: bool
) -> str:
    """Describe why a flexible gang does not fit on these nodes now, or when they are idle. Return "" if it fits.

    `limit` is the maximum of its partition that the gang would exceed on enough nodes.
    """
    capacity_of = attrgetter("largest" if when_idle else "free")
    slots = {node.name: search.shape.slots(capacity_of(node)) for node in nodes}
    if search.choose(nodes, slots):
        return ""
    counts = search.shape.counts
    node_range = format_count(counts.most_nodes, "node")
    if counts.nodes_min < counts.most_nodes:
        node_range = f"{counts.nodes_min} to {node_range}"
    if search.rule.is_mandatory:
        node_range += f" {search.rule.describe()}"
    when = "even when the nodes are idle" if when_idle else "now"
    for noun, total, field in (("tasks", counts.tasks, "tasks"), ("GPUs", counts.gpus, "gpus")):
        largest_first = sorted(map(attrgetter(field), slots.values()), reverse=True)
        fitting = sum(largest_first[: counts.most_nodes])
        if fitting < total:
            text = f"the job needs {total} {noun} on {node_range}, but only {fitting} fit {when}"
            if when_idle and limit is not None:
                text += f" (the limit of {limit.quota.replace('/', ' ')} allows no more nodes)"
            elif when_idle and counts.nodes_max == 1 and sum(largest_first) >= total:
                text += " (--max-nodes allows more nodes)"
            return text
    return f"the job needs {node_range}, but no such set of nodes can hold its tasks {when}"
