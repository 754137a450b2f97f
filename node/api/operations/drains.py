"""The endpoints that drain several nodes."""

import msgspec

from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.api.operations.tracking import OperationDocument, start
from node.api.workloads.drain_check import check_drain
from node.base.errors import InvalidValue
from node.operations.volumes import DrainBody, plan_drain
from scheduler.model.formatting import abbreviate_list


class DrainPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The nodes that will be drained one after another, without their volumes."""

    nodes: list[str]


@route("POST /v1/drain-plans", operators="drain a node")
async def plan(context: RequestContext, body: DrainPlan) -> DrainPlan:
    """Check the risk of draining all these nodes, without changing anything."""
    await check_drain(context, body.nodes)
    return body


@route("POST /v1/drains", status=202, operators="drain a node")
async def drain(context: RequestContext, body: DrainBody) -> OperationDocument:
    """Drain nodes, and move their volumes and system containers. Cancelling the operation uncordons the nodes."""
    if not body.nodes:
        raise InvalidValue("nodes", body.nodes, "List at least one node.")
    await check_drain(context, body.nodes, moves_volumes=True)
    return await start(context, "drain", abbreviate_list(body.nodes, 5), plan_drain(body))
