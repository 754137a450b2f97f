"""Change the node and task counts of a batch script job, as if it had been submitted with them.

The job's SLURM_* variables (node/slurm/options/request.py) show whether each amount was requested per task, per node
or in total.
"""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from node.base.errors import InvalidValue
from node.base.notation import job_components
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.gang import GANG_NODES_MAX, Gang, GangAmount, UnusedShape

GPU = "gpu"
Ratio = tuple[int, int]
"""A per-node scale factor as (new amount, previous amount)."""
UNCHANGED: Ratio = (1, 1)


def resized(spec: JobSpec, nodes: int | None, tasks: int | None) -> JobSpec:
    """Return the spec with the given node and task counts. None keeps the requested count. Raises InvalidValue."""
    env = dict(spec.env)
    script = spec.script
    gang = spec.gang or Gang()
    if script is None or (nodes, tasks) == (None, None):
        return spec
    if gang.is_flexible:
        return _with_counts(spec, gang, nodes, tasks)
    unused_shape = None
    if nodes is None:
        unused_shape = _resized_unused_shape(spec, tasks)
        nodes = gang.nodes
    if job_components.VARIABLE in env or gang.components:
        raise InvalidValue(
            "gang.nodes", nodes, "A heterogeneous or unevenly spread job cannot be resized. Submit it again."
        )
    previous_per_node = _divide_rounding_up(script.tasks, gang.nodes)
    has_task_count = tasks is not None or "SLURM_NTASKS" in env
    if tasks is None:
        by_node = "SLURM_NTASKS_PER_NODE" in env or "SLURM_NTASKS_PER_GPU" in env
        tasks = script.tasks if has_task_count and not by_node else previous_per_node * nodes
    if not 1 <= nodes <= tasks:
        raise InvalidValue(
            "gang.nodes", nodes, "The number of nodes must be at least 1 and at most the number of tasks."
        )
    tasks_per_node = _divide_rounding_up(tasks, nodes)
    request = _request(spec.request, env, nodes, (tasks_per_node, previous_per_node))
    limit = spec.limit
    if limit.memory_bytes:
        limit = replace(limit, memory_bytes=max(limit.memory_bytes, request.memory_bytes))
    updates = {"SLURM_NTASKS_PER_NODE": tasks_per_node, "SLURM_CPUS_ON_NODE": request.cpu_milli // 1000}
    env |= {name: str(count) for name, count in updates.items() if name in env}
    if has_task_count:
        env["SLURM_NTASKS"] = env["SLURM_NPROCS"] = str(tasks)
    return replace(
        spec,
        request=request,
        limit=limit,
        unused_shape=unused_shape,
        gang=replace(gang, nodes=nodes) if nodes * gang.tasks_per_node > 1 else None,
        script=replace(script, tasks=tasks),
        env=tuple(sorted(env.items())),
    )


def _resized_unused_shape(spec: JobSpec, tasks: int | None) -> UnusedShape | None:
    """Return the job's flexible request with another task count, or None if its other counts could contradict that."""
    unused = spec.unused_shape
    if unused is None or unused.gang.tasks_per_node_max or unused.gang.gpus or not unused.gang.tasks:
        return None
    return replace(unused, gang=_with_counts(spec, unused.gang, nodes=None, tasks=tasks).gang)


def _with_counts(spec: JobSpec, gang: Gang, nodes: int | None, tasks: int | None) -> JobSpec:
    """Change the counts of a flexible gang, whose amounts are already per task or per node."""
    if tasks is not None:
        if gang.nodes_max == gang.tasks:  # The range was bounded only by the tasks.
            gang = replace(gang, nodes_max=gang.nodes_max and max(gang.nodes, min(tasks, GANG_NODES_MAX)))
        gang = replace(gang, tasks=tasks)
        counts = dict.fromkeys(("SLURM_NTASKS", "SLURM_NPROCS"), str(tasks))
        spec = replace(spec, env=tuple(sorted((dict(spec.env) | counts).items())))
    if nodes is not None:
        gang = replace(gang, nodes=nodes, nodes_max=0, prefer_most_nodes=False)
    return replace(spec, gang=gang)


def with_new_amounts(spec: JobSpec, changed: Collection[str], per_task: GangAmount | None) -> JobSpec:
    """Give a flexible gang a new `per_task`. Without one, the `changed` fields of its request apply per node."""
    gang = spec.gang
    if gang is None or gang.per_task is None:
        if per_task is not None:
            raise InvalidValue("gang.per_task", "given", "This field applies only to jobs that were submitted with it.")
        return spec
    if per_task is not None:
        return replace(spec, gang=replace(gang, per_task=per_task))
    unscaled = {name: 0 for name in ("cpu_milli", "memory_bytes") if name in changed}
    gang = replace(gang, per_task=replace(gang.per_task, **unscaled), per_gpu=replace(gang.per_gpu, **unscaled))
    return replace(spec, gang=gang)


def _request(previous: Resources, env: dict[str, str], nodes: int, task_ratio: Ratio) -> Resources:
    """Return the new resource request per node."""
    _gpu_type, _, total_gpus = env.get("SLURM_GPUS", "").rpartition(":")
    if "SLURM_GPUS_PER_NODE" in env:
        gpu_ratio = UNCHANGED
    elif "SLURM_GPUS_PER_TASK" in env or GPU in env.get("SLURM_TRES_PER_TASK", ""):
        gpu_ratio = task_ratio
    elif total_gpus.isdecimal():
        gpus_per_node = _divide_rounding_up(int(total_gpus), nodes)
        gpu_ratio = (gpus_per_node, previous.get(GPU) or 1)
    else:
        gpu_ratio = UNCHANGED
    if "SLURM_CPUS_PER_GPU" in env:
        cpu_ratio = gpu_ratio
    else:
        cpu_ratio = UNCHANGED if "SLURM_OVERCOMMIT" in env else task_ratio
    if "SLURM_MEM_PER_NODE" in env:
        memory_ratio = UNCHANGED
    else:
        memory_ratio = gpu_ratio if "SLURM_MEM_PER_GPU" in env else cpu_ratio
    extra = []
    for name, count in previous.extra:
        base_name, _, _ = name.partition("/")
        ratio = gpu_ratio if base_name == GPU else UNCHANGED
        extra.append((name, _scaled(count, ratio)))
    return Resources(_scaled(previous.cpu_milli, cpu_ratio), _scaled(previous.memory_bytes, memory_ratio), tuple(extra))


def _scaled(amount: int, ratio: Ratio) -> int:
    numerator, denominator = ratio
    return _divide_rounding_up(amount * numerator, denominator)


def _divide_rounding_up(dividend: int, divisor: int) -> int:
    return -(-dividend // divisor)
