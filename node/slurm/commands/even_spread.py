"""Choose the node count of a job for an agent of release 0.7, which leaves that to the client."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from fofoca.documents import NodeDocument, PartitionDocument
from node.slurm.options.flexible import listed_nodes, node_counts
from node.slurm.options.request import node_constraints
from node.slurm.options.sizes import sizes
from node.slurm.output.nodes import meets_all


def with_enough_nodes(
    options: Mapping[str, str], nodes: Sequence[NodeDocument], partitions: Sequence[PartitionDocument | None]
) -> dict[str, str]:
    """Return the options with the fewest nodes on which equal shares fit in one of the partitions, if any do."""
    listed = listed_nodes(options)
    nodes = [node for node in nodes if not listed or node["name"] in listed]
    pools = []
    for partition in partitions:
        constraints = [*node_constraints(options), *(partition["constraints"] if partition else ())]
        pools.append([node for node in nodes if meets_all(node, constraints)])
    fewest, most = node_counts(options)
    for count in range(fewest, min(most, len(nodes)) + 1):
        spread = {**options, "nodes": str(count)}
        size, _ = sizes(spread)
        if any(sum(_fits(size, node) for node in pool) >= count for pool in pools):
            return spread if count > fewest else dict(options)
    return dict(options)


def _fits(fields: Mapping[str, Any], node: NodeDocument) -> bool:
    """Return whether a submission's resource fields fit on an idle node."""
    allocatable = node.get("allocatable", {"cpu_milli": 0, "memory_bytes": 0})
    if fields["cpu_milli"] > allocatable["cpu_milli"] or fields["memory_bytes"] > allocatable["memory_bytes"]:
        return False
    return all(amount <= allocatable.get("extra", {}).get(name, 0) for name, amount in fields["extra"].items())
