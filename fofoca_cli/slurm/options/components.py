"""Combine the components of a heterogeneous job into one gang in which each component has its own nodes."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import compress
from typing import Any

from fofoca_cli.slurm.options.sizes import GPU, memory_unit, sizes
from fofoca_cli.slurm.syntax import parse_memory, parse_time
from node.base.errors import InvalidValue
from node.base.notation.job_components import GPUS_VARIABLE, VARIABLE, JobComponent, format_components, parse_components

INHERITED = ("mem",)
"""The size options of the first component that also apply to the following ones."""
MUST_MATCH = (
    "partition", "constraint", "nodelist", "exclude", "reservation", "account", "qos", "exclusive", "time", "begin",
    "dependency", "hold", "licenses", "image", "sandbox", "deadline", "network", "tmp", "signal", "requeue",
    "oom-kill-step", "kill-on-invalid-dep",
)  # fmt: skip
SIZE_OPTIONS = frozenset({
    "nodes", "ntasks", "ntasks-per-node", "ntasks-per-gpu", "cpus-per-task", "cpus-per-gpu", "mincpus", "overcommit",
    "mem", "mem-per-cpu", "mem-per-gpu", "gres", "gpus", "gpus-per-node", "gpus-per-socket", "gpus-per-task",
    "tres-per-task",
})  # fmt: skip
"""The options that each component sets for itself."""


def with_shared_time(first: Mapping[str, str], others: Sequence[Mapping[str, str]]) -> dict[str, str]:
    """Return the first component's options. Without its own time limit, it gets that of a later component."""
    limits = [options["time"] for options in (first, *others) if "time" in options]
    return {**first, "time": limits[0]} if limits else dict(first)


def listed_components(components: Sequence[Mapping[str, str]], layout: str) -> list[dict[str, int]]:
    """Return the submission's `script.components`. `layout` is the value of `VARIABLE`."""
    return [
        {
            "nodes": size.nodes,
            "tasks": size.tasks,
            "memory_per_cpu_bytes": parse_memory(options.get("mem-per-cpu", "0")),
        }
        for options, size in zip(components, parse_components(layout), strict=True)
    ]


def ignored_in_later_components(first: Mapping[str, str], others: Sequence[Mapping[str, str]]) -> Iterator[str]:
    """Yield a warning for each option of a later component that does not apply to only that component."""
    if "time" not in first and any("time" in options for options in others):
        yield "--time of a later component applies to the whole job, because all components stop together"
    for options in others:
        for name, value in options.items():
            if name not in SIZE_OPTIONS and name not in MUST_MATCH and value != first.get(name):
                yield f"--{name} is ignored after the first component: set it there for the whole job"


def _differs(name: str, options: Mapping[str, str], first: Mapping[str, str]) -> bool:
    """Return whether a component sets an option to another value than the first component does."""
    if name == "time" and name in options and name in first:
        return parse_time(options[name]) != parse_time(first[name])
    return options.get(name, first.get(name)) != first.get(name)


def combine_components(components: Sequence[Mapping[str, str]]) -> tuple[dict[str, Any], int, dict[str, str]]:
    """Return the submission's fields, the total task count, and the variables that describe the components.

    Raises InvalidValue if the components cannot be combined.
    """
    first = components[0]
    for options in components:
        if options.get("array"):
            raise InvalidValue("array", options["array"], "A heterogeneous job cannot be an array.")
    all_sizes = []
    units = []
    layouts = []
    inherited = {name: first[name] for name in INHERITED if name in first}
    for options in components:
        for name in MUST_MATCH:
            if _differs(name, options, first):
                rule = f"use the same value ({first[name]})" if name in first else "share this option"
                expected = f"All components must {rule}, because they form one job. Set it on the first component."
                raise InvalidValue(name, options[name] or f"--{name}", expected)
        has_memory = "mem-per-cpu" in options or "mem-per-gpu" in options
        defaults = {} if has_memory else inherited
        size, tasks = sizes({**defaults, **options})
        nodes = size["gang"]["nodes"] if size["gang"] else 1
        tasks_per_node = -(-tasks // nodes)  # rounded up
        cpus_per_task = max(1, size["cpu_milli"] // 1000 // tasks_per_node)
        layouts.append(JobComponent(nodes, tasks, cpus_per_task))
        all_sizes.append(size)
        units.append(memory_unit({**defaults, **options}))
    fields = _gang_fields(all_sizes, [component.nodes for component in layouts], _own_memory(first, units))
    variables = {VARIABLE: format_components(layouts)}
    gpus = [size["extra"].get(GPU, 0) for size in all_sizes]
    if any(gpus):
        variables[GPUS_VARIABLE] = ",".join(map(str, gpus))
    return fields, sum(component.tasks for component in layouts), variables


def with_all_memory(first: Mapping[str, str], others: Sequence[Mapping[str, str]]) -> Mapping[str, str]:
    """Return the options that describe the whole job's size. It needs whole nodes if any component has `--mem=0`."""
    is_needed = any("mem" in options and memory_unit(options) == "all" for options in others)
    return {**first, "mem": "0"} if is_needed else first


def _own_memory(first: Mapping[str, str], units: Sequence[str]) -> list[bool]:
    """Return for each component whether it gets only its request, although others get more of their nodes."""
    if "all" in units:
        return [unit != "all" for unit in units]
    return [unit == "node" != units[0] and "exclusive" in first for unit in units]


def _gang_fields(
    all_sizes: Sequence[Mapping[str, Any]], node_counts: Sequence[int], own_memory: Sequence[bool]
) -> dict[str, Any]:
    """Return the submission's resource fields for groups of nodes that each have their own size."""
    fields = {**_smallest(all_sizes), "gang": {"nodes": sum(node_counts)}}
    amounts = [{name: size[name] for name in ("cpu_milli", "memory_bytes", "extra")} for size in all_sizes]
    for amount in compress(amounts, own_memory):
        amount["has_own_memory"] = True
    if any(amount != amounts[0] for amount in amounts):
        groups = zip(node_counts, amounts, strict=True)
        fields["gang"]["components"] = [{"nodes": count, **amount} for count, amount in groups]
    return fields


def _smallest(all_sizes: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the smallest of each amount, with the largest memory limit. Larger components raise their own limit."""
    smallest: dict[str, Any] = {name: min(size[name] for size in all_sizes) for name in ("cpu_milli", "memory_bytes")}
    counts = {name: min(size["extra"].get(name, 0) for size in all_sizes) for name in all_sizes[0]["extra"]}
    smallest["extra"] = {name: count for name, count in counts.items() if count}
    if limits := [size["limit"]["memory_bytes"] for size in all_sizes if "limit" in size]:
        smallest["limit"] = {"memory_bytes": max(limits)}
    return smallest
