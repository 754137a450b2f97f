"""Combine the components of a heterogeneous job into one gang whose nodes are sized for the largest component."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from node.base.errors import InvalidValue
from node.base.notation.job_components import JobComponent, format_components
from node.slurm.sizes import sizes

INHERITED = ("mem", "exclude")
"""Node-related options of the first component that also apply to the following ones."""
MUST_MATCH = ("partition", "constraint", "nodelist", "exclude", "reservation", "account", "qos")


def combine_components(components: Sequence[Mapping[str, str]]) -> tuple[dict[str, Any], int, str]:
    """Return the submission's fields, the total task count, and the encoded component list for the job.

    Raises InvalidValue if the components cannot be combined.
    """
    first = components[0]
    largest: dict[str, Any] = {}
    layouts, inherited = [], {name: first[name] for name in INHERITED if name in first}
    for options in components:
        for name in MUST_MATCH:
            if options.get(name, first.get(name)) != first.get(name):
                expected = (
                    f"All components must use the same value ({first.get(name, 'none')}), because a job has only one "
                    "kind of node."
                )
                raise InvalidValue(name, options[name], expected)
        size, tasks = sizes({**inherited, **options})
        nodes = (size["gang"] or {"nodes": 1})["nodes"]
        layouts.append(JobComponent(nodes, tasks, max(1, size["cpu_milli"] // 1000 * nodes // tasks)))
        largest = _larger(largest, size) if largest else size
    largest["gang"] = {"nodes": sum(each.nodes for each in layouts)}
    return largest, sum(each.tasks for each in layouts), format_components(layouts)


def _larger(one: Mapping[str, Any], other: Mapping[str, Any]) -> dict[str, Any]:
    """Return the larger of each amount. If either size has a memory limit, the result has the largest limit."""
    larger = {name: max(one[name], other[name]) for name in ("cpu_milli", "memory_bytes")}
    extra = {
        name: max(one["extra"].get(name, 0), other["extra"].get(name, 0)) for name in {**one["extra"], **other["extra"]}
    }
    limits = [each["limit"]["memory_bytes"] for each in (one, other) if "limit" in each]
    return {
        **larger,
        "extra": extra,
        **({"limit": {"memory_bytes": max(*limits, larger["memory_bytes"])}} if limits else {}),
    }
