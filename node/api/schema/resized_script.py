"""Change the node and task counts of a batch script job, as if it had been submitted with them.

The job's SLURM_* variables (node/slurm/options/request.py) show whether each amount was requested per task, per node
or in total.
"""

from __future__ import annotations

from msgspec.structs import replace

from node.base.errors import InvalidValue
from node.base.notation import job_components
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.gang import Gang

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
    if nodes is None:
        nodes = gang.nodes
    if job_components.VARIABLE in env or gang.components:
        raise InvalidValue(
            "gang.nodes", nodes, "A heterogeneous or unevenly spread job cannot be resized. Submit it again."
        )
    previous_per_node = -(-script.tasks // gang.nodes)
    has_task_count = tasks is not None or "SLURM_NTASKS" in env
    if tasks is None:
        by_node = "SLURM_NTASKS_PER_NODE" in env or "SLURM_NTASKS_PER_GPU" in env
        tasks = script.tasks if has_task_count and not by_node else previous_per_node * nodes
    if not 1 <= nodes <= tasks:
        raise InvalidValue(
            "gang.nodes", nodes, "The number of nodes must be at least 1 and at most the number of tasks."
        )
    tasks_per_node = -(-tasks // nodes)
    request = _request(spec.request, env, nodes, (tasks_per_node, previous_per_node))
    limit = spec.limit
    updates = {"SLURM_NTASKS_PER_NODE": tasks_per_node, "SLURM_CPUS_ON_NODE": request.cpu_milli // 1000}
    env |= {name: str(count) for name, count in updates.items() if name in env}
    if has_task_count:
        env["SLURM_NTASKS"] = env["SLURM_NPROCS"] = str(tasks)
    return replace(
        spec,
        request=request,
        limit=replace(limit, memory_bytes=limit.memory_bytes and max(limit.memory_bytes, request.memory_bytes)),
        gang=replace(gang, nodes=nodes) if nodes * gang.tasks_per_node > 1 else None,
        script=replace(script, tasks=tasks),
        env=tuple(sorted(env.items())),
    )


def _request(previous: Resources, env: dict[str, str], nodes: int, tasks: Ratio) -> Resources:
    """Return the new resource request per node."""
    total_gpus = env.get("SLURM_GPUS", "").rpartition(":")[2]
    if "SLURM_GPUS_PER_NODE" in env:
        gpus = UNCHANGED
    elif "SLURM_GPUS_PER_TASK" in env or GPU in env.get("SLURM_TRES_PER_TASK", ""):
        gpus = tasks
    elif total_gpus.isdecimal():
        gpus_per_node = -(-int(total_gpus) // nodes)
        gpus = (gpus_per_node, previous.get(GPU) or 1)
    else:
        gpus = UNCHANGED
    if "SLURM_CPUS_PER_GPU" in env:
        cores = gpus
    else:
        cores = UNCHANGED if "SLURM_OVERCOMMIT" in env else tasks
    if "SLURM_MEM_PER_NODE" in env:
        memory = UNCHANGED
    else:
        memory = gpus if "SLURM_MEM_PER_GPU" in env else cores
    extra = (
        (name, _scaled(count, gpus if name.partition("/")[0] == GPU else UNCHANGED)) for name, count in previous.extra
    )
    return Resources(_scaled(previous.cpu_milli, cores), _scaled(previous.memory_bytes, memory), tuple(extra))


def _scaled(amount: int, ratio: Ratio) -> int:
    return -(-amount * ratio[0] // ratio[1])
