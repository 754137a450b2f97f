"""The endpoints that drain several nodes."""

import msgspec

from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.api.operations.tracking import OperationDocument, start
from node.api.workloads.drain_check import check_drain
from node.base.errors import InvalidValue
from node.operations.volumes import DrainBody, plan_drain
from scheduler.model.formatting import abbreviate_list
from scheduler.model.system_container import describe_volume


class DrainPlanBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The nodes to drain, and whether their volumes would move, as with `POST /v1/drains`."""

    nodes: list[str]
    move_volumes: bool = False


class DrainPlan(msgspec.Struct, frozen=True):
    """The services that a drain would leave without an instance, and the volumes and containers on its nodes.

    `reduced_services` has the others with instances that would stop and wait. It is null until an upgrade from
    release 0.10 has finished, because the effects on services are unknown.
    """

    stopped_services: list[str]
    reduced_services: list[str] | None
    volumes: list[str]


@route("POST /v1/drain-plans", operators="drain a node")
async def plan(context: RequestContext, body: DrainPlanBody) -> DrainPlan:
    """Check the risk of draining all these nodes and report the effects, without changing anything."""
    stopped, reduced = await check_drain(context, body.nodes, moves_volumes=body.move_volumes) or ([], None)
    volumes = (volume for volume in context.services.volumes.registry.of("") if volume.node in body.nodes)
    return DrainPlan(stopped, reduced, [f"{volume.owner}'s {describe_volume(volume.name)}" for volume in volumes])


@route("POST /v1/drains", status=202, operators="drain a node")
async def drain(context: RequestContext, body: DrainBody) -> OperationDocument:
    """Drain nodes, and move their volumes and system containers. Cancelling the operation uncordons the nodes."""
    if not body.nodes:
        raise InvalidValue("nodes", body.nodes, "List at least one node.")
    await check_drain(context, body.nodes, moves_volumes=True)
    return await start(context, "drain", abbreviate_list(body.nodes, 5), plan_drain(body))
