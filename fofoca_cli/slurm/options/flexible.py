"""Translate Slurm's options to a flexible gang, whose layout the scheduler chooses when the job starts."""

from collections import Counter
from collections.abc import Mapping
from typing import Any

from fofoca_cli.slurm.options.distribution import arbitrary_hosts, parse_distribution
from fofoca_cli.slurm.options.sizes import GPU, gpus_of_task, node_range, number, requested_extras, sizes, total_gpus
from node.base.notation.host_lists import expand_hosts

NODES_MAX = 999
"""The most nodes of a gang. Importing the scheduler's constant would slow down every submission."""
_PER_TASK = ("cpus-per-task", "gpus-per-task", "tres-per-task", "cpus-per-gpu", "mem-per-cpu", "mem-per-gpu")
_PER_GPU = ("cpus-per-gpu", "mem-per-cpu", "mem-per-gpu")


def with_implied_counts(given: Mapping[str, str]) -> dict[str, str]:
    """Return the options with the counts that Slurm derives from other options. Raises InvalidValue."""
    options = dict(given)
    tasks = number(options, "ntasks")
    per_gpu = number(options, "ntasks-per-gpu")
    if tasks and per_gpu and not requested_extras(options, nodes=1, tasks=1)[GPU]:
        options["gpus"] = str(-(-tasks // per_gpu))
    parse_distribution(options.get("distribution") or "block")
    if hosts := arbitrary_hosts(options)[:tasks]:
        cpus = max(Counter(hosts).values()) * (number(options, "cpus-per-task") or 1)
        options |= dict.fromkeys(("nodelist", "arbitrary-nodelist"), ",".join(hosts))
        return {"nodes": str(len(set(hosts))), "ntasks": str(len(hosts)), "mincpus": str(cpus), **options}
    gpus = total_gpus({"gpus": options.get("gpus", "")})
    if gpus and gpus_of_task(options) and "ntasks-per-node" not in options:
        options.setdefault("ntasks", str(-(-gpus // gpus_of_task(options))))
    if gpus and (per_node := total_gpus({"gpus": options.get("gpus-per-node", "")})):
        options.setdefault("nodes", str(-(-gpus // per_node)))
    return options


def listed_nodes(options: Mapping[str, str]) -> list[str]:
    return list(dict.fromkeys(expand_hosts(options["nodelist"]))) if options.get("nodelist") else []


def flexible_sizes(options: Mapping[str, str], *, has_equal_nodes: bool = False) -> tuple[dict[str, Any], int]:
    """Like `sizes`, but return a flexible gang if the options permit more than one layout.

    The amounts and the number of tasks are then those of the smallest node and the fewest nodes. With
    `has_equal_nodes`, the job always gets the fewest nodes, all of one size.
    """
    nodes_min, nodes_max = node_counts(options)
    even, tasks = sizes({**options, "nodes": str(nodes_min)})
    gang = _totals(options, nodes_min, nodes_max)
    has_one_gpu_type = "," not in options.get("gpus", "")
    if has_equal_nodes or not has_one_gpu_type or _has_one_layout(gang):
        return even, tasks

    smallest = {**options, "nodes": "1"}
    if "tasks" in gang or "tasks_per_gpu" in gang:
        smallest["ntasks"] = "1"
    else:
        gang["tasks_per_node"] = tasks // nodes_min
    if total_gpus(options):
        extra = requested_extras({"gpus": options["gpus"]}, nodes=1, tasks=1)
        gpu_type = max(extra, key=len).partition("/")[2]
        smallest["gpus"] = f"{gpu_type}:1" if gpu_type else "1"
    gang["per_task"] = _amount(options, _PER_TASK, has_cpus="overcommit" not in options)
    if "gpus" in gang:
        gang["per_gpu"] = _amount(smallest, ("gpus", *_PER_GPU), has_cpus="cpus-per-gpu" in options)
    has_range = "-" in options.get("nodes", "") and "use-min-nodes" not in options
    if has_range or "spread-job" in options:
        gang["prefer_most_nodes"] = True
    return {**sizes(smallest)[0], "gang": gang}, tasks


def node_counts(options: Mapping[str, str]) -> tuple[int, int]:
    """Return the fewest and the most nodes that the options permit."""
    tasks = number(options, "ntasks")
    per_node = number(options, "ntasks-per-node")
    gpus = total_gpus(options)
    listed = len(listed_nodes(options))
    if "nodes" in options:
        nodes_min, nodes_max = node_range(options["nodes"])
    elif tasks and per_node:
        nodes_min = -(-tasks // per_node)
        nodes_max = max(nodes_min, listed)
    else:
        nodes_min = 1
        nodes_max = tasks or max(1, gpus, listed)
    nodes_min = min(nodes_min, tasks or nodes_min)
    nodes_max = min(nodes_max, tasks or nodes_max, gpus or nodes_max, NODES_MAX)
    if listed <= nodes_max:  # A longer list offers a choice.
        nodes_min = max(nodes_min, listed)
    return nodes_min, max(nodes_min, nodes_max)


def _totals(options: Mapping[str, str], nodes_min: int, nodes_max: int) -> dict[str, Any]:
    """Return the gang's counts of nodes, tasks and GPUs."""
    gang = {"nodes": nodes_min, "nodes_max": nodes_max}
    tasks = number(options, "ntasks")
    per_node = number(options, "ntasks-per-node")
    per_gpu = number(options, "ntasks-per-gpu")
    gpus = total_gpus(options)
    if gpus > nodes_min:  # Otherwise each node gets one.
        gang["gpus"] = gpus
        nodes_max = min(nodes_max, gpus)
    follows_gpus = tasks is None or tasks == gpus * (per_gpu or 0)
    if "gpus" in gang and per_gpu and not per_node and follows_gpus:
        gang["tasks_per_gpu"] = per_gpu
    elif tasks:
        gang["tasks"] = tasks
        if per_node:
            gang["tasks_per_node_max"] = max(per_node, -(-tasks // nodes_max))
    return gang


def _has_one_layout(gang: Mapping[str, int]) -> bool:
    nodes = gang["nodes"]
    if gang["nodes_max"] > nodes:
        return False
    has_even_tasks = gang.get("tasks", nodes) in (nodes, nodes * gang.get("tasks_per_node_max", 1))
    return nodes == 1 or (has_even_tasks and "gpus" not in gang)


def _amount(options: Mapping[str, str], names: tuple[str, ...], *, has_cpus: bool) -> dict[str, Any]:
    """Return the resources that the named options request for one task or one GPU."""
    size, _ = sizes({name: options[name] for name in names if name in options})
    amount = {"extra": size["extra"]}
    if has_cpus:
        amount["cpu_milli"] = size["cpu_milli"]
    job_has_gpus = requested_extras(options, nodes=1, tasks=1)[GPU]
    if "mem" in options:
        has_memory = False
    elif "mem-per-gpu" in options and "mem-per-cpu" not in options and job_has_gpus:
        has_memory = GPU in size["extra"]
    else:
        has_memory = has_cpus
    if has_memory:
        amount["memory_bytes"] = size["memory_bytes"]
    return amount
