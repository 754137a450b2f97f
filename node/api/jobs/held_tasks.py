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
from node.api.framework.routes import Answering, route
from node.base.errors import HomeAway, NotFound
from node.peers.rpc import of_all
from scheduler.core.clock import format_time
from scheduler.model.events import EndOrphans
from scheduler.views import HeldTask

TOLD_MAX = 3

_decode = msgspec.json.Decoder(list[HeldTask]).decode


@route("GET /v1/nodes/{name}/tasks", Parameter("job", "integer", "only tasks of this job", JOB_ID_MAX), at=at_node)
async def show(context: RequestContext) -> list[HeldTask]:
    """List what runs on a node, and what has ended there without its home's knowing. Users get their own."""
    return _own(context, context.integer("job"))


@route("DELETE /v1/nodes/{name}/tasks/{id}", at=at_node, status=202)
async def end(context: RequestContext) -> list[HeldTask]:
    """End what runs on a node of a job whose home lost its record, and return it. Other jobs are cancelled."""
    job = job_id(context.path("id"))
    tasks = [task for task in _own(context, job) if not task.ended]
    if not tasks or not await context.services.jobs.ask(EndOrphans(job)):
        raise NotFound(f"Node {context.services.node} has no orphaned tasks of job {job}.")
    return tasks


async def at_home_or_seen(context: RequestContext, answer: Answering) -> Any:
    """Answer as a job's home does. While that is away, its error says what other nodes have of the job.

    Who waits for the job's end asks again, and is told nothing more.
    """
    try:
        return await at_home(context, answer)
    except HomeAway as error:
        if context.declares("wait_s") and context.seconds("wait_s") is not None:
            raise
        raise error.with_more(await _seen(context, error)) from None


def _own(context: RequestContext, job: int) -> list[HeldTask]:
    principal = context.principal
    return [
        task
        for task in context.services.jobs.machine.held_tasks()
        if (principal.operator or task.owner == principal.name) and job in (0, task.job)
    ]


async def _seen(context: RequestContext, away: HomeAway) -> str:
    """Say which nodes have tasks of a job, and which did not say."""
    me, wanted = context.services.node, job_id(context.path("id").partition(".")[0])
    by_node = {me: _own(context, wanted)}
    known = states(context.services)
    others = [name for name, state in known.items() if name not in (me, away.node) and state == "alive"]
    answers = await of_all(others, lambda node: get_from(context, node, f"/v1/nodes/{node}/tasks?job={wanted}"))
    by_node |= {node: _decode(answer) for node, answer in answers.items() if answer is not None}
    silent = sorted(set(others) - set(by_node))
    told = [_said(node, task) for node, tasks in sorted(by_node.items()) for task in tasks]
    return "; ".join([*_first(told), *([f"no response from {', '.join(_first(silent))}"] if silent else [])])


def _first(told: Iterable[str]) -> list[str]:
    told = list(told)
    return [*told[:TOLD_MAX], f"{len(told) - TOLD_MAX} more"] if len(told) > TOLD_MAX else told


def _said(node: str, task: HeldTask) -> str:
    if task.ended:
        return f"task {task.index} finished on {node}: {task.ended}"
    since = f" since {format_time(task.started_unix_s)}" if task.started_unix_s else ""
    return f"task {task.index} {'has been running' if task.running else 'is'} on {node}{since}"
