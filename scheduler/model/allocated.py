"""Compute the resources that a task gets if they differ from its job's request.

An exclusive task gets more than it requested, and each member of a heterogeneous gang has its component's size.
A member of a flexible gang has the size that its attempt's layout records.
"""

from __future__ import annotations

from msgspec.structs import replace

from scheduler.model.job import JobSpec
from scheduler.model.resources import WHOLE, Resources
from scheduler.model.shape import Layout, NodeShare
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.sizing import MemoryUnit

GPU = "gpu"
_WHOLE_NODE_NAMES = {MemoryUnit.CORE: "cores", MemoryUnit.NODE: "cores-only"}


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


def exclusive_amount(spec: JobSpec, request: Resources, node: Resources) -> Resources:
    """Return what an exclusive task with this request gets on a node whose allocatable resources are `node`."""
    kind = whole_node(spec)
    cpu_milli = request.cpu_milli if kind == "memory" else max(request.cpu_milli, node.cpu_milli)
    memory_bytes = request.memory_bytes
    if kind != "cores-only":
        if kind == "cores":
            scaled = memory_bytes * cpu_milli // max(1, request.cpu_milli)
        else:
            scaled = node.memory_bytes
        ceiling_bytes = spec.sizing.memory_bytes_max if spec.sizing is not None else 0
        memory_bytes = max(memory_bytes, min(scaled, node.memory_bytes, ceiling_bytes or scaled))
    if has_all_gpus(spec):
        gpus = {name: count for name, count in node.extra if name.partition("/")[0] == GPU}
    else:
        gpus = {}
    extra = dict(request.extra) | gpus
    return Resources(cpu_milli, memory_bytes, tuple(sorted(extra.items())))


def occupied(spec: JobSpec, amount: Resources, node: tuple[int, int] | None) -> tuple[int, int]:
    """Return the millicores and memory for which a task is charged. `node` is the size that its result reports.

    The tasks of an exclusive gang share what the job gets on their node.
    """
    if node is not None:
        amount = exclusive_amount(spec, amount if spec.has_layouts else spec.request, Resources(*node))
    gang = spec.gang
    members = gang.tasks_per_node if gang is not None and gang.per_task is None and spec.queueing.exclusive else 1
    return amount.cpu_milli // members, amount.memory_bytes // members


def component_requests(spec: JobSpec) -> list[tuple[int, Resources]]:
    """Return (node count, request per node) for each component of a heterogeneous gang, or [] for any other job."""
    components = spec.gang.components if spec.gang is not None else ()
    if spec.queueing.exclusive:
        return [(component.nodes, component.request + WHOLE) for component in components]
    return [(component.nodes, component.request) for component in components]


def task_request(spec: JobSpec, index: int, layout: Layout = ()) -> Resources:
    """Return the request of the task with this index. `layout` is from the task's record."""
    if layout:
        return layout[0].request
    if spec.gang is not None:
        end_index = 0
        for node_count, request in component_requests(spec):
            end_index += node_count
            if index < end_index:
                return request
    return spec.request


def task_spec(spec: JobSpec, index: int) -> JobSpec:
    """Return the spec with the request of one task of a job without layouts."""
    return with_request(spec, task_request(spec, index))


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
