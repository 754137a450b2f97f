"""Change the size of a job's request, as if the job had been submitted with the new values.

Updates, reruns and retries all use `resized`. A script's `sizing` determines which amounts follow the others.
"""

from collections.abc import Mapping
from fractions import Fraction
from math import ceil

from msgspec.structs import replace

from scheduler.model.allocated import GPU, SCRIPT_LIMIT_BYTES_MIN
from scheduler.model.job import JobSpec
from scheduler.model.request_variables import TOTAL_GPUS, without_gpu_variables
from scheduler.model.resources import WHOLE_NODE, Resources
from scheduler.model.spec.gang import GANG_NODES_MAX, ONE_GPU, Gang, GangAmount
from scheduler.model.spec.part import require
from scheduler.model.spec.sizing import MemoryUnit, Sizing

NO_LIMIT_BYTES = 1 << 50
"""The memory limit of an exclusive script that requests no particular amount."""
_UNCHANGED = Fraction(1)
_UNKNOWN_SIZING = Sizing(memory_per=MemoryUnit.CORE)


def resized(
    spec: JobSpec,
    *,
    nodes: int | None = None,
    nodes_max: int | None = None,
    tasks: int | None = None,
    extra: Mapping[str, int] | None = None,
    per_task: GangAmount | None = None,
    cpu_milli: int | None = None,
    memory_bytes: int | None = None,
    memory_per: MemoryUnit | None = None,
    has_started: bool = False,
) -> JobSpec:
    """Return the spec with the given values. None keeps a value. Raises InvalidSpec.

    `extra`, `cpu_milli` and `memory_bytes` are for each container, and a count of 0 removes a resource. `memory_per` is
    the unit from which `memory_bytes` was calculated. A job that `has_started` keeps its exclusive nodes.
    """
    new = spec
    if (nodes, nodes_max, tasks) != (None, None, None):
        new = _with_counts(new, nodes, nodes_max, tasks)
    if extra:
        new = _with_extra(new, extra)
    if cpu_milli is not None:
        is_per_core = new.sizing is not None and new.sizing.memory_per is MemoryUnit.CORE
        if is_per_core and memory_bytes is None and per_task is None and not has_started:
            former_cores = max(1, ceil(new.request.cpu_milli / 1000))
            memory_bytes = new.request.memory_bytes * ceil(cpu_milli / 1000) // former_cores
            memory_per = MemoryUnit.CORE
        new = _with_node_amount(new, "cpu_milli", cpu_milli, is_scaled=per_task is not None)
    if memory_bytes is not None:
        new = _with_node_amount(new, "memory_bytes", memory_bytes, is_scaled=per_task is not None)
    if per_task is not None:
        expected = "This field applies only to jobs that were submitted with it."
        require(new.gang is not None and new.gang.per_task is not None, "gang.per_task", "given", expected)
        new = replace(new, gang=new.gang and replace(new.gang, per_task=per_task))
    new = replace(new, limit=_limit(spec, new.request))
    if memory_bytes is None:
        return new
    grows_with_tasks = per_task is not None and per_task.memory_bytes > 0
    unit = memory_per or (MemoryUnit.CORE if grows_with_tasks else MemoryUnit.NODE)
    return _with_memory_unit(new, unit, has_started=has_started)


def _limit(former: JobSpec, request: Resources) -> Resources:
    """Return the limits for a new request. A limit that the user chose separately is never lowered."""
    cpu_milli = former.limit.cpu_milli
    if cpu_milli == former.request.cpu_milli:
        cpu_milli = max(cpu_milli, request.cpu_milli)
    memory_bytes = former.limit.memory_bytes
    is_implied = former.sizing is not None and memory_bytes in (0, former.request.memory_bytes, SCRIPT_LIMIT_BYTES_MIN)
    if is_implied and request.memory_bytes != former.request.memory_bytes:
        memory_bytes = script_limit_bytes(request)
    return Resources(cpu_milli, memory_bytes and max(memory_bytes, request.memory_bytes))


def script_limit_bytes(request: Resources) -> int:
    return SCRIPT_LIMIT_BYTES_MIN if request.memory_bytes < SCRIPT_LIMIT_BYTES_MIN else 0


# --- Amounts


def _with_node_amount(spec: JobSpec, field: str, amount: int, *, is_scaled: bool) -> JobSpec:
    """Give all containers the same amount. If it `is_scaled`, this is only the minimum of a flexible gang's nodes."""
    gang = spec.gang
    if gang is not None and gang.components:
        gang = replace(gang, components=tuple(replace(component, **{field: amount}) for component in gang.components))
    if gang is not None and gang.per_task is not None and not is_scaled:
        gang = replace(gang, per_task=replace(gang.per_task, **{field: 0}))
        if gang.gpus:
            gang = replace(gang, per_gpu=replace(gang.per_gpu, **{field: 0}))
    return replace(spec, request=replace(spec.request, **{field: amount}), gang=gang)


