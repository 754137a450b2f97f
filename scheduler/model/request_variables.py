"""Express a script's request as Slurm's variables, and convert the specs of releases that stored only those.

Nodes derive the variables when they start a script. Releases up to 0.8 had no `sizing`: their clients computed the
variables, and their agents read them from the job's environment. `with_sizing` converts that form,
and no other part of the scheduler reads these variables.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from scheduler.model.environment import Variables, base_of
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.sizing import MemoryUnit, Sizing

SUBMIT_DIR = "SLURM_SUBMIT_DIR"
"""Its presence shows that the client of an earlier release has described the request."""
CPUS_ON_NODE = "SLURM_CPUS_ON_NODE"
MEMORY_VARIABLES = {
    MemoryUnit.NODE: "SLURM_MEM_PER_NODE",
    MemoryUnit.CORE: "SLURM_MEM_PER_CPU",
    MemoryUnit.GPU: "SLURM_MEM_PER_GPU",
}
"""In the order of precedence of their options."""
COUNT_VARIABLES = {
    "tasks_per_node": "SLURM_NTASKS_PER_NODE",
    "tasks_per_gpu": "SLURM_NTASKS_PER_GPU",
    "cpus_per_task": "SLURM_CPUS_PER_TASK",
    "cpus_per_gpu": "SLURM_CPUS_PER_GPU",
}
TOTAL_GPUS = "SLURM_GPUS"
GPU_VARIABLES = (TOTAL_GPUS, "SLURM_GPUS_PER_NODE", "SLURM_GPUS_PER_SOCKET", "SLURM_GPUS_PER_TASK")
"""These repeat the text of the job's GPU options, so clients still send them."""
TRES_PER_TASK = "SLURM_TRES_PER_TASK"
AMOUNT_VARIABLES = frozenset({CPUS_ON_NODE, *MEMORY_VARIABLES.values()})


def request_variables(sizing: Sizing, on_node: Resources, tasks: int) -> dict[str, str]:
    """Return the variables for a script that has these resources on its node, and this total of tasks."""
    cores = max(1, on_node.cpu_milli // 1000)
    values = {name: getattr(sizing, field) for field, name in COUNT_VARIABLES.items()}
    if sizing.memory_per is not MemoryUnit.ALL:
        units = {MemoryUnit.CORE: cores, MemoryUnit.GPU: on_node.get("gpu")}.get(sizing.memory_per) or 1
        values[MEMORY_VARIABLES[sizing.memory_per]] = max(1, on_node.memory_bytes // units >> 20)
    if sizing.only_memory:
        values[CPUS_ON_NODE] = cores
    if sizing.has_task_count:
        values["SLURM_NTASKS"] = values["SLURM_NPROCS"] = tasks
    if sizing.overcommit:
        values["SLURM_OVERCOMMIT"] = 1
    return {name: str(value) for name, value in values.items() if value}


def with_sizing(spec: JobSpec) -> JobSpec:
    """Return a script's spec with its `sizing`, and without the variables that its nodes derive."""
    if spec.script is None or not spec.script.has_text:
        return spec
    env = dict(spec.env)
    sizing = spec.sizing
    if sizing is None:
        if SUBMIT_DIR not in env:
            return spec
        sizing = _inferred_sizing(spec, env)
    derived = env.keys() & {*AMOUNT_VARIABLES, *request_variables(sizing, spec.request, spec.script.tasks)}
    if not derived:
        return spec if sizing is spec.sizing else replace(spec, sizing=sizing)
    remaining = tuple(variable for variable in spec.env if variable[0] not in derived)
    return replace(spec, sizing=sizing, env=_shared_like(spec.env, remaining))


def without_gpu_variables(env: Variables) -> Variables:
    """Return an environment without the descriptions of a GPU request that an update has replaced."""
    return tuple(
        (name, value)
        for name, value in env
        if name not in GPU_VARIABLES and (name != TRES_PER_TASK or "gpu" not in value)
    )


def _shared_like(former: Variables, env: Variables) -> Variables:
    base = base_of(former)
    return env if base is None else base.share(env)


def _inferred_sizing(spec: JobSpec, env: Mapping[str, str]) -> Sizing:
    """Read only the form of the request. A user can set the variables to anything, so amounts come from `request`."""
    unit = next((unit for unit, name in MEMORY_VARIABLES.items() if name in env), MemoryUnit.ALL)
    # A rerun with --memory left a job with --mem=0 its limit, and added the variable.
    has_all_memory = unit is MemoryUnit.ALL or (unit is MemoryUnit.NODE and spec.limit.memory_bytes > 1 << 40)
    only_memory = spec.queueing.exclusive and has_all_memory and CPUS_ON_NODE in env
    if only_memory:
        unit = MemoryUnit.ALL
    elif unit is MemoryUnit.ALL and not spec.queueing.exclusive:
        unit = MemoryUnit.NODE
    is_per_node = "SLURM_GPUS_PER_NODE" in env
    has_task_gpus = not is_per_node and ("SLURM_GPUS_PER_TASK" in env or "gpu" in env.get(TRES_PER_TASK, ""))
    _, _, total_gpus = env.get(TOTAL_GPUS, "").rpartition(":")
    return Sizing(
        memory_per=unit,
        only_memory=only_memory,
        has_task_count="SLURM_NTASKS" in env,
        tasks_per_node=_count(env.get(COUNT_VARIABLES["tasks_per_node"], "")),
        tasks_per_gpu=_count(env.get(COUNT_VARIABLES["tasks_per_gpu"], "")),
        cpus_per_task=_count(env.get(COUNT_VARIABLES["cpus_per_task"], "")),
        cpus_per_gpu=_count(env.get(COUNT_VARIABLES["cpus_per_gpu"], "")),
        total_gpus=0 if is_per_node or has_task_gpus else _count(total_gpus),
        has_task_gpus=has_task_gpus,
        overcommit="SLURM_OVERCOMMIT" in env,
        one_thread_per_core=env.get("SLURM_THREADS_PER_CORE") == "1" or env.get("SLURM_HINT") == "compute_bound",
        is_heterogeneous="FOFOCA_COMPONENTS" in env,
    )


def _count(text: str) -> int:
    return int(text) if text.isdecimal() and len(text) <= 12 else 0
