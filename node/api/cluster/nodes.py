"""Nodes: the version of this one, the cluster's nodes and members, and whether this one takes tasks."""

from __future__ import annotations

import time
from collections import Counter
from typing import Any

import msgspec
import trio
from starlette.responses import Response, StreamingResponse

from node.api.framework import node_documents
from node.api.framework.forward import GONE, JOB_ID_MAX, at_node
from node.api.framework.parameters import OWNER, Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import ResponseType, route
from node.api.framework.services import Services
from node.api.schema.documents import MemberDocument, NodeDocument, NodeOrderDocument, VersionDocument
from node.base.errors import Conflict, InvalidValue, NotFound, shorten
from scheduler.home.history import TASKS_PER_PAGE_MAX, EndedPage
from scheduler.job_list import JobFilter
from scheduler.model.events import Drain, SetAccepting
from scheduler.model.formatting import did_you_mean
from scheduler.model.job import State
from scheduler.snapshot import JOBS_PER_PAGE_MAX, NodeSnapshot

NAMED_MAX = 5
DEADLINE_MAX_S = 366 * 86_400.0
REASON = Parameter("reason", "string", "reason to record with the change")


class AcceptingBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Whether this node is to take new tasks."""

    accepting: bool


class DrainedDocument(NodeOrderDocument, frozen=True, kw_only=True):
    """A node that is being emptied. `warnings`: the services that have no other place now."""

    warnings: list[str]


@route("GET /v1/version")
async def version(context: RequestContext) -> VersionDocument:
    """Say which node answers, and which user it takes the caller for."""
    services, principal = context.services, context.principal
    return VersionDocument(
        version=services.version,
        node=services.node,
        cluster=services.cluster,
        user=principal.name,
        role=principal.role,
    )


@route("GET /v1/nodes", responses=(ResponseType(list[NodeDocument]),))
async def list_nodes(context: RequestContext) -> Response:
    """List every node that this one has heard of, with its resources by its newest report."""
    return Response(await node_documents.encode_all(context.services), media_type="application/json")


@route("GET /v1/nodes/{name}")
async def show(context: RequestContext) -> NodeDocument:
    """Show one node, as this one knows it."""
    name = context.path("name")
    document = node_documents.document(context.services, name)
    if document is None:
        names = (node.name for node in context.services.jobs.machine.nodes())
        raise NotFound(f"Node {shorten(name)} not found{did_you_mean(name, names) or '.'}")
    return document


@route("DELETE /v1/nodes/{name}", status=202, responses=(ResponseType(MemberDocument, 202),), operators="remove a node")
async def remove(context: RequestContext) -> Any:
    """Have all nodes forget one whose host is gone for good; it takes ten minutes.

    Refused while its host answers, or while a stand-in carries on jobs of it that have not ended.
    """
    name, services = context.path("name"), context.services
    state = node_documents.state_of(services, name)
    if not state:
        raise NotFound(f"Node {shorten(name)} not found{did_you_mean(name, services.member_states()) or '.'}")
    if state not in GONE and (node := node_documents.document(services, name)) is not None and node.stand_in:
        return await at_node(context, lambda: _stop_failover(services))
    if state not in GONE:
        raise Conflict(
            f"Cannot remove {name}: it is {state}, and its containers may still be running. "
            "Run `fofoca node shutdown --for-good` on that host."
        )
    services.remove_member(name)
    return MemberDocument(name=name, state=node_documents.state_of(services, name))


async def _stop_failover(services: Services) -> MemberDocument:
    """Have this agent leave, if it is a stand-in that no job needs any more."""
    if services.stop_failover is None:
        raise Conflict(f"Cannot remove {services.node}: it has rejoined the cluster.")
    unfinished = JobFilter(states=frozenset(state for state in State if not state.final), limit=NAMED_MAX)
    if ids := ", ".join(str(job.id) for job in services.jobs.machine.jobs(unfinished)):
        raise Conflict(
            f"Cannot remove {services.node}: a failover node is still managing its jobs, such as {ids}. Wait for them "
            "to finish, cancel them, or move service instances to other home nodes with `fofoca service restart`."
        )
    services.stop_failover()
    return MemberDocument(name=services.node, state="left")


@route("GET /v1/members")
async def members(context: RequestContext) -> list[MemberDocument]:
    """List the members as this node's gossip sees them."""
    return msgspec.convert(context.services.members(), list[MemberDocument])


