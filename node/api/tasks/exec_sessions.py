"""Endpoints for exec sessions in running tasks (commands, terminals and file copies), and for freezing and thawing
tasks.

To open a session, the receiving node calls the task's home node, which alone records the task's owner and node. The
home node then calls the executing node. After that, session data flows directly between the receiving node and the
executing node in encrypted calls. A session ID contains the name of its node, and only the user who opened a session
can use it.
"""

from collections.abc import AsyncIterator, Callable
from functools import partial, update_wrapper
from typing import Any

import msgspec
import trio
from starlette.responses import Response

from fofoca.ranks import task_label
from node.api.framework.forward import (
    FAN_OUT_TIMEOUT_S,
    FORWARD_TIMEOUT_S,
    at_home,
    chosen_task,
    get_visible_job,
    job_id,
    known_home,
)
from node.api.framework.host_accounts import require_account
from node.api.framework.parameters import TASK, WAIT, YES, Parameter
from node.api.framework.request import RequestContext, read_body
from node.api.framework.routes import BYTES, Receiver, ResponseType, call, route
from node.api.framework.services import Services
from node.api.schema.documents import DoneDocument, FrozenDocument, InputTakenDocument, SessionDocument
from node.api.schema.render import to_document
from node.api.tasks.task_logs import find_task
from node.base.errors import (
    Busy,
    CallerError,
    HomeUnreachable,
    InvalidValue,
    NotFound,
    NotPermitted,
    PeerOutcomeUnknown,
    PeerUnreachable,
)
from node.containers.allocations.sessions.exec_process import IDLE_S, ExecRequest
from node.containers.allocations.sessions.exec_sessions import (
    INPUT_BYTES_MAX,
    ExecControl,
    ExecOutput,
    ExecSessions,
    check,
)
from node.peers.method import BYTES as OPAQUE
from node.peers.method import DECIMAL, NOTHING, TEXT, Method, msgpack
from node.security.tokens import Principal, Role
from scheduler.model.condition import SUSPENDED
from scheduler.model.errors import OperationNotAllowed, UnknownJob
from scheduler.model.events import SuspendTask
from scheduler.model.job import State
from scheduler.model.spec.gang import GANG_NODES_MAX
from scheduler.model.task import AllocationId
from scheduler.settings.user_bounds import check_freeze

SUSPENSION_TIMEOUT_S = 4.0
OFFSET_MAX = 1 << 62
SOURCE_STALL_S = 30.0
"""The time without output after which a transfer from a session fails."""
HOME_EXTRA_TIMEOUT_S = 2.0
"""Extra time for the call to the home node, so that its own call to the executing node times out first and the error
names the right node.
"""


