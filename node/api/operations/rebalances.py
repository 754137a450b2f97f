"""The endpoints that plan and start a rebalance, and those that its operation uses."""

import secrets
from typing import Annotated, Any

import msgspec
import trio

from fofoca.routes import API
from node.api.framework.forward import JOB_ID_MAX, at_leader, at_node, known_home
from node.api.framework.request import RequestContext
from node.api.framework.routes import ResponseType, route
from node.api.operations.tracking import OperationDocument, evaluate, start
from node.base.errors import Conflict, InvalidValue
from node.operations.program import call
from node.operations.rebalancer import Rebalancer
from node.operations.rebalancing import FIRST_FOR_S, KIND, steps_for
from scheduler.model.condition import Text
from scheduler.model.rebalance import SITE_PREFIX, HoldRoom, MoveInstance, MoveStatus, RebalancePlan, Room
from scheduler.rebalance.planner import plan_balance, plan_packing, plan_room

ACTION = "rebalance the cluster"
QUEUE_WAIT_S = 5.0
"""How long a new job may take to reach the queue leader."""
Name = Annotated[str, msgspec.Meta(max_length=400)]


class RebalanceBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The goal of a rebalance: room for `job`, empty hosts (`pack`), or by default spreading and relief of overload.

    With `plan`, nothing moves.
    """

    job: Annotated[int, msgspec.Meta(ge=1, le=JOB_ID_MAX)] | None = None
    pack: bool = False
    plan: bool = False


class RebalanceDocument(RebalancePlan, frozen=True):
    """The moves in their order, the instances that cannot move, and the operation that makes the moves, if any.

    `empty_hosts` run at most global services after packing. `is_blocked` means that no moves let the job start.
    """

    operation: OperationDocument | None = None


class InstanceMoveBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A move of a service's instance. `service` is OWNER/NAME, and `key` distinguishes a new try from a repetition.

    `reason` appears in the events of the move.
    """

    service: Name
    instance: int
    target: Name
    key: Name
    reason: Text = ""


class RoomHoldBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The nodes to hold for a job, and for how long the job ranks first in its tier."""

    room: Room
    first_for_s: Annotated[float, msgspec.Meta(ge=0, le=FIRST_FOR_S)] = 0.0


class RoomHoldDocument(msgspec.Struct, frozen=True):
    """The result of a hold. It has no effect on a job that is not queued."""

    is_queued: bool


@route("POST /v1/rebalances", operators=ACTION)
async def rebalance(context: RequestContext, body: RebalanceBody, *, rebalancer: Rebalancer) -> RebalanceDocument:
    """Plan moves of service instances, and start an operation that makes them."""
    if body.pack and body.job is not None:
        raise InvalidValue("pack", body.pack, "Use either pack or job, not both.")
    running = await rebalancer.running()
    if running is not None:
        raise Conflict(
            f"Another rebalance is in progress. Wait for it with `fofoca operation logs -f {running.id}`, or stop it "
            f"with `fofoca operation cancel {running.id}`.",
            code="operation-in-progress",
        )
    if body.job is not None:
        plan = await _plan_for_job(context, rebalancer, body.job)
    else:
        inventories = await rebalancer.inventories()
        plan = await trio.to_thread.run_sync(plan_packing if body.pack else plan_balance, inventories)
    operation = None
    if plan.moves and not body.plan:
        await rebalancer.record(plan, is_automatic=False)
        steps = steps_for(plan, secrets.token_hex(8), is_automatic=False)
        operation = await start(context, KIND, "the cluster", steps)
    return RebalanceDocument(**msgspec.structs.asdict(plan), operation=operation)


async def _plan_for_job(context: RequestContext, rebalancer: Rebalancer, job: int) -> RebalancePlan:
    deadline_s = trio.current_time() + QUEUE_WAIT_S
    while True:
        explanation = await evaluate(context, call(API.explain_job(job)))
        if not explanation["pending_tasks"]:
            return RebalancePlan(f"Nothing to move. Job {job} has no pending tasks.")
        if reason := explanation.get("unschedulable"):
            return RebalancePlan(f"Cannot make room for job {job}: {reason}.", is_blocked=True)
        if demands := await rebalancer.demands(explanation["id"]):
            return await trio.to_thread.run_sync(plan_room, await rebalancer.inventories(), demands)
        if trio.current_time() > deadline_s:
            summary = f"Cannot make room for job {job}: it does not wait for capacity ({explanation['summary']})."
            return RebalancePlan(summary, is_blocked=True)
        await trio.sleep(0.5)


@route("POST /v1/rebalances/moves", operators=ACTION, responses=(ResponseType(MoveStatus),))
async def move(context: RequestContext, body: InstanceMoveBody) -> Any:
    """Replace an instance by one on another node. Repeat the request until the move has finished."""
    machine = context.services.jobs.machine

    async def handle_locally() -> Any:
        event = MoveInstance(body.service, body.instance, body.target, key=body.key, reason=body.reason)
        return await context.services.jobs.request(event)

    if body.service.startswith(SITE_PREFIX):
        return await at_node(context, handle_locally, known_home(context.services, body.instance))
    controller = machine.service_keeper(body.service)
    if not machine.can_control_services(controller) or (context.forwarded and controller != context.services.node):
        return MoveStatus()  # Another node is taking over the service.
    return await at_node(context, handle_locally, controller)


@route("POST /v1/rebalances/holds", operators=ACTION, responses=(ResponseType(RoomHoldDocument),))
async def hold(context: RequestContext, body: RoomHoldBody) -> Any:
    """Hold capacity on nodes for a queued job for 90 seconds. An empty list of nodes releases it."""

    async def handle_locally() -> RoomHoldDocument:
        return RoomHoldDocument(await context.services.jobs.request(HoldRoom(body.room, body.first_for_s)))

    return await at_leader(context, handle_locally)
