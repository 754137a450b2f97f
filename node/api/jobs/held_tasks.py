"""Report tasks from the view of their executing nodes, for use when a job's home node is unreachable.

Only the home node has a job's record. While it is unreachable, the containers keep running, and the executing nodes are
the only source of information.
"""

from collections.abc import Iterable
from typing import Any

import msgspec

from node.api.framework.forward import JOB_ID_MAX, at_node, get_from, job_id
from node.api.framework.parameters import Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import LocalHandler, route
from node.api.jobs.wholes import at_home_or_whole
from node.base.errors import HomeUnreachable, NotFound
from node.driver.task_history import TaskHistory
from node.peers.fan_out import fan_out
from scheduler.core.clock import format_time
from scheduler.model.events import StopOrphans
from scheduler.model.layout import task_label
from scheduler.model.task import AllocationId
from scheduler.queries.views import HeldTask

SHOWN_MAX = 3

_decode = msgspec.json.Decoder(list[HeldTask]).decode


@route("GET /v1/nodes/{name}/tasks", Parameter("job", "integer", "only tasks of this job", JOB_ID_MAX), at=at_node)
async def show(context: RequestContext, *, history: TaskHistory) -> list[HeldTask]:
    """List the tasks running on a node, and finished tasks not yet reported to their home node.

    Users see only their own.
    """
    return [_with_usage(history, task) for task in _visible_tasks(context, context.integer("job"))]


def _with_usage(history: TaskHistory, task: HeldTask) -> HeldTask:
    used = history.latest(str(AllocationId(task.job, task.index, task.attempt)))
    if used is None:
        return task
    return msgspec.structs.replace(task, used_cpu_milli=used.cpu_milli, used_memory_bytes=used.memory_bytes)


@route("DELETE /v1/nodes/{name}/tasks/{id}", at=at_node, status=202)
async def end(context: RequestContext) -> list[HeldTask]:
    """Stop and return a node's orphaned tasks of a job whose record was lost. To stop any other job, cancel it."""
    job = job_id(context.path("id"))
    tasks = [task for task in _visible_tasks(context, job) if not task.ended]
    if not tasks or not await context.services.jobs.request(StopOrphans(job)):
        raise NotFound(f"Node {context.services.node} has no orphaned tasks of job {job}.")
    return tasks


async def at_home_with_task_details(context: RequestContext, handle_locally: LocalHandler) -> Any:
    """Like `at_home_or_whole`, but if the home node is unreachable, add the executing nodes' view to the error.

    Long polls get the plain error, because their clients simply retry.
    """
    try:
        return await at_home_or_whole(context, handle_locally)
    except HomeUnreachable as error:
        if context.declares("wait_s") and context.seconds("wait_s") is not None:
            raise
        raise error.with_task_summary(await _describe_known_tasks(context, error)) from None


def _visible_tasks(context: RequestContext, job: int) -> list[HeldTask]:
    """Return this node's tasks that the caller may see. A `job` of 0 selects all jobs."""
    principal = context.principal
    return [
        task
        for task in context.services.jobs.machine.held_tasks()
        if (principal.operator or task.owner == principal.name) and job in (0, task.job)
    ]


async def _describe_known_tasks(context: RequestContext, error: HomeUnreachable) -> str:
    """Describe which nodes have tasks of the job, and which nodes did not respond."""
    local_node = context.services.node
    requested_id = job_id(context.path("id").partition(".")[0])
    by_node = {local_node: _visible_tasks(context, requested_id)}
    node_states = context.services.homes.states()
    peers = [name for name, state in node_states.items() if name not in (local_node, error.node) and state == "alive"]
    responses = await fan_out(peers, lambda node: get_from(context, node, f"/v1/nodes/{node}/tasks?job={requested_id}"))
    by_node |= {node: _decode(body) for node, body in responses.values.items()}
    descriptions = [_describe_task(node, task) for node, tasks in sorted(by_node.items()) for task in tasks]
    parts = list(_truncate(descriptions))
    if responses.silent:
        parts.append(f"no response from {', '.join(_truncate(responses.silent))}")
    return "; ".join(parts)


def _truncate(descriptions: Iterable[str]) -> list[str]:
    descriptions = list(descriptions)
    if len(descriptions) > SHOWN_MAX:
        return [*descriptions[:SHOWN_MAX], f"{len(descriptions) - SHOWN_MAX} more"]
    return descriptions


def _describe_task(node: str, task: HeldTask) -> str:
    if task.ended:
        return f"task {task_label(task.index)} finished on {node}: {task.ended}"
    since = f" since {format_time(task.started_unix_s)}" if task.started_unix_s else ""
    return f"task {task_label(task.index)} {'has been running' if task.running else 'is'} on {node}{since}"
