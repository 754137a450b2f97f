"""The endpoint that drains nodes and moves their volumes."""

from __future__ import annotations

from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.api.operations.tracking import OperationDocument, start
from node.base.errors import InvalidValue
from node.operations.volumes import DrainBody, plan_drain
from scheduler.model.formatting import abbreviate_list


@route("POST /v1/drains", status=202, operators="drain a node")
async def drain(context: RequestContext, body: DrainBody) -> OperationDocument:
    """Drain nodes, and move their volumes and system containers. Cancelling the operation uncordons the nodes."""
    if not body.nodes:
        raise InvalidValue("nodes", body.nodes, "List at least one node.")
    return await start(context, "drain", abbreviate_list(body.nodes, 5), plan_drain(body))
