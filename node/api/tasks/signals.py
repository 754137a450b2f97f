"""Send signals to a job's running tasks. The home node relays them to the executing nodes."""

from collections import defaultdict
from collections.abc import Iterator
from typing import Literal

import msgspec
import trio

from fofoca.job_syntax import normalize_signal
from node.api.framework.forward import at_home
from node.api.framework.parameters import TASKS
from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.api.framework.services import Services
from node.api.schema.documents import TasksChangedDocument
from node.api.tasks.exec_sessions import call_node, error_preserving_call
from node.base.errors import CallerError, InvalidValue, PeerError
from node.containers.allocations.sessions.exec_sessions import ExecSessions
from node.containers.runtime.protocol import SignalTarget
from node.peers.method import DECIMAL, Method, msgpack
from scheduler.model.errors import OperationNotAllowed
from scheduler.model.job import JobSpec, State
from scheduler.model.ranges import ranges_contain
from scheduler.model.spec import life
from scheduler.model.task import AllocationId
from scheduler.queries.job_list import JobFilter, ShownTasks
from scheduler.queries.views import TaskView

SIGNALS = (*life.SIGNALS, "KILL", "STOP", "TSTP")


class SignalBody(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A signal and its target: a script's steps, the shell that runs the script, or all processes."""

    signal: str
    whom: Literal["steps", "script", "all"] = "steps"


class _Signal(msgspec.Struct, frozen=True, array_like=True):
    """A request to signal containers on one node."""

    allocations: tuple[AllocationId, ...]
    name: str
    whom: SignalTarget


METHOD = Method("container.signal", msgpack(_Signal), DECIMAL, is_change=True)


@route("POST /v1/jobs/{id}/signal", TASKS, at=at_home, status=202)
async def signal(context: RequestContext, body: SignalBody) -> TasksChangedDocument:
    """Send a signal to the running tasks of a job, or to the selected tasks."""
    name = _name(body.signal)
    tasks = context.tasks
    job_id = context.job.id
    (job,) = context.services.jobs.machine.jobs(JobFilter(ids=frozenset({job_id}), tasks=ShownTasks.LIVE))
    running = [
        task for task in job.tasks if task.state is State.RUNNING and (not tasks or ranges_contain(tasks, task.index))
    ]
    if not running:
        raise OperationNotAllowed(
            f"Cannot signal job {job_id}: none of {'the selected' if tasks else 'its'} tasks is running."
        )
    by_node: dict[tuple[str, SignalTarget], list[AllocationId]] = defaultdict(list)
    for task, whom in _receivers(context.job.spec, running, body.whom):
        by_node[task.node, whom].append(AllocationId(job_id, task.index, task.attempt))
    count = 0
    last_error = ""

    async def send(node: str, request: _Signal) -> None:
        nonlocal count, last_error
        try:
            signalled = await call_node(context.services, node, METHOD, request)
            count += signalled
        except (PeerError, CallerError) as error:
            last_error = str(error)

    async with trio.open_nursery() as nursery:
        for (node, whom), ids in by_node.items():
            nursery.start_soon(send, node, _Signal(tuple(ids), name, whom))
    if last_error and not count:
        raise OperationNotAllowed(last_error)
    return TasksChangedDocument(job_id, count)


def _receivers(spec: JobSpec, tasks: list[TaskView], whom: str) -> Iterator[tuple[TaskView, SignalTarget]]:
    """Yield each task with the processes to signal.

    In a gang that reserves capacity for its script, only the first task runs the script and the others have only steps.
    A plain command counts as its own step.
    """
    for task in _with_members(spec, tasks):
        if not spec.is_batch_script:
            yield task, "command" if whom == "script" else "all"
        elif spec.has_leader and spec.rank_of(task.index):
            if whom != "script":
                yield task, "steps"
        elif whom == "script":
            yield task, "command"
        elif whom == "steps":
            yield task, "steps"
        else:
            yield task, "all"


def _with_members(spec: JobSpec, tasks: list[TaskView]) -> Iterator[TaskView]:
    """Yield the tasks. In an array of gangs, only rank 0 is listed, so the other members are added."""
    for task in tasks:
        yield task
        if spec.array is not None:
            nodes = [share.node for share in task.layout for _ in range(share.containers)]
            for index, node in zip(spec.member_indices(task.index, len(nodes))[1:], nodes[1:], strict=True):
                yield msgspec.structs.replace(task, index=index, node=node)


def _name(text: str) -> str:
    """Parse a signal name or number, and return the name without the SIG prefix. Raises InvalidValue."""
    word = normalize_signal(text)
    if word not in SIGNALS:
        raise InvalidValue("signal", text, f"Use one of {', '.join(SIGNALS)}.")
    return word


@error_preserving_call(METHOD)
async def _signal_here(services: Services, request: _Signal, *, sessions: ExecSessions) -> int:
    containers = [str(allocation) for allocation in request.allocations]
    return await sessions.signal(containers, request.name, request.whom)
