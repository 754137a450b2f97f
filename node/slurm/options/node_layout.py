"""Find a number of nodes for a job's tasks, and each node's share if no even spread fits."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from itertools import accumulate, groupby
from typing import Any

from fofoca.documents import NodeDocument
from node.slurm.options.components import gang_fields
from node.slurm.options.sizes import NODES_ANY, TASK_LAYOUT, node_range, sizes
from scheduler.model.layout import distribute_tasks

FIXED_LAYOUT_OPTIONS = ("ntasks-per-node", "ntasks-per-gpu", "overcommit", "gpus")
"""With these options, a node's request does not follow from its share of `--ntasks`."""


def fitting_layout(options: Mapping[str, str], nodes: Sequence[NodeDocument]) -> dict[str, str]:
    """Return the further options with which a job fits on these nodes, or {} if none is needed or helps.

    An even spread is preferred, because such a job can be resized and can have a topology rule.
    """
    if "ntasks" not in options or not options.keys().isdisjoint(FIXED_LAYOUT_OPTIONS):
        return {}
    tasks = int(options["ntasks"])
    minimum, maximum = node_range(options.get("nodes", NODES_ANY))
    slots = sorted(filter(None, (_slots(options, tasks, node) for node in nodes)), reverse=True)
    allowed = range(minimum, min(maximum, tasks, len(slots)) + 1)
    for count in allowed:
        if count * slots[count - 1] >= tasks:
            return {"nodes": str(count)} if count > minimum else {}
    for count, total in enumerate(accumulate(slots), start=1):
        if count in allowed and total >= tasks:
            shares = distribute_tasks(tasks, slots[:count])
            return {"nodes": str(count), TASK_LAYOUT: ",".join(map(str, shares))}
    return {}


def layout_fields(options: Mapping[str, str]) -> dict[str, Any]:
    """Return the submission's resource fields for options with a `TASK_LAYOUT`."""
    groups = [(int(tasks), len(list(equal))) for tasks, equal in groupby(options[TASK_LAYOUT].split(","))]
    return gang_fields([_size_of(options, tasks) for tasks, _ in groups], [nodes for _, nodes in groups])


def _size_of(options: Mapping[str, str], tasks: int) -> dict[str, Any]:
    return sizes({**options, "nodes": "1", "ntasks": str(tasks)})[0]


def _slots(options: Mapping[str, str], tasks: int, node: NodeDocument) -> int:
    """Return how many of the tasks fit on an idle node."""
    allocatable = node.get("allocatable", {})

    def is_too_many(count: int) -> bool:
        size = _size_of(options, count)
        if size["cpu_milli"] > allocatable.get("cpu_milli", 0):
            return True
        if size["memory_bytes"] > allocatable.get("memory_bytes", 0):
            return True
        return any(amount > allocatable.get("extra", {}).get(name, 0) for name, amount in size["extra"].items())

    return bisect_left(range(1, tasks + 1), True, key=is_too_many)
