"""Gives the job of a script other numbers of nodes and tasks, as if it had asked for them.

What the script is told (node/slurm/request.py) says which amounts it asked for by the task, by the node and in all.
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
"""How much a node is to have, and how much it was to have before."""
SAME: Ratio = (1, 1)


def resized(spec: JobSpec, nodes: int | None, tasks: int | None) -> JobSpec:
    """Return the job with so many nodes and tasks; None keeps what it asked for. Raises InvalidValue."""
    told, script, gang = dict(spec.env), spec.script, spec.gang or Gang()
    if script is None or (nodes, tasks) == (None, None):
        return spec
    nodes = gang.nodes if nodes is None else nodes
    if job_components.VARIABLE in told:
        raise InvalidValue("gang.nodes", nodes, "A heterogeneous job cannot be resized. Submit it again.")
    before, counted = -(-script.tasks // gang.nodes), tasks is not None or "SLURM_NTASKS" in told
    if tasks is None:
        by_node = "SLURM_NTASKS_PER_NODE" in told or "SLURM_NTASKS_PER_GPU" in told
        tasks = script.tasks if counted and not by_node else before * nodes
    if not 1 <= nodes <= tasks:
        raise InvalidValue(
            "gang.nodes", nodes, "The number of nodes must be at least 1 and at most the number of tasks."
        )
    here = -(-tasks // nodes)
    request, limit = _request(spec.request, told, nodes, (here, before)), spec.limit
    anew = {"SLURM_NTASKS_PER_NODE": here, "SLURM_CPUS_ON_NODE": request.cpu_milli // 1000}
    told |= {name: str(count) for name, count in anew.items() if name in told}
    if counted:
        told["SLURM_NTASKS"] = told["SLURM_NPROCS"] = str(tasks)
    return replace(
        spec,
        request=request,
        limit=replace(limit, memory_bytes=limit.memory_bytes and max(limit.memory_bytes, request.memory_bytes)),
        gang=replace(gang, nodes=nodes) if nodes * gang.tasks_per_node > 1 else None,
        script=replace(script, tasks=tasks),
        env=tuple(sorted(told.items())),
    )


def _request(former: Resources, told: dict[str, str], nodes: int, tasks: Ratio) -> Resources:
    """Return what each node is to have."""
    if "SLURM_GPUS_PER_NODE" in told:
        gpus = SAME
    elif "SLURM_GPUS_PER_TASK" in told or GPU in told.get("SLURM_TRES_PER_TASK", ""):
        gpus = tasks
    elif (in_all := told.get("SLURM_GPUS", "").rpartition(":")[2]).isdecimal():
        gpus = (-(-int(in_all) // nodes), former.get(GPU) or 1)
    else:
        gpus = SAME
    cores = gpus if "SLURM_CPUS_PER_GPU" in told else SAME if "SLURM_OVERCOMMIT" in told else tasks
    memory = SAME if "SLURM_MEM_PER_NODE" in told else gpus if "SLURM_MEM_PER_GPU" in told else cores
    extra = ((name, _scaled(count, gpus if name.partition("/")[0] == GPU else SAME)) for name, count in former.extra)
    return Resources(_scaled(former.cpu_milli, cores), _scaled(former.memory_bytes, memory), tuple(extra))


def _scaled(amount: int, ratio: Ratio) -> int:
    return -(-amount * ratio[0] // ratio[1])
