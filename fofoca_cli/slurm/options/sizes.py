"""Convert Slurm's requests for nodes, tasks, cores, memory and GPUs to one container per node.

Each container has the combined cores, memory and devices of all the job's tasks on its node. The script and its steps
share them.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

from fofoca_cli.slurm.syntax import parse_memory
from node.base.errors import InvalidValue

GPU = "gpu"
SHARD = "shard"
MEMORY_PER_CORE_BYTES = 512 << 20
"""The default when no memory is requested, like Slurm's DefMemPerCPU."""
LIMIT_BYTES_MIN = 30 << 20
"""The minimum memory limit, like Slurm's MinRAMSpace. Smaller requests are accounted as given but get this limit."""
NO_LIMIT_BYTES = 1 << 50
"""The limit for an exclusive job that requests no memory, and so may use all of it."""
NUMBERS = frozenset({
    "cpus-per-gpu", "cpus-per-task", "mincpus", "ntasks", "ntasks-per-core", "ntasks-per-gpu", "ntasks-per-node",
    "ntasks-per-socket", "priority", "threads-per-core",
})  # fmt: skip
MEMORY_OPTIONS = ("mem", "mem-per-cpu", "mem-per-gpu")
GRES_EXPECTED = "Use a comma-separated list of NAME[:TYPE][:COUNT], such as gpu:2 or gpu:a100:2."
_GRES = re.compile(
    r"(?:gres[/:](?=[a-z]))?(?P<name>[a-z][\w.-]*)"
    r"(?:[:/](?P<type>[a-z0-9][\w.-]*))??"  # A single number after the name is the count.
    r"(?:[:=](?P<count>\d{1,15})(?P<unit>[kmgtp](?:i?b)?)?)?"
    r"(?:\(S:[\d,-]+\))?",
    re.ASCII | re.IGNORECASE,
)


