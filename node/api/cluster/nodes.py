"""Endpoints for nodes: version, listing, membership, cordon, drain, removal and history."""

import time
from collections import Counter
from typing import Any

import msgspec
import trio
from starlette.responses import Response

from node.api.framework import node_documents
from node.api.framework.forward import JOB_ID_MAX, at_node
from node.api.framework.parameters import YES, Parameter
from node.api.framework.request import DELEGATED, RequestContext
from node.api.framework.routes import LocalHandler, ResponseType, route
from node.api.schema.documents import VersionDocument
from node.api.schema.node_documents import MemberDocument, NodeDocument, NodeOrderDocument
from node.api.storage.images import list_cluster_images
from node.api.workloads.drain_check import check_drain
from node.base import logs
from node.base.errors import Conflict, HostUnreachable, NotFound, shorten
from node.driver import host_work
from node.driver.cordons import Cordon
from node.driver.host_removal import HostRemoval
from node.host.device_watch import DeviceWatch
from node.host.devices.gpu_cordons import select_gpus
from node.images.exchange import ImageExchange
from node.peers.fan_out import Targets
from node.peers.gossip import GossipService
from node.volumes.backups import Backups
from scheduler.model.formatting import abbreviate_list, did_you_mean
from scheduler.model.job_warning import WarningText, as_delay
from scheduler.model.notice import format_notice_text
from scheduler.model.report import REASON_CHARS_MAX
from scheduler.model.risk import Risk, RiskCode
from scheduler.snapshot import JOBS_PER_PAGE_MAX, NodeSnapshot

NAMED_MAX = 5
DEADLINE_MAX_S = 366 * 86_400.0
REASON = Parameter("reason", "string", "reason to record with the change")
GPUS = Parameter("gpu", "string", "numbers or UUIDs of the GPUs to change instead of the node, separated by commas")

log = logs.get("api")


class AcceptingBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Whether this node should accept new tasks."""

    accepting: bool


class DrainedDocument(NodeOrderDocument, frozen=True, kw_only=True):
    """A node that is draining. `warnings` lists the services that cannot move to another node.

    `warning_codes` has `local-volumes` or `no-capacity` for each warning.
    """

    warnings: list[WarningText]
    warning_codes: list[str]


class RemovedDocument(MemberDocument, frozen=True, kw_only=True):
    """A host that was removed. `has_work` means that a failover node still manages its unfinished jobs or sites."""

    has_work: bool = False


@route("GET /v1/version")
async def version(context: RequestContext) -> VersionDocument:
    """Return the responding node, its version, and the authenticated caller."""
    services = context.services
    principal = context.principal
    return VersionDocument(
        version=services.version,
        node=services.node,
        cluster=services.cluster,
        user=principal.name,
        role=principal.role,
    )


@route("GET /v1/nodes", responses=(ResponseType(list[NodeDocument]),))
async def list_nodes(context: RequestContext) -> Response:
    """List all known nodes, with the resources from their latest reports."""
    return Response(await node_documents.encode_all(context.services), media_type="application/json")


@route("GET /v1/nodes/{name}")
async def show(context: RequestContext) -> NodeDocument:
    """Show a node, as seen by the responding node."""
    name = context.path("name")
    document = node_documents.document(context.services, name)
    if document is None:
        names = (node.name for node in context.services.jobs.machine.nodes())
        raise NotFound(f"Node {shorten(name)} not found.{did_you_mean(name, names)}")
    return document


@route(
    "DELETE /v1/nodes/{name}", status=202, responses=(ResponseType(RemovedDocument, 202),), operators="remove a node"
)
async def remove(context: RequestContext, *, removal: HostRemoval, backups: Backups, images: ImageExchange) -> Any:
    """Remove a node whose host is permanently gone. The request is rejected while the host responds.

    The removal takes effect at once. If the node's ledger is in etcd, a failover node manages its unfinished jobs.
    """
    name = context.path("name")
    services = context.services
    status = services.hosts.status(name)
    if not status.state and not services.hosts.records.is_known(name):
        raise NotFound(f"Node {shorten(name)} not found.{did_you_mean(name, services.homes.states())}")
    if status.responds:
        raise Conflict(
            f"Cannot remove {name}: it is {status.state}, and its containers may still be running. "
            "Run `fofoca node shutdown --for-good` on that host. If it has just failed, try again in a few seconds."
        )
    if not context.forwarded:
        context.check_risks(
            *await _writer_risks(context, removal, name),
            *_volume_risks(context, name),
            *_backup_risks(backups, name),
            *await _image_risks(context, images),
            *await _history_risks(context, name),
        )
    await removal.remove(name)
    host = services.hosts.records.removed().get(name)
    return RemovedDocument(name=name, state="left", has_work=host is not None and host.has_work)


async def _writer_risks(context: RequestContext, removal: HostRemoval, name: str) -> list[Risk]:
    """Return the risk that a host is only cut off. After its removal, nothing waits for its tasks to stop writing."""
    services = context.services
    status = services.hosts.status(name)
    power = services.hosts.records.power.off.get(name)
    if name in services.hosts.records.removed() or (status.is_asleep and power and not power.is_still_running):
        return []
    writers = await removal.controlled_writers(name)
    if services.jobs.machine.version.allows(host_work.SINCE):
        reachable, unreachable, _ = services.homes.others()
        homes = ([home for home in group if home != name] for group in ([services.node, *reachable], unreachable))
        writers += await host_work.writers_on(services.peers, Targets(*homes), name)
    else:
        writers.append("possibly the jobs of other nodes, which cannot be checked during an upgrade")
    if not writers:
        return []
    danger = (
        f"{name} is not known to be off. If it is only cut off, these can get a second writer, which corrupts their "
        f"files: {abbreviate_list(list(dict.fromkeys(writers)), NAMED_MAX)}."
    )
    return [Risk(RiskCode.RUNNING_WRITERS, danger, f"Make sure that {name} is switched off.")]


async def _history_risks(context: RequestContext, name: str) -> list[Risk]:
    archive = context.services.jobs.archive
    if archive is None:
        return []
    jobs_by_copy_count = await archive.segments.jobs_by_copies()
    jobs = jobs_by_copy_count[0]
    if not jobs:
        return []
    danger = f"No reachable host has a copy of {jobs:,} archived jobs, so they may be lost with {name}."
    remedy = "If possible, start its agent again, and wait until `fofoca cluster` reports a second copy."
    return [Risk(RiskCode.ABANDONED_HISTORY, danger, remedy)]


def _volume_risks(context: RequestContext, name: str) -> list[Risk]:
    volumes = [volume.key for volume in context.services.volumes.registry.of("") if volume.node == name]
    if not volumes:
        return []
    names = abbreviate_list(volumes, NAMED_MAX)
    danger = f"{name} holds the only copy of these volumes, which become unavailable: {names}."
    remedy = (
        f"Move them with `fofoca node drain {name} --move-volumes`. Or restore those that have backups with "
        f"`fofoca volume restore --lost-host {name}`, and give up the others with "
        "`fofoca volume rm --lost --owner USER NAME`."
    )
    return [Risk(RiskCode.ABANDONED_VOLUMES, danger, remedy)]


def _backup_risks(backups: Backups, name: str) -> list[Risk]:
    volumes = backups.stored_only_on(name)
    if not volumes:
        return []
    danger = f"{name} holds all backups of these volumes, which are lost: {abbreviate_list(volumes, NAMED_MAX)}."
    remedy = f"If the host still works, start it and run `fofoca node drain {name} --move-volumes` first."
    return [Risk(RiskCode.ABANDONED_VOLUMES, danger, remedy)]


async def _image_risks(context: RequestContext, images: ImageExchange) -> list[Risk]:
    imported = images.imported_names()
    if not imported:
        return []
    available = {f"{image.name}:{image.tag}" for image in await list_cluster_images(context, images)}
    lost = [name for name in imported if name not in available]
    if not lost:
        return []
    danger = f"No reachable node has these images, so work that needs them waits: {abbreviate_list(lost, NAMED_MAX)}."
    return [Risk(RiskCode.ABANDONED_IMAGES, danger, "Import them again, or remove them with `fofoca image rm`.")]


@route("GET /v1/members")
async def members(context: RequestContext, *, gossip: GossipService) -> list[MemberDocument]:
    """List the members in this node's gossip view."""
    return node_documents.members(context.services, gossip)


async def _at_node_if_running(context: RequestContext, handle_locally: LocalHandler) -> Any:
    """Forward a directive to a running host. For another host of the cluster, this node stores the directive."""
    services = context.services
    name = context.path("name")
    if name not in services.hosts.records.names() or "gpu" in context.request.query_params:
        return await at_node(context, handle_locally)
    if services.hosts.status(name).is_running and not context.forwarded:
        try:
            return await at_node(context, handle_locally)
        except HostUnreachable as error:
            log.info("storing a directive for a host that did not respond", host=name, why=str(error))
    return await handle_locally()


async def _direct(context: RequestContext, name: str, directive: Cordon) -> None:
    """Cordon, drain or uncordon this host, or store the directive until the host `name` returns."""
    services = context.services
    records = services.hosts.records
    can_store = name in services.hosts.records.names()
    is_own_host = name == services.node and services.hosts.status(name).is_running
    if name != services.node or (can_store and (not is_own_host or name in records.power.off)):
        await records.cordons.request(name, directive)
        return
    await services.jobs.request(directive.event(directive.unix_s))
    if can_store:
        records.cordons.withdraw(name)


@route("POST /v1/nodes/{name}/cordon", REASON, GPUS, at=_at_node_if_running, status=202, operators="cordon a node")
async def cordon(context: RequestContext, *, watch: DeviceWatch) -> NodeOrderDocument:
    """Mark a node, or some of its GPUs, as unschedulable."""
    if "gpu" in context.request.query_params:
        reason = context.text("reason")[:REASON_CHARS_MAX]
        return await _cordon_gpus(context, watch, format_notice_text(f"cordoned by {context.principal.name}", reason))
    return await _set_accepting(context, context.path("name"), accepting=False, reason=context.text("reason"))


