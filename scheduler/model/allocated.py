"""Compute the resources that a task gets if they differ from its job's request.

Each member of a heterogeneous gang has its component's size, and a member of a flexible gang has the size that its
attempt's layout records. An exclusive task gets more than it requested, and a part of a GPU is a share that depends on
the node. The home stores that *grant* with the attempt, and the container's limits, quotas, charges and all
reports read it there.
"""

from msgspec.structs import replace

from scheduler.model.gpus import GPU as GPU
from scheduler.model.gpus import part_on
from scheduler.model.job import JobSpec
from scheduler.model.resources import WHOLE, Resources
from scheduler.model.shape import Layout, NodeShare
from scheduler.model.spec.gang import Gang, GangComponent
from scheduler.model.spec.sizing import MemoryUnit, Sizing

SCRIPT_LIMIT_BYTES_MIN = 30 << 20
"""The memory limit of a script that requests less, because a shell needs it to start."""
_WHOLE_NODE_NAMES = {MemoryUnit.CORE: "cores", MemoryUnit.NODE: "cores-only"}


def count_gpus(amount: Resources) -> int:
    """Return the number of GPUs in an amount, which may list them in total, by type, or both."""
    by_type = 0
    for name, count in amount.extra:
        if name == GPU:
            return count  # Even if it is 0, because a task that accepts any type reduces only the free total.
        if name.startswith(f"{GPU}/"):
            by_type += count
    return by_type


def whole_node(spec: JobSpec) -> str:
    """Return which resources of its nodes an exclusive job gets. The API shows these names."""
    sizing = spec.sizing
    if sizing is None:
        return "all"
    if sizing.only_memory:
        return "memory"
    return _WHOLE_NODE_NAMES.get(sizing.memory_per, "all")


def has_all_gpus(spec: JobSpec) -> bool:
    """Return whether a job is a script that requested whole nodes. In Slurm, such a job gets all their GPUs."""
    return spec.is_batch_script and spec.queueing.exclusive and whole_node(spec) != "memory"


def has_all_memory(spec: JobSpec) -> bool:
    """Return whether a job is a script that requested all memory, so that its request is only a placeholder."""
    return spec.sizing is not None and spec.sizing.memory_per is MemoryUnit.ALL


