"""Endpoints to show the cluster's fault tolerance, configure high availability, and recover from a loss of quorum."""

from typing import Annotated

import msgspec

from cluster.gossip.links import BrokenLink
from node.api.framework.parameters import YES, Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.ledger.managed_etcd.ha_status import MemberStatus
from node.ledger.managed_etcd.high_availability import HighAvailability
from node.network.peer_networks import KEY as NETWORK_KEY
from node.network.remote.status import overlapping_nodes
from node.peers.gossip import GossipService
from node.peers.links import find_broken_links
from node.version.monitor import VersionMonitor, VersionStatus
from scheduler.model.notice import NoticeKind


class ProtectionOrder(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to turn high availability on or off.

    `hosts` lists the etcd members, which are chosen automatically if it is omitted.
    """

    protected: bool
    hosts: Annotated[tuple[str, ...], msgspec.Meta(max_length=5)] = ()


class ClusterDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The fault tolerance of the cluster.

    - `protected`: whether the cluster is highly available.
    - `decided`: whether high availability has ever been turned on or off.
    - `unprotected`: the home nodes whose jobs would be lost with their host.
    - `moving`: the home nodes whose records are being migrated.
    - `own_etcd`: the home nodes whose records are in an external etcd from their configuration.
    - `away`: the hosts that have failed or whose agent is stopped.
    - `joining`: the hosts that are becoming etcd members, while there are fewer than three.
    - `ineligible`: the reasons why reachable hosts cannot become etcd members.
    - `version`: the cluster version. It is null while the agent waits for etcd.
    - `archived_jobs`: the number of jobs in the archive, if it has any.
    - `archive_copies`: on request, the number of reachable copies that every archived job has.
    - `overlapping_pools`: pairs of routed nodes whose container networks overlap, if there are any.
    - `broken_links`: on request, the pairs of running hosts that cannot communicate directly, if there are any.
    """

    name: str
    protected: bool
    hosts_that_may_be_lost: int
    decided: bool
    members: tuple[MemberStatus, ...]
    unprotected: tuple[str, ...]
    moving: tuple[str, ...]
    own_etcd: tuple[str, ...]
    away: tuple[str, ...]
    joining: tuple[str, ...]
    ineligible: dict[str, str]
    version: VersionStatus | None = None
    archived_jobs: int | msgspec.UnsetType = msgspec.UNSET
    archive_copies: int | msgspec.UnsetType = msgspec.UNSET
    overlapping_pools: list[list[str]] | msgspec.UnsetType = msgspec.UNSET
    broken_links: list[BrokenLink] | msgspec.UnsetType = msgspec.UNSET


class RecoveryDocument(msgspec.Struct, frozen=True):
    """The etcd member whose data a recovery keeps, and the unresponsive members that it gives up."""

    survivor: str
    lost: list[str]


@route(
    "GET /v1/cluster",
    Parameter("copies", YES, "count the copies of the job archive, which calls every node"),
    Parameter("links", YES, "list the broken links between hosts, which calls every node"),
)
async def show(
    context: RequestContext, *, protection: HighAvailability, monitor: VersionMonitor, gossip: GossipService
) -> ClusterDocument:
    """Show how many host failures the cluster tolerates."""
    document = cluster_document(context.services.cluster, protection)
    counts_copies = context.declares("copies") and context.flag("copies")
    archive = context.services.jobs.archive
    if archive is not None and (segments := archive.catalogue.segments()):
        document = msgspec.structs.replace(document, archived_jobs=sum(segment.jobs for segment in segments))
        if counts_copies:
            jobs_by_copies = await archive.segments.jobs_by_copies(context.services.hosts.records.unfit_for_storage())
            document = msgspec.structs.replace(document, archive_copies=min(jobs_by_copies))
    statuses = {member.name: gossip.state_of(member.name).get(NETWORK_KEY, b"") for member in gossip.members()}
    pairs = overlapping_nodes(statuses)
    if pairs:
        document = msgspec.structs.replace(document, overlapping_pools=pairs)
    if context.declares("links") and context.flag("links"):
        links = await find_broken_links(context.services.peers, context.services.hosts.others().reachable)
        document = msgspec.structs.replace(document, broken_links=links or msgspec.UNSET)
    return msgspec.structs.replace(document, version=monitor.status())


def cluster_document(name: str, protection: HighAvailability) -> ClusterDocument:
    status = msgspec.structs.asdict(protection.status())
    return ClusterDocument(name=name, decided=protection.place.now.version > 0, **status)


@route("POST /v1/cluster/protection", admins="configure high availability")
async def order(
    context: RequestContext,
    body: ProtectionOrder,
    *,
    protection: HighAvailability,
    monitor: VersionMonitor,
    gossip: GossipService,
) -> ClusterDocument:
    """Turn high availability on or off. With it, jobs survive the loss of their home node."""
    if body.protected:
        await protection.protect(body.hosts)
    else:
        await protection.release()
    storage = "replicated" if body.protected else "stored only on their home node"
    context.record_event(NoticeKind.SETTING_CHANGED, f"job records are now {storage}")
    return await show(context, protection=protection, monitor=monitor, gossip=gossip)


@route("GET /v1/cluster/recovery", admins="recover the cluster from a loss of quorum")
async def recovery_plan(context: RequestContext, *, protection: HighAvailability) -> RecoveryDocument:
    """Show what a recovery would do, without starting it."""
    return RecoveryDocument(*await protection.plan_recovery())


@route("POST /v1/cluster/recovery", admins="recover the cluster from a loss of quorum")
async def recover(
    context: RequestContext, *, protection: HighAvailability, monitor: VersionMonitor, gossip: GossipService
) -> ClusterDocument:
    """Recover after a majority of the etcd members has been lost permanently."""
    await protection.recover()
    context.record_event(NoticeKind.SETTING_CHANGED, "recovered the job records without the lost hosts")
    return await show(context, protection=protection, monitor=monitor, gossip=gossip)