@route("POST /v1/nodes/{name}/uncordon", GPUS, at=_at_node_if_running, status=202, operators="uncordon a node")
async def uncordon(context: RequestContext, *, watch: DeviceWatch) -> NodeOrderDocument:
    """Mark a node, or some of its GPUs, as schedulable again. For a node, this also stops a drain."""
    if "gpu" in context.request.query_params:
        return await _cordon_gpus(context, watch, "")
    return await _set_accepting(context, context.path("name"), accepting=True)


async def _cordon_gpus(context: RequestContext, watch: DeviceWatch, text: str) -> NodeOrderDocument:
    """Cordon the requested GPUs of this host, or uncordon them if `text` is empty."""
    machine = context.services.jobs.machine
    machine.version.require(11, "--gpu")
    await watch.cordon(select_gpus(watch.described, machine.node, context.text("gpu")), text)
    return NodeOrderDocument(node=machine.node, accepting=machine.cordon() is None)


@route("POST /v1/node/accepting", operators="cordon a node")
async def accepting(context: RequestContext, body: AcceptingBody) -> NodeOrderDocument:
    """Set whether this node accepts new tasks."""
    return await _set_accepting(context, context.services.node, body.accepting)


async def _set_accepting(context: RequestContext, name: str, accepting: bool, reason: str = "") -> NodeOrderDocument:
    await _direct(context, name, Cordon(accepting, context.principal.name, reason, time.time()))
    return NodeOrderDocument(node=name, accepting=accepting)


async def _checked_drain(context: RequestContext, handle_locally: LocalHandler) -> Any:
    if not (context.forwarded or DELEGATED in context.request.scope):  # An operation has checked all its nodes.
        await check_drain(context, [context.path("name")])
    return await _at_node_if_running(context, handle_locally)


@route(
    "POST /v1/nodes/{name}/drain",
    REASON,
    Parameter("deadline_s", "number", "seconds for which batch tasks may continue to run", DEADLINE_MAX_S),
    at=_checked_drain,
    status=202,
    operators="drain a node",
)
async def drain(context: RequestContext) -> DrainedDocument:
    """Cordon a node and move its work to other nodes."""
    node = context.path("name")
    deadline_s = context.seconds("deadline_s")
    directive = Cordon(False, context.principal.name, context.text("reason"), time.time(), True, deadline_s)
    machine = context.services.jobs.machine
    stranded = machine.stranded_services(trio.current_time()) if node == context.services.node else ()
    await _direct(context, node, directive)
    instance_counts = Counter(
        (
            allocation.owner,
            (allocation.spec.service or allocation.spec).name,
            ", ".join(allocation.spec.files.personal_volumes),
        )
        for allocation in stranded
    )
    warnings = []
    codes = []
    for (owner, name, volumes), count in instance_counts.items():
        if volumes:
            codes.append("local-volumes")
            warnings.append(
                as_delay(
                    f"{owner}'s {name} cannot move because its volumes ({volumes}) are on {node}, "
                    f"so it will stay down until you run `fofoca node uncordon {node}` "
                    f"or move the volumes with `fofoca node drain {node} --move-volumes`"
                )
            )
        else:
            codes.append("no-capacity")
            warnings.append(
                as_delay(
                    f"no other node has capacity for {owner}'s {name} ({count} to move), "
                    "so it will stop and wait for capacity"
                )
            )
    return DrainedDocument(node=node, accepting=False, draining=True, warnings=warnings, warning_codes=codes)


async def _at_node_unless_dormant(context: RequestContext, handle_locally: LocalHandler) -> Any:
    if context.services.hosts.records.is_dormant(context.path("name")):
        return await handle_locally()
    return await at_node(context, handle_locally)


@route(
    "GET /v1/nodes/{name}/snapshot",
    Parameter("after", "integer", "the last job ID of the previous page", JOB_ID_MAX),
    Parameter.up_to("count", "maximum number of jobs", JOBS_PER_PAGE_MAX),
    Parameter("all_fields", YES, "has no effect"),
    at=_at_node_unless_dormant,
    responses=(ResponseType(NodeSnapshot),),
    operators="take a snapshot of a node",
)
async def snapshot(context: RequestContext) -> Response:
    """Return a page of a node's unfinished jobs and allocations, for capacity planning."""
    machine = context.services.jobs.machine
    name = context.path("name")
    page = machine.snapshot(trio.current_time(), context.integer("after"), context.integer("count"))
    if name != context.services.node:  # The host sleeps, and has no unfinished jobs.
        ledger = await context.services.recorded.jobs_of(name) if context.services.recorded else None
        charges = ledger.machine.snapshot(trio.current_time(), 0, 0).charges if ledger and page.rules else ()
        page = NodeSnapshot(name, page.unix_s, rules=page.rules, settings=page.settings, charges=charges)
    power = context.services.hosts.records.power.off.get(name)
    if power is not None and power.report is not None and not context.integer("after"):
        page = msgspec.structs.replace(page, report=power.report)  # A sleeping host's capacity counts.
    return Response(msgspec.json.encode(page), media_type="application/json")
