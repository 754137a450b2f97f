"""Recommend resource requests for running jobs from their measured usage.

Each node has data only for its own tasks, so the node that receives the request queries all others. A job's need is the
highest need of any of its tasks. The instances of a service share one request, so the busiest instance decides it.
"""

from collections.abc import Iterable

import msgspec

from node.api.framework.forward import collect_from_all
from node.api.framework.request import RequestContext
from node.api.framework.routes import MISSING, route
from scheduler.executor.learning import TaskNeed
from scheduler.model.gpu_usage import GpuUsage, combine_measured
from scheduler.model.gpus import GPU

OBSERVED_S_MIN = 3600.0
HEADROOM = 1.2
CPU_STEP_MILLI = 50
MEMORY_STEP_BYTES = 16 << 20


class AdviceDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The resource request, measured need and recommended request of one job.

    `needs_...` is the highest usage of any task over a window of a few minutes, during the last `known_s` seconds.
    `ask_...` is the recommended request, or null with less than an hour of data. `memory_limit_bytes` is the memory
    limit of each task. `service` is the service that the job is an instance of. `gpu` is the usage of all tasks' GPUs
    since their starts. Each task requests `gpus` whole GPUs, or `gpu_part_bytes` of one.
    """

    job: int
    name: str
    owner: str
    kind: str
    service: str = ""
    tasks: int = 1
    known_s: float = 0.0
    cpu_milli: int
    memory_bytes: int
    memory_limit_bytes: int
    needs_cpu_milli: int
    needs_memory_bytes: int
    ask_cpu_milli: int | None = None
    ask_memory_bytes: int | None = None
    gpu: GpuUsage | None = None
    gpus: int = 0
    gpu_part_bytes: int = 0


@route("GET /v1/advice", headers=MISSING)
async def show(context: RequestContext) -> list[AdviceDocument]:
    """Compare the resource requests of running jobs with their usage. Users see only their own jobs."""
    principal = context.principal
    local_rows = [
        _task_row(need)
        for need in context.services.jobs.machine.needs()
        if principal.operator or principal.name == need.allocation.owner
    ]
    if context.forwarded:
        return local_rows
    return merge_and_advise([*local_rows, *await collect_from_all(context, AdviceDocument)])


def merge_and_advise(rows: Iterable[AdviceDocument]) -> list[AdviceDocument]:
    """Merge the per-task rows of each job, and add the recommended request."""
    jobs: dict[int, AdviceDocument] = {}
    for row in rows:
        previous = jobs.get(row.job)
        if previous is not None:
            row = msgspec.structs.replace(
                row,
                tasks=previous.tasks + row.tasks,
                known_s=max(previous.known_s, row.known_s),
                needs_cpu_milli=max(previous.needs_cpu_milli, row.needs_cpu_milli),
                needs_memory_bytes=max(previous.needs_memory_bytes, row.needs_memory_bytes),
                gpu=combine_measured((previous.gpu, row.gpu)),
            )
        jobs[row.job] = row
    groups: dict[object, list[AdviceDocument]] = {}
    for row in jobs.values():
        group_key = (row.owner, row.service) if row.service else row.job
        groups.setdefault(group_key, []).append(row)
    advised_rows: list[AdviceDocument] = []
    for group in groups.values():
        advised_rows += _with_advice(group)
    return sorted(advised_rows, key=lambda row: row.job)


def _task_row(need: TaskNeed) -> AdviceDocument:
    allocation = need.allocation
    spec = need.allocation.spec
    return AdviceDocument(
        job=allocation.id.job,
        name=spec.name,
        owner=allocation.owner,
        kind=spec.kind.value,
        service=spec.service.name if spec.service is not None else "",
        known_s=need.known_s,
        cpu_milli=spec.request.cpu_milli,
        memory_bytes=spec.request.memory_bytes,
        memory_limit_bytes=spec.limit.memory_bytes or spec.request.memory_bytes,
        needs_cpu_milli=need.most.cpu_milli,
        needs_memory_bytes=need.most.memory_bytes,
        gpu=need.gpu,
        gpus=spec.request.get(GPU),
        gpu_part_bytes=allocation.gpu_part_bytes,
    )


def _with_advice(rows: list[AdviceDocument]) -> list[AdviceDocument]:
    """Add one recommendation that covers all of `rows`."""
    if max(row.known_s for row in rows) < OBSERVED_S_MIN:
        return rows
    cpu = _rounded_up(max(row.needs_cpu_milli for row in rows) * HEADROOM, CPU_STEP_MILLI)
    memory = _rounded_up(max(row.needs_memory_bytes for row in rows) * HEADROOM, MEMORY_STEP_BYTES)
    return [msgspec.structs.replace(row, ask_cpu_milli=cpu, ask_memory_bytes=memory) for row in rows]


def _rounded_up(amount: float, step: int) -> int:
    step_count = (int(amount) + step - 1) // step
    return max(1, step_count) * step
