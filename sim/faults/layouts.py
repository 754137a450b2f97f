"""Generate flexible gangs for the fault simulation, and judge their layouts without the scheduler's own functions."""

import random
from collections.abc import Iterator, Mapping, Sequence

import msgspec

from scheduler.model.job import JobKind, JobSpec, OnLost
from scheduler.model.resources import Resources
from scheduler.model.spec.gang import Gang, GangAmount
from scheduler.model.task import Allocation, TaskRecord
from scheduler.placement.fit import fits

_decode_task = msgspec.msgpack.Decoder(TaskRecord).decode


def with_layouts(rng: random.Random, spec: JobSpec) -> JobSpec:
    """Turn half of the suitable jobs into flexible gangs, or into arrays of gangs. Each has at most eight tasks."""
    is_suitable = spec.kind is JobKind.BATCH and spec.on_lost is not OnLost.SINGLE and not spec.files.volumes
    if not is_suitable or len(spec.indices()) > 12 or rng.random() < 0.5:
        return spec
    request = spec.request
    amount = GangAmount(cpu_milli=request.cpu_milli, memory_bytes=request.memory_bytes, extra=dict(request.extra))
    per_task = rng.choice((amount, None))
    gangs = (
        Gang(nodes=2),
        Gang(nodes=2, tasks=3, per_task=per_task),
        Gang(nodes_max=8, tasks=rng.choice((2, 3, 5, 8)), per_task=per_task),
        Gang(nodes_max=4, tasks_per_node=rng.choice((1, 2)), prefer_most_nodes=True, per_task=per_task),
    )
    return msgspec.structs.replace(spec, gang=rng.choice(gangs))


def fewest_containers(spec: JobSpec, capacities: Sequence[Resources]) -> int:
    """Return how many containers one task or gang needs on idle nodes with these capacities, or 0 if none fit."""
    gang = spec.gang or Gang()
    counts = range(gang.tasks_per_node, (gang.tasks or gang.tasks_per_node) + 1)
    slots = [max((count for count in counts if fits(spec.request * count, size)), default=0) for size in capacities]
    slots = sorted(filter(None, slots), reverse=True)[: gang.nodes_max or gang.nodes]
    for nodes in range(gang.nodes, len(slots) + 1):
        if sum(slots[:nodes]) >= gang.tasks:
            return gang.size if gang.per_task is None else nodes
    return 0


def stored_members(rows: Mapping[str, bytes], job: int, spec: JobSpec, index: int) -> Sequence[int]:
    """Return the indices that the latest attempt of one of a job's `indices` has, according to the ledger."""
    row = rows.get(f"{job}.{index}")
    first = _decode_task(row) if row is not None and spec.has_layouts else TaskRecord()
    if not first.node:
        return (index,)
    return spec.member_indices(index, sum(share.containers for share in first.layout))


def layout_errors(spec: JobSpec, node: str, allocation: Allocation) -> Iterator[str]:
    """Judge a starting container by the request in its job's `spec`."""
    gang = spec.gang
    if gang is None or not gang.is_flexible:
        return
    tasks = dict(zip(allocation.gang_nodes, allocation.gang_tasks, strict=True))
    if not gang.nodes <= len(tasks) <= (gang.nodes_max or gang.nodes):
        yield f"{allocation.id} has {len(tasks)} nodes"
    if sum(tasks.values()) != (gang.tasks or gang.tasks_per_node * len(tasks)):
        yield f"{allocation.id} has the task counts {tasks}"
    tasks_here = tasks.get(node, 0)
    if allocation.spec.request != spec.request * (tasks_here if gang.per_task else min(1, tasks_here)):
        yield f"{allocation.id} has {allocation.spec.request} on {node} with the task counts {tasks}"