def _with_memory_unit(spec: JobSpec, unit: MemoryUnit, *, has_started: bool) -> JobSpec:
    """Record that a script requests a particular amount of memory, which may replace a request for all of it."""
    sizing = spec.sizing
    if sizing is None or spec.script is None or (sizing.only_memory and has_started):
        return spec
    require(unit is not MemoryUnit.ALL, "sizing.memory_per", "all", "Use node, core or gpu.")
    if sizing.memory_per is MemoryUnit.ALL or spec.limit.memory_bytes == NO_LIMIT_BYTES:
        spec = replace(spec, limit=replace(spec.limit, memory_bytes=script_limit_bytes(spec.request)))
    if sizing.only_memory:
        spec = without_exclusive(spec)
    assert spec.script is not None
    components = tuple(replace(component, memory_per_cpu_bytes=0) for component in spec.script.components)
    sizing = replace(sizing, memory_per=unit, only_memory=False)
    return replace(spec, sizing=sizing, script=replace(spec.script, components=components))


def without_exclusive(spec: JobSpec) -> JobSpec:
    """Let a job share its nodes. The caller must give a script a particular amount of memory."""
    shared = replace(spec.request, extra=tuple(_without(dict(spec.request.extra), {WHOLE_NODE}).items()))
    return replace(spec, request=shared, queueing=replace(spec.queueing, exclusive=False))


def _with_extra(spec: JobSpec, extra: Mapping[str, int]) -> JobSpec:
    """Replace custom resources with counts per container. A count for `gpu` also replaces types such as `gpu/a100`."""
    require(WHOLE_NODE not in extra, "extra", WHOLE_NODE, "Submit the job again, with or without --exclusive.")
    names = {name.partition("/")[0] for name in extra}
    counts = _without(dict(spec.request.extra), names) | {name: count for name, count in extra.items() if count}
    gang = spec.gang
    if gang is not None and gang.per_task is not None:
        gang = replace(gang, per_task=replace(gang.per_task, extra=_without(gang.per_task.extra, names)))
        if GPU in names and gang.gpus:
            tasks = gang.tasks or gang.gpus * gang.tasks_per_gpu
            gang = replace(gang, gpus=0, per_gpu=ONE_GPU, tasks_per_gpu=0, tasks=tasks)
    request = spec.request
    sizing = spec.sizing
    if GPU in names and sizing is not None:
        gpus = counts.get(GPU, 0)
        if gpus and request.get(GPU):
            request = _scaled(request, sizing, tasks=_UNCHANGED, gpus=Fraction(gpus, request.get(GPU)))
            tasks_per_node = ceil(Fraction(spec.script.tasks, gang.nodes if gang else 1)) if spec.script else 1
            if sizing.cpus_per_gpu and not sizing.overcommit and (gang is None or not gang.is_flexible):
                request = replace(request, cpu_milli=max(request.cpu_milli, 1000 * tasks_per_node))
        elif not gpus:
            unit = MemoryUnit.NODE if sizing.memory_per is MemoryUnit.GPU else sizing.memory_per
            sizing = replace(sizing, cpus_per_gpu=0, memory_per=unit)
        env = without_gpu_variables(spec.env)
        if gpus and TOTAL_GPUS in dict(spec.env) and (gang is None or not gang.nodes_max):
            env = tuple(sorted((*env, (TOTAL_GPUS, str(gpus * (gang.nodes if gang else 1))))))
        spec = replace(spec, sizing=replace(sizing, total_gpus=0, has_task_gpus=False, tasks_per_gpu=0), env=env)
    return replace(spec, request=replace(request, extra=tuple(sorted(counts.items()))), gang=gang)


def _without(extra: Mapping[str, int], names: set[str]) -> dict[str, int]:
    return {name: count for name, count in extra.items() if name.partition("/")[0] not in names}


def _scaled(request: Resources, sizing: Sizing, *, tasks: Fraction, gpus: Fraction) -> Resources:
    """Return a node's request after its tasks and GPUs have changed by these factors."""
    if sizing.cpus_per_gpu:
        cores = gpus
    else:
        cores = _UNCHANGED if sizing.overcommit else tasks
    memory = {MemoryUnit.NODE: _UNCHANGED, MemoryUnit.GPU: gpus}.get(sizing.memory_per, cores)
    extra = ((name, ceil(count * gpus) if name.partition("/")[0] == GPU else count) for name, count in request.extra)
    return Resources(ceil(request.cpu_milli * cores), ceil(request.memory_bytes * memory), tuple(extra))


# --- Counts