def grant_on(spec: JobSpec, request: Resources, node: Resources) -> Resources:
    """Return what a task with this request gets on a node whose allocatable resources are `node`.

    `spec` is the result of `task_spec`. The tasks of an exclusive gang share what the job gets on their node.
    """
    if not spec.queueing.exclusive:
        return part_on(request, node) if request.extra else request
    cpu_milli = request.cpu_milli if whole_node(spec) == "memory" else max(request.cpu_milli, node.cpu_milli)
    extra = dict(request.extra)
    if has_all_gpus(spec):
        extra |= {name: count for name, count in node.extra if name.partition("/")[0] == GPU}
    memory_bytes = _granted_memory_bytes(spec, request, node)
    gang = spec.gang
    members = gang.tasks_per_node if gang is not None and gang.per_task is None else 1
    return Resources(cpu_milli // members, memory_bytes // members, tuple(sorted(extra.items())))


def _granted_memory_bytes(spec: JobSpec, request: Resources, node: Resources) -> int:
    sizing = spec.sizing or Sizing(memory_per=MemoryUnit.ALL)
    if sizing.memory_per is MemoryUnit.NODE:
        return request.memory_bytes
    unit = {MemoryUnit.CORE: "cpu", MemoryUnit.GPU: GPU}.get(sizing.memory_per)
    memory_bytes = node.memory_bytes
    if unit is not None and request.get(unit) and node.get(unit):
        memory_bytes = min(memory_bytes, request.memory_bytes * node.get(unit) // request.get(unit))
    return max(request.memory_bytes, min(memory_bytes, sizing.memory_bytes_max or memory_bytes))


def inferred_grant(spec: JobSpec, request: Resources, node: tuple[int, int] | None) -> Resources:
    """Return the grant of an attempt that has not stored one. `node` is the size that its result reports."""
    return grant_on(spec, request, Resources(*node or ()))


def component_requests(spec: JobSpec) -> list[tuple[int, Resources]]:
    """Return (node count, request per node) for each component of a heterogeneous gang, or [] for any other job."""
    components = spec.gang.components if spec.gang is not None else ()
    return [(component.nodes, _component_request(spec, component)) for component in components]


def _component_request(spec: JobSpec, component: GangComponent) -> Resources:
    return component.request + WHOLE if _is_exclusive(spec, component) else component.request


def _is_exclusive(spec: JobSpec, component: GangComponent) -> bool:
    return spec.queueing.exclusive and not (component.has_own_memory and whole_node(spec) == "memory")


def _component_of(spec: JobSpec, index: int) -> GangComponent | None:
    for component in spec.gang.components if spec.gang is not None else ():
        if index < component.nodes:
            return component
        index -= component.nodes
    return None


def task_request(spec: JobSpec, index: int, layout: Layout = ()) -> Resources:
    """Return the request of the task with this index. `layout` is from the task's record."""
    if layout:
        return layout[0].request
    component = _component_of(spec, index)
    return spec.request if component is None else _component_request(spec, component)


def task_spec(spec: JobSpec, index: int) -> JobSpec:
    """Return the spec as it applies to one member of a heterogeneous gang. Any other job's spec is unchanged."""
    component = _component_of(spec, index)
    if component is None:
        return spec
    own = with_request(spec, _component_request(spec, component))
    if not component.has_own_memory or spec.sizing is None:
        return own
    return replace(
        own,
        limit=replace(own.limit, memory_bytes=max(component.memory_bytes, SCRIPT_LIMIT_BYTES_MIN)),
        sizing=replace(spec.sizing, memory_per=MemoryUnit.NODE, only_memory=False),
        queueing=replace(spec.queueing, exclusive=_is_exclusive(spec, component)),
    )


def member_request(spec: JobSpec, index: int, layout: Layout) -> Resources:
    """Return a live task's request. An amount that does not depend on the layout follows updates of the spec."""
    gang = spec.gang
    if gang is None or gang.per_task is None:
        return task_request(spec, index)
    request = layout[0].request
    if not (gang.per_task.cpu_milli or gang.per_gpu.cpu_milli):
        request = replace(request, cpu_milli=spec.request.cpu_milli)
    if not (gang.per_task.memory_bytes or gang.per_gpu.memory_bytes):
        request = replace(request, memory_bytes=spec.request.memory_bytes)
    return request


def resized_layout(spec: JobSpec, layout: Layout) -> Layout:
    """Return the layout of a running gang whose members have all been updated to this spec."""
    return tuple(replace(share, request=member_request(spec, 0, (share,))) for share in layout)


def member_spec(spec: JobSpec, share: NodeShare, layout: Layout) -> JobSpec:
    """Return the spec of a gang's containers on one node, with the counts of the attempt's whole layout."""
    gang = spec.gang
    if gang is None or not gang.is_flexible:
        return spec
    tasks = sum(node.tasks for node in layout)
    script = spec.script and replace(spec.script, tasks=tasks)
    if gang.per_task is None:
        return replace(spec, gang=Gang(nodes=len(layout), tasks=tasks), script=script)
    request = member_request(spec, 0, (share,))
    fixed_gang = Gang(nodes=len(layout)) if len(layout) > 1 else None
    return replace(with_request(spec, request), gang=fixed_gang, script=script)


def with_request(spec: JobSpec, request: Resources) -> JobSpec:
    """Return the spec with another request. Limits are raised to that request where necessary."""
    if request is spec.request:
        return spec
    cpu_milli = spec.limit.cpu_milli
    memory_bytes = spec.limit.memory_bytes
    limit = replace(
        spec.limit,
        cpu_milli=max(cpu_milli, request.cpu_milli) if cpu_milli else 0,
        memory_bytes=max(memory_bytes, request.memory_bytes) if memory_bytes else 0,
    )
    return replace(spec, request=request, limit=limit)