class ExecBody(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A request to run a command in a task, to copy files, or to connect to the task's TCP `port`.

    `user` is a USER[:GROUP] of the task's image. With `input_of`, the session's input becomes the standard input of
    that attempt of a task with `life.stdin_open`. Each byte of its output then acknowledges 256 KiB.
    """

    argv: tuple[str, ...] = ()
    copy: str = ""
    path: str = ""
    tty: bool = False
    rows: int = 24
    columns: int = 80
    task: int = 0
    idle_s: int = IDLE_S
    user: str = ""
    port: int = 0
    input_of: int = 0


class ControlBody(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A request to resize a session's terminal or to signal its command."""

    rows: int = 0
    columns: int = 0
    signal: str = ""


class SourceBody(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The source of a session's input, which is either the output of another `session` or the archive `digest`."""

    session: str = ""
    digest: str = ""


class StoredOutputDocument(msgspec.Struct, frozen=True):
    """The archive that a session's command has written."""

    digest: str


class _Open(msgspec.Struct, frozen=True, array_like=True):
    job: int
    index: int
    user: str
    role: Role
    exec_request: ExecRequest
    access: str = ""
    is_task: bool = False


class _Start(msgspec.Struct, frozen=True, array_like=True):
    """A home node's request to start a session. `access` is the ID of the caller's token."""

    allocation: AllocationId
    user: str
    exec_request: ExecRequest
    access: str = ""


class _Use(msgspec.Struct, frozen=True, array_like=True):
    """An operation on an open session. `step` is write, read, control or close."""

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
    by_operator: bool = False
    """An operator's thaw also ends a suspension."""
    suspends: bool = False


class _Reply(msgspec.Struct, frozen=True, array_like=True):
    """The reply to a call, which carries either a payload or an error."""

    kind: str = ""
    """The error's key in `ERROR_KINDS`, or "" on success."""
    text: str = ""
    payload: bytes = b""
    unreachable: tuple[str, str] | None = None
    """The name of a node that the callee could not reach, and the reason."""


ERROR_KINDS: dict[str, type[Exception]] = {
    "not-found": NotFound,
    "unknown-job": UnknownJob,
    "busy": Busy,
    "not-permitted": NotPermitted,
}

_REPLY = msgpack(_Reply)

OPEN = Method("inside.open", msgpack(_Open), TEXT, is_change=True)
START = Method("inside.start", msgpack(_Start), TEXT, is_change=True)
# These two are for a session with another user.
OPEN_AS = Method("inside.open-as", OPEN.request, TEXT, is_change=True)
START_AS = Method("inside.start-as", START.request, TEXT, is_change=True)
LIVE = Method("container.live", msgpack(_Live), NOTHING, is_change=True)
USE = Method("inside.use", msgpack(_Use), OPAQUE, is_change=True)
# The step decides the type of the response. Offsets make these two safe to repeat and to execute late.
_WRITE = Method(USE.name, USE.request, DECIMAL)
_READ = Method(USE.name, USE.request, msgpack(ExecOutput))


@route("POST /v1/jobs/{id}/exec", status=201)
async def execute(context: RequestContext, body: ExecBody) -> SessionDocument:
    """Start a command in a running task and return the session ID."""
    exec_request = to_document(ExecRequest, body)
    check(exec_request)
    requested_id = job_id(context.path("id"))
    services = context.services
    caller = context.principal
    home = known_home(services, requested_id)
    request = _Open(
        job=requested_id,
        index=body.task,
        user=caller.name,
        role=caller.role,
        exec_request=exec_request,
        access=caller.token,
        is_task=caller.is_task,
    )
    try:
        open_call = OPEN_AS if body.user else OPEN
        response = await call_node(services, home, open_call, request, HOME_EXTRA_TIMEOUT_S)
    except PeerUnreachable as error:
        if error.node == home:
            raise HomeUnreachable(home, requested_id, error.why) from None
        raise error from None
    return SessionDocument(response)


@route(
    "POST /v1/sessions/{session}/input",
    Parameter("offset", "integer", "offset of this chunk in the command's input", OFFSET_MAX),
    Parameter("ended", YES, "this is the last chunk"),
    body_type=BYTES,
)
async def write(context: RequestContext) -> InputTakenDocument:
    """Send the next chunk of the command's input. The response has the total number of bytes accepted."""
    data = await read_body(context.request, INPUT_BYTES_MAX, context.services.bounds.stall_timeout_s)
    offset = context.integer("offset")
    ended = context.flag("ended")
    return InputTakenDocument(await _call_session(context, _WRITE, "write", data=data, offset=offset, ended=ended))


@route(
    "GET /v1/sessions/{session}/output",
    Parameter("stdout", "integer", "number of stdout bytes already received", OFFSET_MAX),
    Parameter("stderr", "integer", "number of stderr bytes already received", OFFSET_MAX),
    WAIT,
    responses=(ResponseType(BYTES),),
    headers=("X-Stdout-Bytes", "X-Exit-Code"),
)
async def read(context: RequestContext) -> Response:
    """Return the output after the given offsets, stdout before stderr, and the exit code if the command has exited."""
    stdout = context.integer("stdout")
    stderr = context.integer("stderr")
    wait_s = context.wait_s()
    # srun reads one session for each node of its job, through the local socket.
    extra_polls = GANG_NODES_MAX if context.principal.account is not None else 0
    with context.services.long_polls.by(context.principal.name, extra_polls):
        output = await _call_session(context, _READ, "read", offset=stdout, stderr=stderr, wait_s=wait_s)
    context.headers["x-stdout-bytes"] = str(len(output.stdout))
    if output.exit_code is not None:
        context.headers["x-exit-code"] = str(output.exit_code)
    return Response(output.stdout + output.stderr, media_type=BYTES)


@route("POST /v1/sessions/{session}/feed")
async def feed(context: RequestContext, body: SourceBody) -> InputTakenDocument:
    """Send another session's output or one of your archives as the command's whole input, within the cluster."""
    await _call_session(context, _WRITE, "write")  # Checks the target before the source is consumed.
    if bool(body.session) == bool(body.digest):
        raise InvalidValue("session", body.session, "Give either a session or a digest.")
    if body.session:
        chunks = _output(context, body.session)
    else:
        _, chunks = await context.services.files.open(context.principal.name, body.digest)
    offset = 0
    async for chunk in chunks:
        offset = await _call_session(context, _WRITE, "write", data=chunk, offset=offset)
    return InputTakenDocument(await _call_session(context, _WRITE, "write", offset=offset, ended=True))


@route("POST /v1/sessions/{session}/store", status=201)
async def store(context: RequestContext) -> StoredOutputDocument:
    """Store the command's whole output, which must be a tar archive, like an upload."""
    chunks = _output(context, context.path("session"))
    await _call_session(context, _WRITE, "write", ended=True)
    digest, _ = await context.services.files.add(context.principal.name, chunks)
    return StoredOutputDocument(digest)


async def _output(context: RequestContext, session: str) -> AsyncIterator[bytes]:
    """Yield the stdout of a session. Raises CallerError if its command fails or stalls."""
    offset = 0
    error_bytes = 0
    while True:
        output = await _call_session(
            context, _READ, "read", session, offset=offset, stderr=error_bytes, wait_s=SOURCE_STALL_S
        )
        offset += len(output.stdout)
        error_bytes += len(output.stderr)
        yield output.stdout
        if output.exit_code == 0:
            return
        if output.exit_code is not None:
            raise CallerError(f"The source's command failed with exit code {output.exit_code}.")
        if not (output.stdout or output.stderr):
            raise CallerError(f"The source's command wrote nothing for {SOURCE_STALL_S:g} s.")


@route("POST /v1/sessions/{session}")
async def control(context: RequestContext, body: ControlBody) -> DoneDocument:
    """Resize the session's terminal, or send a signal to its command."""
    await _call_session(context, USE, "control", control=ExecControl(body.rows, body.columns, body.signal))
    return DoneDocument()


@route("DELETE /v1/sessions/{session}")
async def close(context: RequestContext) -> DoneDocument:
    """Close the session and stop its command."""
    await _call_session(context, USE, "close")
    return DoneDocument()


@route("POST /v1/jobs/{id}/freeze", TASK, at=at_home)
async def freeze(context: RequestContext) -> FrozenDocument:
    """Freeze a task's processes. Its time limit keeps counting, and it is still charged."""
    if not context.principal.operator:
        check_freeze(context.services.policy)
    return await _set_frozen(context, frozen=True)


@route("POST /v1/jobs/{id}/suspend", TASK, at=at_home, operators="suspend a job")
async def suspend(context: RequestContext) -> FrozenDocument:
    """Freeze a task's processes, and stop its time limit and its charge. Only an operator can thaw it."""
    return await _set_frozen(context, frozen=True, suspends=True)


@route("POST /v1/jobs/{id}/thaw", TASK, at=at_home)
async def thaw(context: RequestContext) -> FrozenDocument:
    """Resume a frozen task's processes."""
    return await _set_frozen(context, frozen=False)


async def _set_frozen(context: RequestContext, frozen: bool, *, suspends: bool = False) -> FrozenDocument:
    job = context.job.id
    index = chosen_task(context)
    node, id = find_running(context.services, context.principal, job, index)
    await call_node(context.services, node, LIVE, _Live(id, frozen, context.principal.operator, suspends))
    if context.job.spec.gang is not None and context.job.spec.array is not None:
        element = context.services.jobs.machine.job(job, tasks=((index, index),), ranks=True)
        for member in element.tasks[1:]:
            if member.state is State.RUNNING:
                member_id = AllocationId(job, member.index, member.attempt)
                request = _Live(member_id, frozen, context.principal.operator, suspends)
                await call_node(context.services, member.node, LIVE, request)
    return FrozenDocument(id=job, task=index, node=node, frozen=frozen)


async def _call_session[CallResponse](
    context: RequestContext, method: Method[_Use, CallResponse], step: str, session: str = "", **fields: Any
) -> CallResponse:
    token, _, node = (session or context.path("session")).partition("~")
    if len(token) != 32 or not node:
        raise NotFound("Session not found.")
    request = _Use(token, context.principal.name, step, **fields)
    return await call_node(context.services, node, method, request, request.wait_s)


async def call_node[CallRequest, CallResponse](
    services: Services, node: str, method: Method[CallRequest, CallResponse], request: CallRequest, wait_s: float = 0.0
) -> CallResponse:
    """Call a handler declared with `error_preserving_call` on `node`. Return its result, or re-raise its error."""
    timeout_s = FAN_OUT_TIMEOUT_S if services.homes.status(node).is_gone else FORWARD_TIMEOUT_S
    reply = await services.peers.call(node, _with_reply(method), request, timeout_s + wait_s)
    if reply.unreachable is not None:
        raise PeerUnreachable(*reply.unreachable)
    if reply.kind:
        raise ERROR_KINDS.get(reply.kind, CallerError)(reply.text)
    return method.response.decode(reply.payload)


def _with_reply[CallRequest, CallResponse](method: Method[CallRequest, CallResponse]) -> Method[CallRequest, _Reply]:
    """Return the method as it is sent, with its response or its error inside a `_Reply`."""
    return Method(method.name, method.request, _REPLY, method.is_change)


def error_preserving_call[CallRequest, CallResponse](
    method: Method[CallRequest, CallResponse],
) -> Callable[[Receiver[CallRequest, CallResponse]], Receiver[CallRequest, _Reply]]:
    """Declare a handler for `call_node`. Errors caused by the caller keep their type across any number of hops."""

    async def receive(
        handler: Receiver[CallRequest, CallResponse], services: Services, request: CallRequest, **components: object
    ) -> _Reply:
        try:
            return _Reply(payload=method.response.encode(await handler(services, request, **components)))
        except (NotFound, Busy, CallerError, UnknownJob) as error:
            for kind, error_type in ERROR_KINDS.items():
                if isinstance(error, error_type):
                    return _Reply(kind, str(error))
            return _Reply("refused", str(error))
        except PeerOutcomeUnknown:
            raise
        except PeerUnreachable as error:
            return _Reply("busy", str(error), unreachable=(error.node, error.why))

    def declare(handler: Receiver[CallRequest, CallResponse]) -> Receiver[CallRequest, _Reply]:
        receiver = update_wrapper(partial(receive, handler), handler)
        return call(_with_reply(method))(receiver)

    return declare


def find_running(services: Services, caller: Principal, job: int, index: int) -> tuple[str, AllocationId]:
    """Return the node and allocation of a running task whose home is this node.

    Raises UnknownJob if the caller may not see the job, and NotFound if the task is not running.
    """
    job, index = services.jobs.machine.element(job) or (job, index)
    get_visible_job(services, caller, job)
    task = find_task(services, job, index)
    if task.state is not State.RUNNING:
        raise NotFound(f"Task {job}.{task_label(index)} is not running (state: {task.state}).")
    return task.node, AllocationId(job, index, task.attempt)


async def _open(services: Services, request: _Open) -> str:
    caller = Principal(request.user, request.role, is_task=request.is_task)
    job = get_visible_job(services, caller, request.job)
    require_account(services.admission, caller, job.spec, f"run commands or copy files in job {job.id}")
    node, id = find_running(services, caller, request.job, request.index)
    if request.exec_request.input_of not in (0, id.attempt):
        raise NotFound(f"Attempt {request.exec_request.input_of} of the task is not running.")
    start = _Start(id, request.user, request.exec_request, request.access)
    start_call = START_AS if request.exec_request.user else START
    token = await call_node(services, node, start_call, start)
    return f"{token}~{node}"


async def _start(_services: Services, request: _Start, *, sessions: ExecSessions) -> str:
    container = str(request.allocation)
    access = request.access
    return await sessions.open(request.user, container, request.exec_request, access)


_open_at_home, _open_at_home_as = (error_preserving_call(method)(_open) for method in (OPEN, OPEN_AS))
_start_here, _start_here_as = (error_preserving_call(method)(_start) for method in (START, START_AS))


@error_preserving_call(LIVE)
async def _freeze_here(services: Services, request: _Live, *, sessions: ExecSessions) -> None:
    id = request.allocation
    is_suspension = request.suspends or (request.by_operator and not request.frozen)
    try:
        is_suspension = is_suspension and await services.jobs.request(SuspendTask(id, request.frozen))
    except OperationNotAllowed as error:
        raise CallerError(str(error)) from None
    if not is_suspension:
        await sessions.set_frozen(str(id), request.frozen)
        return
    with trio.move_on_after(SUSPENSION_TIMEOUT_S):
        while services.jobs.machine.is_changing_suspension(id):  # noqa: ASYNC110 (the state machine has no event)
            await trio.sleep(0.02)
    is_suspended = services.jobs.machine.frozen().get(id) == SUSPENDED
    if is_suspended != request.frozen:
        raise CallerError(f"Cannot {'suspend' if request.frozen else 'resume'} task {id}. See the log of its node.")


@error_preserving_call(USE)
async def _use_here(services: Services, request: _Use, *, sessions: ExecSessions) -> bytes:
    match request.step:
        case "write":
            taken = await sessions.write(request.user, request.token, request.offset, request.data, request.ended)
            return _WRITE.response.encode(taken)
        case "read":
            wait_s = request.wait_s
            output = await sessions.read(request.user, request.token, request.offset, request.stderr, wait_s)
            return _READ.response.encode(output)
        case "control":
            await sessions.control(request.user, request.token, request.control)
        case "close":
            await sessions.close(request.user, request.token)
        case _:
            raise InvalidValue("step", request.step, "This version of Fofoca does not support the operation.")
    return b""
