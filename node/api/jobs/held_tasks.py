"""Tasks as the nodes that run them know them, for when their jobs' home is away.

Only its home has a job's record. While the home is away the containers run on, and this is all that can be told.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec

from node.api.framework.forward import JOB_ID_MAX, at_home, at_node, get_from, job_id
from node.api.framework.node_documents import states
from node.api.framework.parameters import Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import LocalHandler, route
from node.base.errors import HomeUnreachable, NotFound
from node.peers.rpc import call_all
from scheduler.core.clock import format_time
from scheduler.model.events import StopOrphans
from scheduler.views import HeldTask

SHOWN_MAX = 3

_decode = msgspec.json.Decoder(list[HeldTask]).decode


@route("GET /v1/nodes/{name}/tasks", Parameter("job", "integer", "only tasks of this job", JOB_ID_MAX), at=at_node)
async def show(context: RequestContext) -> list[HeldTask]:
    """List what runs on a node, and what has ended there without its home's knowing. Users get their own."""
    return _visible_tasks(context, context.integer("job"))


@route("DELETE /v1/nodes/{name}/tasks/{id}", at=at_node, status=202)
async def end(context: RequestContext) -> list[HeldTask]:
    """End what runs on a node of a job whose home lost its record, and return it. Other jobs are cancelled."""
    job = job_id(context.path("id"))
    tasks = [task for task in _visible_tasks(context, job) if not task.ended]
    if not tasks or not await context.services.jobs.request(StopOrphans(job)):
        raise NotFound(f"Node {context.services.node} has no orphaned tasks of job {job}.")
    return tasks


async def at_home_with_task_details(context: RequestContext, handle_locally: LocalHandler) -> Any:
    """Answer as a job's home does. While that is away, its error says what other nodes have of the job.

    Who waits for the job's end asks again, and is told nothing more.
    """
    try:
        return await at_home(context, handle_locally)
    except HomeUnreachable as error:
        if context.declares("wait_s") and context.seconds("wait_s") is not None:
            raise
        raise error.with_task_summary(await _describe_known_tasks(context, error)) from None


def _visible_tasks(context: RequestContext, job: int) -> list[HeldTask]:
    principal = context.principal
    return [
        task
        for task in context.services.jobs.machine.held_tasks()
        if (principal.operator or task.owner == principal.name) and job in (0, task.job)
    ]


async def _describe_known_tasks(context: RequestContext, error: HomeUnreachable) -> str:
    """Say which nodes have tasks of a job, and which did not say."""
    local_node, requested_id = context.services.node, job_id(context.path("id").partition(".")[0])
    by_node = {local_node: _visible_tasks(context, requested_id)}
    known = states(context.services)
    others = [name for name, state in known.items() if name not in (local_node, error.node) and state == "alive"]
    responses = await call_all(
        others, lambda node: get_from(context, node, f"/v1/nodes/{node}/tasks?job={requested_id}")
    )
    by_node |= {node: _decode(body) for node, body in responses.items() if body is not None}
    unresponsive = sorted(set(others) - set(by_node))
    descriptions = [_describe_task(node, task) for node, tasks in sorted(by_node.items()) for task in tasks]
    return "; ".join(
        [
            *_truncate(descriptions),
            *([f"no response from {', '.join(_truncate(unresponsive))}"] if unresponsive else []),
        ]
    )


def _truncate(descriptions: Iterable[str]) -> list[str]:
    descriptions = list(descriptions)
    return (
        [*descriptions[:SHOWN_MAX], f"{len(descriptions) - SHOWN_MAX} more"]
        if len(descriptions) > SHOWN_MAX
        else descriptions
    )


def _describe_task(node: str, task: HeldTask) -> str:
    if task.ended:
        return f"task {task.index} finished on {node}: {task.ended}"
    since = f" since {format_time(task.started_unix_s)}" if task.started_unix_s else ""
    return f"task {task.index} {'has been running' if task.running else 'is'} on {node}{since}"