@route("POST /v1/nodes/{name}/cordon", REASON, at=at_node, status=202, operators="cordon a node")
async def cordon(context: RequestContext) -> NodeOrderDocument:
    """Have a node take nothing new."""
    return await _set_accepting(context, False, context.text("reason"))


@route("POST /v1/nodes/{name}/uncordon", at=at_node, status=202, operators="uncordon a node")
async def uncordon(context: RequestContext) -> NodeOrderDocument:
    """Have a node take tasks again. This ends a drain, too."""
    return await _set_accepting(context, True)


@route("POST /v1/node/accepting", operators="cordon a node")
async def accepting(context: RequestContext, body: AcceptingBody) -> NodeOrderDocument:
    """Let this node take new tasks, or not."""
    return await _set_accepting(context, body.accepting)


async def _set_accepting(context: RequestContext, accepting: bool, reason: str = "") -> NodeOrderDocument:
    await context.services.jobs.request(SetAccepting(accepting, context.principal.name, reason, time.time()))
    return NodeOrderDocument(node=context.services.node, accepting=accepting)


@route(
    "POST /v1/nodes/{name}/drain",
    REASON,
    Parameter("deadline_s", "number", "seconds for which batch tasks may continue to run", DEADLINE_MAX_S),
    at=at_node,
    status=202,
    operators="drain a node",
)
async def drain(context: RequestContext) -> DrainedDocument:
    """Have a node take nothing new, and send away what it has."""
    deadline_s, reason = context.seconds("deadline_s"), context.text("reason")
    stranded = context.services.jobs.machine.stranded_services(trio.current_time())
    await context.services.jobs.request(Drain(deadline_s, time.time(), context.principal.name, reason))
    specs = ((each.owner, each.spec) for each in stranded)
    services = Counter((owner, spec.service.name if spec.service is not None else spec.name) for owner, spec in specs)
    warnings = [
        f"no other node has capacity for {owner}'s {name} ({count} to move), so it will stop and wait for capacity"
        for (owner, name), count in services.items()
    ]
    return DrainedDocument(node=context.services.node, accepting=False, draining=True, warnings=warnings)


@route(
    "GET /v1/nodes/{name}/snapshot",
    Parameter("after", "integer", "the last job ID of the previous page", JOB_ID_MAX),
    Parameter.up_to("count", "maximum number of jobs", JOBS_PER_PAGE_MAX),
    at=at_node,
    operators="take a snapshot of a node",
)
async def snapshot(context: RequestContext) -> NodeSnapshot:
    """Return a page of a node's unfinished jobs and of what it holds, for those who plan."""
    return context.services.jobs.machine.snapshot(
        trio.current_time(), context.integer("after"), context.integer("count")
    )


@route(
    "GET /v1/nodes/{name}/history",
    OWNER,
    Parameter("after", "string", "the last task of the previous page, such as 1001.41"),
    Parameter.up_to("count", "maximum number of tasks", TASKS_PER_PAGE_MAX),
    at=at_node,
)
async def history(context: RequestContext) -> EndedPage:
    """Return a page of a node's ended tasks. Users get their own."""
    after = _position(context.text("after") or "0.0")
    count = context.integer("count")
    owner = context.owner_filter()
    if owner is None:
        return EndedPage(context.services.node, (), None)
    return context.services.jobs.machine.ended_tasks(owner or None, after, count)


def _position(text: str) -> tuple[int, int]:
    job, _, index = text.partition(".")
    if not (text.isascii() and job.isdigit() and index.isdigit() and len(text) <= 32):
        raise InvalidValue("after", text, "Use JOB.INDEX, such as 12001.0.")
    return int(job), int(index)


@route("GET /v1/node/backup", responses=(ResponseType("application/vnd.sqlite3"),), admins="back up a node's ledger")
async def backup(context: RequestContext) -> Response:
    """Return this node's ledger, as it is now."""
    services = context.services
    backups = services.backups()
    if backups is None:
        raise Conflict(
            f"Cannot back up the ledger of {services.node}: it is stored in etcd. Use `etcdctl snapshot save FILE`."
        )
    return StreamingResponse(await backups.make(), media_type="application/vnd.sqlite3")