def sizes(options: Mapping[str, str]) -> tuple[dict[str, Any], int]:
    """Return the submission's resource fields for the fewest nodes, all of one size, and the total of tasks.

    Raises InvalidValue for an invalid option.
    """
    nodes = node_range(options["nodes"])[0] if "nodes" in options else None
    per_node = number(options, "ntasks-per-node")
    tasks = number(options, "ntasks")
    if nodes is None:
        nodes = -(-tasks // per_node) if tasks and per_node else 1
    nodes = min(nodes, tasks or nodes)
    gpus = requested_extras(options, nodes, tasks or nodes * (per_node or 1))
    if not tasks and not per_node and (per_gpu := number(options, "ntasks-per-gpu")):
        per_node = per_gpu * max(1, gpus[GPU])
    tasks = tasks or nodes * (per_node or 1)
    with_cores = 1 if "overcommit" in options else -(-tasks // nodes)
    cpus = (number(options, "cpus-per-task") or _of_task(options, "cpu") or 1) * with_cores
    cpus = max(cpus, number(options, "mincpus") or 1, (number(options, "cpus-per-gpu") or 0) * gpus[GPU])
    fields: dict[str, Any] = {
        "cpu_milli": 1000 * cpus,
        "gang": {"nodes": nodes} if nodes > 1 else None,
        "extra": {name: count for name, count in gpus.items() if count},
        **_memory(options, cpus, gpus[GPU]),
    }
    if fields["memory_bytes"] < LIMIT_BYTES_MIN:
        fields["memory_bytes"] = max(fields["memory_bytes"], 1 << 20)  # Slurm counts whole megabytes
        fields["limit"] = {"memory_bytes": LIMIT_BYTES_MIN}
    return fields, tasks


def sizing(options: Mapping[str, str], *, has_components: bool) -> dict[str, Any]:
    """Return the submission's `sizing`, which records the form of the request."""
    unit = memory_unit(options)
    has_task_gpus = not options.get("gpus-per-node") and gpus_of_task(options) > 0
    one_thread_hint = "threads-per-core" not in options and options.get("hint") in ("nomultithread", "compute_bound")
    fields = {
        "memory_per": unit,
        "only_memory": unit == "all" and "exclusive" not in options,
        # Without SLURM_NTASKS, libraries start one task per device.
        "has_task_count": not options.keys().isdisjoint(("ntasks", "ntasks-per-node", "ntasks-per-gpu")),
        "tasks_per_node": number(options, "ntasks-per-node"),
        "tasks_per_gpu": number(options, "ntasks-per-gpu"),
        "cpus_per_task": number(options, "cpus-per-task"),
        "cpus_per_gpu": number(options, "cpus-per-gpu"),
        "total_gpus": total_gpus(options) if options.get("gpus") else 0,
        "has_task_gpus": has_task_gpus,
        "overcommit": "overcommit" in options,
        "one_thread_per_core": one_thread_hint or options.get("threads-per-core") == "1",
        "is_heterogeneous": has_components,
    }
    return {name: value for name, value in fields.items() if value and not (isinstance(value, int) and value < 0)}


def memory_unit(options: Mapping[str, str]) -> str:
    if "mem" in options:
        return "node" if parse_memory(options["mem"]) else "all"
    if "mem-per-gpu" in options and "mem-per-cpu" not in options:
        if requested_extras(options, nodes=1, tasks=1)[GPU]:
            return "gpu"
        if "exclusive" in options:
            return "all"
    return "core"


def node_range(text: str) -> tuple[int, int]:
    """Parse `N` or `N-M` into the minimum and maximum node count. Raises InvalidValue if it is invalid."""
    minimum, _, maximum = text.partition("-")
    counts = [max(1, number({"nodes": bound}, "nodes") or 1) for bound in (minimum or "1", maximum or minimum)]
    if counts[1] < counts[0]:
        raise InvalidValue("nodes", text, "The minimum must not exceed the maximum.")
    return counts[0], counts[1]


def _memory(options: Mapping[str, str], cpus: int, gpus: int) -> dict[str, Any]:
    default = {"memory_bytes": cpus * MEMORY_PER_CORE_BYTES}
    if "mem" in options:
        size = parse_memory(options["mem"])
        if size:
            return {"memory_bytes": size}
        return {**default, "limit": {"memory_bytes": NO_LIMIT_BYTES}}
    if "mem-per-cpu" in options:
        return {"memory_bytes": cpus * parse_memory(options["mem-per-cpu"], "mem-per-cpu")}
    if "mem-per-gpu" in options and gpus:
        return {"memory_bytes": gpus * parse_memory(options["mem-per-gpu"], "mem-per-gpu")}
    if "exclusive" not in options:
        return default
    return {**default, "limit": {"memory_bytes": NO_LIMIT_BYTES}}


def requested_extras(options: Mapping[str, str], nodes: int, tasks: int) -> Counter[str]:
    """Return the generic resources requested per node, such as `gpu` and the typed `gpu/a100`."""
    tasks_per_node = -(-tasks // nodes)
    counts = _counted(options, "gres")
    if not counts[GPU]:  # as in Slurm, --gres takes precedence
        sockets = number(options, "sockets-per-node") if "gpus-per-socket" in options else None
        counts |= _counted(options, "gpus-per-node") | _counted(options, "gpus-per-socket", sockets or 1)
    counts |= _counted(options, "gpus-per-task", tasks_per_node) | _counted(
        options, "tres-per-task", tasks_per_node
    )  # both describe the same devices
    del counts["cpu"]
    if not counts[GPU]:  # --gpus is a job total, so per-node options take precedence
        counts |= _counted(options, "gpus", among=nodes)
    return counts


def _counted(options: Mapping[str, str], option: str, times: int = 1, among: int = 1) -> Counter[str]:
    counts: Counter[str] = Counter()
    for name, kind, count in _parse_gres(options, option):
        counts.update(dict.fromkeys((name, f"{name}/{kind}") if kind else (name,), -(-count * times // among)))
    return counts


def total_gpus(options: Mapping[str, str]) -> int:
    """Return the count of `--gpus`, or 0 if an option per node or per task takes precedence."""
    if requested_extras({**options, "gpus": ""}, nodes=1, tasks=1)[GPU]:
        return 0
    return _counted(options, "gpus")[GPU]


def gpus_of_task(options: Mapping[str, str]) -> int:
    """Return the number of GPUs that each task gets exclusively."""
    named = (gres for option in ("gpus-per-task", "tres-per-task") for gres in _parse_gres(options, option))
    return sum(count for name, _, count in named if name == GPU)


def _of_task(options: Mapping[str, str], wanted: str) -> int:
    return next((count for name, _, count in _parse_gres(options, "tres-per-task") if name == wanted), 0)


def _parse_gres(options: Mapping[str, str], option: str) -> Iterator[tuple[str, str, int]]:
    """Yield the name, type and count of each item. Items of --gpus and related options are always GPUs."""
    for word in filter(None, options.get(option, "").split(",")):
        text = word if option in ("gres", "tres-per-task") else f"{GPU}:{word}"
        match = _GRES.fullmatch(text)
        if word == "none":
            continue
        if match is None:
            raise InvalidValue(option, word, GRES_EXPECTED)
        yield match["name"], match["type"] or "", int(match["count"] or 1) * _multiplier(match["unit"] or "")


def _multiplier(unit: str) -> int:
    """Return the value of a count's suffix. As in Slurm, K and KiB are 1,024, and KB is 1,000."""
    if not unit:
        return 1
    base = 1000 if unit[1:].lower() == "b" else 1024
    return int(base ** ("kmgtp".index(unit[0].lower()) + 1))


def number(options: Mapping[str, str], name: str) -> int | None:
    """Parse an integer option, or return None if it is absent. Raises InvalidValue if it is invalid."""
    if name not in options:
        return None
    text = options[name]
    if not text.removeprefix("-").isdecimal() or len(text) > 12:
        raise InvalidValue(name, text, "The value must be an integer.")
    if name in ("cpus-per-task", "ntasks") and int(text) < 1:
        raise InvalidValue(name, text, "The value must be at least 1.")
    return int(text)
