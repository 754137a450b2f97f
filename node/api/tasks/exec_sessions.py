"""Sessions inside running tasks: commands, terminals and file copies. Also freezes and thaws tasks.

The node that receives a request asks the task's home, because only the home knows the task's owner and node. The home
asks the task's node. From then on the session's data goes directly between the receiving node and the task's node, in
sealed calls. A session's id names its node, and only the user who opened it can use it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeVar

import msgspec
from starlette.responses import Response

from node.api.framework.forward import (
    FAN_OUT_TIMEOUT_S,
    FORWARD_TIMEOUT_S,
    GONE,
    at_home,
    chosen_task,
    get_visible_job,
    job_id,
    known_home,
)
from node.api.framework.parameters import TASK, WAIT, YES, Parameter
from node.api.framework.request import RequestContext, read_body
from node.api.framework.routes import BYTES, Receiver, ResponseType, call, route
from node.api.framework.services import Services
from node.api.schema.documents import DoneDocument, FrozenDocument, InputTakenDocument, SessionDocument
from node.api.tasks.task_logs import ordinal_of
from node.base.errors import (
    Busy,
    CallerError,
    HomeUnreachable,
    InvalidValue,
    NotFound,
    NotPermitted,
    PeerRefused,
    PeerUnreachable,
)
from node.base.security.tokens import Principal, Role
from node.containers.allocations.sessions.exec_process import IDLE_S, ExecRequest
from node.containers.allocations.sessions.exec_sessions import INPUT_BYTES_MAX, ExecControl, ExecOutput, check
from scheduler.model.errors import UnknownJob
from scheduler.model.job import State
from scheduler.model.task import AllocationId
from scheduler.views import JobView

OPEN, START, USE, LIVE = "inside.open", "inside.start", "inside.use", "container.live"
OFFSET_MAX = 1 << 62
HOME_EXTRA_TIMEOUT_S = 2.0
"""How much longer a home has than the task's node that it asks, so that it can tell which one is away."""


