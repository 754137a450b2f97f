"""Express a script's request as Slurm's variables. Nodes derive them when they start the script."""

from msgspec.structs import replace

from scheduler.model.environment import Variables, base_of
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.sizing import MemoryUnit, Sizing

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


def without_derived_variables(spec: JobSpec) -> JobSpec:
    """Return a script's spec without the variables that its nodes derive from its `sizing`."""
    sizing = spec.sizing
    if sizing is None or spec.script is None or not spec.script.has_text:
        return spec
    derived = dict(spec.env).keys() & {*AMOUNT_VARIABLES, *request_variables(sizing, spec.request, spec.script.tasks)}
    if not derived:
        return spec
    remaining = tuple(variable for variable in spec.env if variable[0] not in derived)
    return replace(spec, env=_shared_like(spec.env, remaining))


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
