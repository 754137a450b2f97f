"""Endpoints to list, follow and cancel operations, and the function that starts one."""

from functools import partial
from typing import Any, Literal

import msgspec
import trio

from cluster.operations import Line, Operation, When
from fofoca.transport.agents import CONSENT_HEADER
from node.api.framework.forward import at_node
from node.api.framework.forwarded_requests import send_delegated
from node.api.framework.parameters import OWNER, WAIT, Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import ResponseType, route
from node.api.jobs.admission import Work, admit
from node.base.errors import Conflict, NotFound, NotPermitted, PeerError
from node.operations.containers import SetRunning
from node.operations.program import Plan, Program
from node.operations.runner import Caller, Output, drive
from node.operations.services import Scale
from scheduler.model.errors import OperatorRequired
from scheduler.model.risk import Consent
from scheduler.model.service import service_key
from scheduler.settings.change import repetition

FORWARDED_WAIT_S_MAX = 5.0
"""The longest wait for new output, which is below the timeout of a forwarded request."""


class OperationDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A change that the cluster completes or undoes, such as the `snapshot` (`kind`) of `box` (`subject`).

    `node` runs it. `step` counts from 1 to `steps`, and `doing` describes the current step. `activity` is the progress
    of a transfer. `error` is the problem document of a failure or cancellation. `lines` is the latest output.
    """

    id: str
    owner: str
    kind: str
    subject: str
    state: Literal["running", "undoing", "succeeded", "failed", "cancelled"]
    node: str
    step: int
    steps: int
    doing: str
    activity: str
    error: dict[str, Any] | None
    created_unix_s: float
    finished_unix_s: float | None
    lines: list[Line]


STARTED = (ResponseType(OperationDocument, 202),)


def _caller(context: RequestContext) -> Caller:
    return Caller(context.principal, context.is_host_user, context.request.headers.get(CONSENT_HEADER, ""))


async def evaluate[T](context: RequestContext, program: Program[T], output: Output | None = None) -> T:
    """Run a program that changes nothing. It can fail with a request for the caller's confirmation."""
    send = partial(send_delegated, context.request.scope["router"])
    return await drive(program, send, _caller(context), output or Output())


async def start(context: RequestContext, kind: str, subject: str, planning: Program[Plan] | Plan) -> OperationDocument:
    """Plan an operation and store it. From then on, it does not depend on the client or on this node."""
    output = Output()
    caller = _caller(context)
    owner = context.owner_named() if context.declares("owner") else context.principal.name
    exclusive_ids = {operation.id for operation in context.services.operations.all() if operation.is_exclusive}
    if isinstance(planning, Plan):
        plan = planning
    else:
        plan = await evaluate(context, planning, output)
    await check_restarts(context, owner, plan)
    accepted = ",".join(sorted(Consent.parse(caller.consent).accepted))  # Nobody can answer a question later.
    caller = msgspec.structs.replace(caller, consent=accepted)
    operations = context.services.operations
    operation = await operations.start(caller, owner, kind, subject, plan, output, busy=exclusive_ids)
    return _document(operation)


async def check_restarts(context: RequestContext, owner: str, plan: Plan) -> None:
    """Refuse a plan that would stop a service for a while, if the policy forbids the caller to start it again."""
    for step in plan.steps:
        if not isinstance(step, Scale | SetRunning) or step.when is not When.ALWAYS:
            continue
        service_owner = step.owner or owner
        spec = context.services.services.spec_of(service_key(service_owner, step.name))
        if spec is None:
            continue
        change = repetition(spec, grows=not isinstance(step, Scale) or step.replicas > 0)
        try:
            await admit(context, Work.SERVICE, change, _commit_nothing, owner=service_owner, dry_run=True)
        except OperatorRequired as error:
            raise NotPermitted(f"Cannot stop {step.name}, because it could not be started again. {error}") from None


async def _commit_nothing(_specs: object) -> None:
    await trio.lowlevel.checkpoint()


@route("GET /v1/operations", OWNER)
async def list_operations(context: RequestContext) -> list[OperationDocument]:
    """List running and recent operations without their output, oldest first. Operators see those of all users."""
    owner = context.owner_filter()
    return [
        _document(operation, after=None)
        for operation in context.services.operations.all()
        if owner in ("", operation.owner)
    ]


@route(
    "GET /v1/operations/{id}",
    Parameter("after", "integer", "the number of the last line that the caller has seen", 1 << 62),
    WAIT,
    responses=(ResponseType(OperationDocument),),
)
async def show(context: RequestContext) -> Any:
    """Show an operation. With `wait_s`, wait up to 5 s until it has new output or has finished."""
    stored = await _visible(context)
    after = context.integer("after")

    async def show_here() -> OperationDocument:
        with trio.move_on_after(min(context.wait_s(), FORWARDED_WAIT_S_MAX)):
            while True:
                operation, _activity = context.services.operations.view(stored.id)
                if _has_progressed(operation, after):
                    break
                await context.services.operations.wait_for_change()
        return _document(*context.services.operations.view(stored.id), after=after)

    if stored.is_finished or context.forwarded or context.services.homes.status(stored.node).state != "alive":
        return await show_here()
    try:
        return await at_node(context, show_here, stored.node)  # Only that node has the output of the current step.
    except PeerError:
        return await show_here()


def _has_progressed(operation: Operation, after: int) -> bool:
    return operation.is_finished or any(line.number > after for line in operation.lines[-1:])


@route("DELETE /v1/operations/{id}", status=202)
async def cancel(context: RequestContext) -> OperationDocument:
    """Cancel an operation. It skips its remaining steps, except those that undo it or start a stopped workload."""
    stored = await _visible(context)
    if stored.is_finished:
        raise Conflict(f"Cannot cancel operation {stored.id}: it has already finished.")
    await context.services.operations.cancel(stored.id, f"was cancelled by {context.principal.name}")
    return _document(*context.services.operations.view(stored.id))


async def _visible(context: RequestContext) -> Operation:
    operation = await context.services.operations.find(context.path("id"))
    if operation is None or not (context.principal.operator or operation.owner == context.principal.name):
        id_ = context.path("id")[:40]
        raise NotFound(f"Operation {id_} not found. Run `fofoca operation ls`.", code="unknown-operation")
    return operation


def _document(operation: Operation, activity: str = "", *, after: int | None = 0) -> OperationDocument:
    error = operation.error
    rules = operation.rules
    state: Any
    if not operation.is_finished:
        state = "running" if error is None else "undoing"
    elif error is None:
        state = "succeeded"
    elif operation.has_failed:
        state = "failed"
    else:
        state = "cancelled"
    is_regular_step = [rule.when in (When.SUCCESS, When.ALWAYS) for rule in rules]
    return OperationDocument(
        **{name: getattr(operation, name) for name in ("id", "owner", "kind", "subject", "node", "created_unix_s")},
        state=state,
        step=is_regular_step[: operation.position + 1].count(True),
        steps=is_regular_step.count(True),
        doing="" if operation.is_finished else rules[operation.position].title,
        activity=activity,
        error=error,
        finished_unix_s=operation.finished_unix_s or None,
        lines=[] if after is None else [line for line in operation.lines if line.number > after],
    )