class ExecBody(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A command to run inside a task, or a copy of files."""

    argv: tuple[str, ...] = ()
    copy: str = ""
    path: str = ""
    tty: bool = False
    rows: int = 24
    columns: int = 80
    task: int = 0
    idle_s: int = IDLE_S


class ControlBody(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Another size of a session's terminal, or a signal to its command."""

    rows: int = 0
    columns: int = 0
    signal: str = ""


class _Open(msgspec.Struct, frozen=True, array_like=True):
    job: int
    index: int
    user: str
    role: Role
    exec_request: ExecRequest
    access: str = ""


class _Start(msgspec.Struct, frozen=True, array_like=True):
    """`access`: the id of the token that was shown."""

    allocation: AllocationId
    user: str
    exec_request: ExecRequest
    access: str = ""


class _Use(msgspec.Struct, frozen=True, array_like=True):
    """`step`: write, read, control or close."""

    token: str
    user: str
    step: str
    data: bytes = b""
    offset: int = 0
    ended: bool = False
    stderr: int = 0
    wait_s: float = 0.0
    control: ExecControl = ExecControl()


class _Live(msgspec.Struct, frozen=True, array_like=True):
    allocation: AllocationId
    frozen: bool


class _Reply(msgspec.Struct, frozen=True, array_like=True):
    """An answer from another node; `kind`: the error in KINDS, if it is one; `away`: a node that it could not reach,
    and why."""

    kind: str = ""
    text: str = ""
    payload: bytes = b""
    unreachable: tuple[str, str] | None = None


ERROR_KINDS: dict[str, type[Exception]] = {
    "not-found": NotFound,
    "unknown-job": UnknownJob,
    "busy": Busy,
    "not-permitted": NotPermitted,
}

RequestT = TypeVar("RequestT", bound=msgspec.Struct)
_encode = msgspec.msgpack.Encoder().encode


@route("POST /v1/jobs/{id}/exec", status=201)
async def execute(context: RequestContext, body: ExecBody) -> SessionDocument:
    """Run something inside a running task. The answer is the session's id."""
    exec_request = ExecRequest(body.argv, body.copy, body.path, body.tty, body.rows, body.columns, body.idle_s)
    check(exec_request)
    requested_id, services, caller = job_id(context.path("id")), context.services, context.principal
    home = known_home(services, requested_id)
    request = _Open(requested_id, body.task, caller.name, caller.role, exec_request, caller.token)
    try:
        response = await call_node(services, home, OPEN, request, HOME_EXTRA_TIMEOUT_S)
    except PeerUnreachable as error:
        raise (HomeUnreachable(home, requested_id, error.why) if error.node == home else error) from None
    return SessionDocument(response.decode())


@route(
    "POST /v1/sessions/{session}/input",
    Parameter("offset", "integer", "offset of this chunk in the command's input", OFFSET_MAX),
    Parameter("ended", YES, "this is the last chunk"),
    body_type=BYTES,
)
async def write(context: RequestContext) -> InputTakenDocument:
    """Take the next piece of the command's input. The answer says how much has been taken in all."""
    data = await read_body(context.request, INPUT_BYTES_MAX, context.services.bounds.stall_timeout_s)
    offset, ended = context.integer("offset"), context.flag("ended")
    return InputTakenDocument(int(await _call_session(context, "write", data=data, offset=offset, ended=ended)))


@route(
    "GET /v1/sessions/{session}/output",
    Parameter("stdout", "integer", "number of stdout bytes already received", OFFSET_MAX),
    Parameter("stderr", "integer", "number of stderr bytes already received", OFFSET_MAX),
    WAIT,
    responses=(ResponseType(BYTES),),
    headers=("X-Stdout-Bytes", "X-Exit-Code"),
)
async def read(context: RequestContext) -> Response:
    """Return what came after the offsets, output first, and how the command ended."""
    stdout, stderr = context.integer("stdout"), context.integer("stderr")
    wait_s = context.wait_s()
    with context.services.long_polls.by(context.principal.name):
        response = await _call_session(context, "read", offset=stdout, stderr=stderr, wait_s=wait_s)
    output = msgspec.msgpack.decode(response, type=ExecOutput)
    context.headers["x-stdout-bytes"] = str(len(output.stdout))
    if output.exit_code is not None:
        context.headers["x-exit-code"] = str(output.exit_code)
    return Response(output.stdout + output.stderr, media_type=BYTES)


@route("POST /v1/sessions/{session}")
async def control(context: RequestContext, body: ControlBody) -> DoneDocument:
    """Resize the session's terminal, or send a signal to its command."""
    await _call_session(context, "control", control=ExecControl(body.rows, body.columns, body.signal))
    return DoneDocument()


@route("DELETE /v1/sessions/{session}")
async def close(context: RequestContext) -> DoneDocument:
    """End the session and its command."""
    await _call_session(context, "close")
    return DoneDocument()


@route("POST /v1/jobs/{id}/freeze", TASK, at=at_home)
async def freeze(context: RequestContext) -> FrozenDocument:
    """Stop a task's processes where they are."""
    return await _set_frozen(context, True)


@route("POST /v1/jobs/{id}/thaw", TASK, at=at_home)
async def thaw(context: RequestContext) -> FrozenDocument:
    """Let a frozen task's processes go on."""
    return await _set_frozen(context, False)


async def _set_frozen(context: RequestContext, frozen: bool) -> FrozenDocument:
    job, index = context.job.id, chosen_task(context)
    node, id = find_running(context.services, context.principal, job, index)
    await call_node(context.services, node, LIVE, _Live(id, frozen))
    return FrozenDocument(id=job, task=index, node=node, frozen=frozen)


async def _call_session(context: RequestContext, step: str, **fields: Any) -> bytes:
    token, _, node = context.path("session").partition("~")
    if len(token) != 32 or not node:
        raise NotFound("Session not found.")
    request = _Use(token, context.principal.name, step, **fields)
    return await call_node(context.services, node, USE, request, request.wait_s)


async def call_node(services: Services, node: str, method: str, request: msgspec.Struct, wait_s: float = 0.0) -> bytes:
    """Call a node, and raise the error that it raised."""
    timeout_s = FAN_OUT_TIMEOUT_S if services.member_state(node) in GONE else FORWARD_TIMEOUT_S
    response = await services.peers.call(node, method, _encode(request), timeout_s + wait_s)
    try:
        reply = msgspec.msgpack.decode(response, type=_Reply)
    except msgspec.DecodeError:
        raise PeerRefused(node, "its response cannot be decoded") from None
    if reply.unreachable is not None:
        raise PeerUnreachable(*reply.unreachable)
    if reply.kind:
        raise ERROR_KINDS.get(reply.kind, CallerError)(reply.text)
    return reply.payload


def error_preserving_call(
    method: str, kind: type[RequestT]
) -> Callable[[Callable[[Services, RequestT], Awaitable[bytes]]], Receiver]:
    """Declare what answers `ask`: the caller's errors keep their kind on the way back, over any number of nodes."""

    async def receive(
        handler: Callable[[Services, RequestT], Awaitable[bytes]], services: Services, payload: bytes
    ) -> bytes:
        try:
            return _encode(_Reply(payload=await handler(services, msgspec.msgpack.decode(payload, type=kind))))
        except (NotFound, Busy, CallerError, UnknownJob) as error:
            name = next((name for name, known in ERROR_KINDS.items() if isinstance(error, known)), "refused")
            return _encode(_Reply(name, str(error)))
        except PeerUnreachable as error:
            return _encode(
                _Reply("busy", str(error), unreachable=(error.node, error.why))
            )  # as earlier releases read it

    return lambda handler: call(method)(partial(receive, handler))


def find_running(services: Services, caller: Principal, job: int, index: int) -> tuple[str, AllocationId]:
    """Return where a task of this home runs; UnknownJob unless the caller may see it, NotFound unless it runs."""
    job, index = services.jobs.machine.element(job) or (job, index)
    view = get_visible_job(services, caller, job)
    task = services.jobs.machine.job(job, ordinal_of(view, index), 1).tasks[0]
    if task.state is not State.RUNNING:
        raise NotFound(f"Task {job}.{index} is not running (state: {task.state}).")
    return task.node, AllocationId(job, index, task.attempt)


def _check_account(job: JobView, caller: Principal) -> None:
    """Raise NotPermitted for a job that runs as an account of the hosts, except for its owner and administrators.

    A command inside would run as that account, too.
    """
    if job.spec.user is not None and job.owner != caller.name and not caller.admin:
        raise NotPermitted(
            f"Job {job.id} runs as a host account, so only {job.owner} and administrators can run commands in it."
        )


@error_preserving_call(OPEN, _Open)
async def _open_at_home(services: Services, request: _Open) -> bytes:
    caller = Principal(request.user, request.role)
    node, id = find_running(services, caller, request.job, request.index)
    _check_account(services.jobs.machine.job(id.job, 0, 0), caller)
    token = await call_node(services, node, START, _Start(id, request.user, request.exec_request, request.access))
    return f"{token.decode()}~{node}".encode()


@error_preserving_call(START, _Start)
async def _start_here(services: Services, request: _Start) -> bytes:
    container, access = str(request.allocation), request.access
    return (await services.exec_sessions.open(request.user, container, request.exec_request, access)).encode()


@error_preserving_call(LIVE, _Live)
async def _freeze_here(services: Services, request: _Live) -> bytes:
    await services.exec_sessions.set_frozen(str(request.allocation), request.frozen)
    return b""


@error_preserving_call(USE, _Use)
async def _use_here(services: Services, request: _Use) -> bytes:
    sessions = services.exec_sessions
    match request.step:
        case "write":
            taken = await sessions.write(request.user, request.token, request.offset, request.data, request.ended)
            return b"%d" % taken
        case "read":
            wait_s = request.wait_s
            return _encode(
                await sessions.from_metadata(request.user, request.token, request.offset, request.stderr, wait_s)
            )
        case "control":
            await sessions.control(request.user, request.token, request.control)
        case "close":
            await sessions.close(request.user, request.token)
        case _:
            raise InvalidValue("step", request.step, "This version of Fofoca does not support the operation.")
    return b""