def _with_counts(spec: JobSpec, nodes: int | None, nodes_max: int | None, tasks: int | None) -> JobSpec:
    gang = spec.gang or Gang()
    if spec.script is None:
        nodes_max = gang.nodes_max if nodes_max is None else nodes_max
        return replace(spec, gang=replace(gang, nodes=gang.nodes if nodes is None else nodes, nodes_max=nodes_max))
    if (nodes or nodes_max) and spec.sizing is not None and not (spec.sizing.total_gpus or gang.gpus):
        spec = replace(spec, env=tuple(variable for variable in spec.env if variable[0] != TOTAL_GPUS))
    if tasks is not None and spec.sizing is not None:
        spec = replace(spec, sizing=replace(spec.sizing, has_task_count=True))
    if gang.is_flexible:
        assert spec.script is not None
        script = spec.script if tasks is None else replace(spec.script, tasks=tasks)
        spec = replace(spec, gang=_flexible_gang(gang, nodes, tasks), script=script)
    else:
        spec = _with_fixed_counts(spec, gang, nodes, tasks)
    return _with_range(spec, nodes_max) if nodes_max else spec


def _flexible_gang(gang: Gang, nodes: int | None, tasks: int | None) -> Gang:
    """Change the counts of a flexible gang, whose amounts are already per task or per node."""
    if tasks is not None:
        if gang.nodes_max == gang.tasks:  # The range was bounded only by the tasks.
            gang = replace(gang, nodes_max=gang.nodes_max and max(gang.nodes, min(tasks, GANG_NODES_MAX)))
        gang = replace(gang, tasks=tasks)
    if nodes is not None:
        gang = replace(gang, nodes=nodes, nodes_max=0, prefer_most_nodes=False)
    return gang


def _with_fixed_counts(spec: JobSpec, gang: Gang, nodes: int | None, tasks: int | None) -> JobSpec:
    """Change the counts of a script whose nodes all have the same size."""
    script = spec.script
    assert script is not None
    sizing = spec.sizing or _UNKNOWN_SIZING
    nodes = gang.nodes if nodes is None else nodes
    expected = "A heterogeneous or unevenly spread job cannot be resized. Submit it again."
    require(not (sizing.is_heterogeneous or gang.components), "gang.nodes", nodes, expected)
    former_per_node = ceil(Fraction(script.tasks, gang.nodes))
    if tasks is None:
        tasks = script.tasks if _has_total_tasks(sizing) else former_per_node * nodes
    expected = "The number of nodes must be at least 1 and at most the number of tasks."
    require(1 <= nodes <= tasks, "gang.nodes", nodes, expected)
    per_node = ceil(Fraction(tasks, nodes))
    task_factor = Fraction(per_node, former_per_node)
    gpu_factor = task_factor if sizing.has_task_gpus else _UNCHANGED
    if sizing.total_gpus:
        gpu_factor = Fraction(ceil(Fraction(sizing.total_gpus, nodes)), spec.request.get(GPU) or 1)
    return replace(
        spec,
        request=_scaled(spec.request, sizing, tasks=task_factor, gpus=gpu_factor),
        sizing=replace(sizing, tasks_per_node=per_node) if sizing.tasks_per_node else spec.sizing,
        gang=replace(gang, nodes=nodes) if nodes * gang.tasks_per_node > 1 else None,
        script=replace(script, tasks=tasks),
    )


def _has_total_tasks(sizing: Sizing) -> bool:
    return sizing.has_task_count and not (sizing.tasks_per_node or sizing.tasks_per_gpu)


def _with_range(spec: JobSpec, nodes_max: int) -> JobSpec:
    """Let a script take up to `nodes_max` nodes. As in Slurm, it gets as many as have capacity."""
    gang = spec.gang or Gang()
    if nodes_max == gang.nodes:
        return replace(spec, gang=spec.gang and replace(gang, nodes_max=0, prefer_most_nodes=False))
    ranged = replace(gang, nodes_max=nodes_max, prefer_most_nodes=True)
    sizing = spec.sizing
    if gang.is_flexible or sizing is None or gang.tasks_per_node > 1:
        return replace(spec, gang=ranged)
    assert spec.script is not None
    expected = "A job with a total of GPUs needs its range at submission. Submit it again."
    require(not sizing.total_gpus, "gang.nodes_max", nodes_max, expected)
    per_node = ceil(Fraction(spec.script.tasks, gang.nodes))
    if not _has_total_tasks(sizing):
        return replace(spec, gang=replace(ranged, tasks_per_node=per_node, per_task=GangAmount()))

    def on_node(tasks: int) -> Resources:
        factor = Fraction(tasks, per_node)
        return _scaled(spec.request, sizing, tasks=factor, gpus=factor if sizing.has_task_gpus else _UNCHANGED)

    step = on_node(1) - on_node(0)
    per_task = GangAmount(
        cpu_milli=step.cpu_milli,
        memory_bytes=step.memory_bytes,
        extra={name: count for name, count in step.extra if count},
    )
    ranged = replace(ranged, tasks=spec.script.tasks, per_task=per_task)
    return replace(spec, gang=ranged, request=on_node(1))
