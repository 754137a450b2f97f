"""Summarize the real usage of a job's tasks. A large job is sampled, so that a request has a bounded cost."""

from collections.abc import Sequence
from statistics import fmean

import msgspec

from node.api.framework.forward import get_from
from node.api.framework.request import RequestContext
from node.peers.fan_out import fan_out
from scheduler.home.jobs import Job
from scheduler.model.gpu_usage import GpuUsage, combine_measured
from scheduler.queries.views import HeldTask

NODES_MAX = 32
FINISHED_MAX = 1000

type _Use = tuple[int, int, GpuUsage | None]
"""A task's millicores, bytes of memory and GPU usage."""

_decode_tasks = msgspec.json.Decoder(list[HeldTask]).decode


class MeasuredTasksDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The mean and the highest usage per task, among `tasks` measured ones. Memory is 0 if it was not measured.

    `gpu` is the usage of their GPUs together since their starts, or null if none was measured.
    """

    tasks: int
    cpu_milli: int
    cpu_milli_max: int
    memory_bytes: int
    memory_bytes_max: int
    gpu: GpuUsage | None = None


class JobUsageSummaryDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The usage of a whole job. A group is null if none of its tasks has been measured.

    - `nodes`: the number of nodes on which tasks are running or starting.
    - `running`: the current usage of the running tasks, on up to 32 of those nodes.
    - `finished`: the mean CPU use and the peak memory of up to 1,000 finished tasks.
    """

    nodes: int
    running: MeasuredTasksDocument | None
    finished: MeasuredTasksDocument | None


async def summarize(context: RequestContext) -> JobUsageSummaryDocument:
    job = await context.services.jobs.find(context.job.id)
    nodes = sorted(
        {job.tasks[index].node for index in job.live} | {task_range.node for task_range in job.ranges.values()}
    )
    finished = _finished_usage(job)
    responses = await fan_out(
        _sample(nodes), lambda node: get_from(context, node, f"/v1/nodes/{node}/tasks?job={job.id}")
    )
    context.missing += responses.silent
    tasks = [task for body in responses.values.values() for task in _decode_tasks(body)]
    running = [
        (task.used_cpu_milli, task.used_memory_bytes or 0, task.gpu)
        for task in tasks
        if task.used_cpu_milli is not None and not task.ended
    ]
    return JobUsageSummaryDocument(nodes=len(nodes), running=_summarize(running), finished=_summarize(finished))


def _finished_usage(job: Job) -> list[_Use]:
    """Return the usage of the first finished tasks. Scattered ones would each need a decompression."""
    usage = []
    for index in job.tasks:
        result = None if index in job.live else job.tasks[index].result
        if result is not None and result.started_unix_s and result.run_s > 0:
            # The CPU time includes the container's set-up, which would dominate the rate of a very short task.
            run_s = max(result.run_s, 1.0)
            cpu_milli = round(result.cpu_ns / 1e6 / run_s)
            usage.append((cpu_milli, result.memory_peak_bytes, result.gpu))
        if len(usage) == FINISHED_MAX:
            break
    return usage


def _sample(nodes: Sequence[str]) -> list[str]:
    """Return up to `NODES_MAX` nodes, evenly spaced through the list."""
    count = min(NODES_MAX, len(nodes))
    return [nodes[number * len(nodes) // count] for number in range(count)]


def _summarize(usage: Sequence[_Use]) -> MeasuredTasksDocument | None:
    if not usage:
        return None
    cpu = [cpu_milli for cpu_milli, _, _ in usage]
    memory = [memory_bytes for _, memory_bytes, _ in usage if memory_bytes] or [0]
    return MeasuredTasksDocument(
        tasks=len(usage),
        cpu_milli=round(fmean(cpu)),
        cpu_milli_max=max(cpu),
        memory_bytes=round(fmean(memory)),
        memory_bytes_max=max(memory),
        gpu=combine_measured(gpu for _, _, gpu in usage),
    )
