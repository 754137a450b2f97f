"""Build and encode node documents for the API.

Encoding ten thousand nodes for every request would block the agent. A node is therefore re-encoded only when its data
has changed, and the encoder periodically yields to other trio tasks.
"""

import time
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import msgspec
import trio

from cluster.host_status import SLEEP_STATES, HomeStatus
from cluster.hosts import HostProfile
from node.api.framework.services import Services
from node.api.schema.node_documents import (
    Amounts,
    GpuLoadDocument,
    MemberDocument,
    NodeDocument,
    NodeReservationDocument,
    Ratios,
)
from node.api.schema.power_documents import NodePowerDocument
from node.api.schema.render import to_document
from node.driver.cordons import Cordon
from node.peers.dependents import Dependents
from node.peers.gossip import GossipService
from scheduler.model.gpu_packing import as_gpu_fractions, as_whole_gpus
from scheduler.model.gpus import visible_extra
from scheduler.model.power import HostPower, PowerRequest, PowerState
from scheduler.model.report import Outlook, Report
from scheduler.model.resources import Resources
from scheduler.model.settings import Partition, Reservation
from scheduler.placement.fit import first_unmet
from scheduler.placement.requirements import FAILOVER_LABEL, failover_host
from scheduler.queries.views import NodeStatus

ENCODE_BATCH_SIZE = 200
LISTED_AFTER_REMOVAL_S = 30 * 86_400.0
Reservations = Mapping[str, tuple[NodeReservationDocument, ...]]
_UNKNOWN = Report(node="", number=0, boot_epoch=0, sequence=0, capacity=Resources(), allocatable=Resources())
_LEAVING = (PowerState.DRAINING, PowerState.DRAINED, PowerState.STOPPING)
_UNKNOWN_HOST = HostProfile(api_address="", gossip_address=("", 0))


class NodeFacts(NamedTuple):
    name: str
    number: int
    state: str
    leads: bool
    address: str
    report: Report
    reservations: tuple[NodeReservationDocument, ...]
    partitions: Mapping[str, Partition]
    """All partitions of the cluster."""
    home: HomeStatus
    failed_host: HostProfile | None
    """The node's own host, if the other facts describe a failover agent."""
    power: HostPower | None
    cordon: Cordon | None
    was_cordoned: bool
    """Whether the record of an absent host has a cordon. Its last report accepts no tasks in any case."""


def archived_homes(services: Services, job_homes: Collection[str] | None = None) -> list[str]:
    """Return the removed and sleeping hosts whose finished jobs a job list must read from etcd.

    `job_homes` are the home nodes of the jobs that were requested by ID. Other lists include a host's jobs for
    at most `LISTED_AFTER_REMOVAL_S`, and only until the archive has them, because they read each such ledger.
    """

    def is_listed(name: str, removed_unix_s: float) -> bool:
        if job_homes is not None:
            return name in job_homes
        archive = services.jobs.archive
        is_in_archive = archive is not None and archive.catalogue.removals.get(name) == removed_unix_s
        return removed_unix_s > since_unix_s and not is_in_archive

    removed = services.hosts.records.removed()
    present = services.homes.states() if removed else {}
    since_unix_s = time.time() - LISTED_AFTER_REMOVAL_S
    homes = [name for name, host in removed.items() if name not in present and is_listed(name, host.since_unix_s)]
    dormant = services.hosts.records.dormant()
    if job_homes is not None:
        return homes + [name for name in dormant if name in job_homes]
    activity = services.jobs.activity
    return homes + [name for name in dormant if activity is None or activity.has_had_jobs(name)]


def dependents(services: Services) -> Dependents:
    """Return a client that queries the reachable nodes for workloads, and reports the others as silent."""
    reachable, unreachable, _ = services.homes.others()
    return Dependents(services.peers, lambda: reachable, lambda: unreachable)


def document(services: Services, name: str) -> NodeDocument | None:
    """Return the document for a node, or None if the node is unknown."""
    node = services.jobs.machine.node_status(name)
    if node is None:
        return None
    leader = services.jobs.machine.leader
    return _document(_facts(services, node, leader, _reservations(services), _partitions(services)))


async def encode_all(services: Services) -> bytes:
    """Return all known nodes as a JSON array."""
    leader = services.jobs.machine.leader
    cache = services.encoded_nodes
    encoded_count = 0
    reservations = _reservations(services)
    partitions = _partitions(services)
    new_cache: dict[str, tuple[object, bytes]] = {}
    for node in services.jobs.machine.nodes():
        facts = _facts(services, node, leader, reservations, partitions)
        cached_facts, text = cache.get(node.name, (None, b""))
        if cached_facts != facts:
            cached_facts = facts
            text = msgspec.json.encode(_document(facts))
            encoded_count += 1
            if encoded_count % ENCODE_BATCH_SIZE == 0:
                await trio.lowlevel.checkpoint()
        new_cache[node.name] = cached_facts, text
    cache.clear()
    cache.update(new_cache)
    return b"[" + b",".join([text for _, text in new_cache.values()]) + b"]"


def _reservations(services: Services) -> Reservations:
    """Return the current and future reservations of each node, earliest first."""
    by_node: dict[str, tuple[NodeReservationDocument, ...]] = {}
    reservations = [
        (name, setting) for name, setting in services.jobs.machine.settings() if isinstance(setting, Reservation)
    ]
    for name, reservation in sorted(reservations, key=lambda pair: pair[1].start_unix_s):
        if reservation.end_unix_s > time.time():
            reservation_name = name.partition("/")[2]
            window = NodeReservationDocument(
                name=reservation_name, start_unix_s=reservation.start_unix_s, end_unix_s=reservation.end_unix_s
            )
            by_node |= {node: (*by_node.get(node, ()), window) for node in reservation.nodes}
    return by_node


def _partitions(services: Services) -> dict[str, Partition]:
    settings = services.jobs.machine.settings()
    return {key.partition("/")[2]: setting for key, setting in settings if isinstance(setting, Partition)}


def _facts(
    services: Services, node: NodeStatus, leader: str, reservations: Reservations, partitions: Mapping[str, Partition]
) -> NodeFacts:
    name = node.name
    own_address = services.address if name == services.node else ""
    announced = services.peers.address_of(name) or own_address
    host = services.hosts.status(name)
    # The scheduler has a failover agent's last report until the returned host sends its own.
    describes_failover_agent = host.is_taken_over or bool(failover_host(node.report))
    power = services.hosts.records.power.all.get(name)
    report = node.report or _UNKNOWN
    if host.is_asleep and power is not None and power.report is not None:
        report = power.report
        describes_failover_agent = False
    return NodeFacts(
        name=name,
        number=node.number,
        state="failed" if describes_failover_agent and host.is_running else host.state,
        leads=name == leader,
        address=services.hosts.records.api_address(name) or announced,
        report=report,
        reservations=reservations.get(name, ()),
        partitions=partitions,
        home=services.homes.status(name),
        failed_host=_profile(services, name) if describes_failover_agent else None,
        power=power,
        cordon=services.hosts.records.cordons.table.get(name),
        was_cordoned=not host.is_running and _profile(services, name).cordon is not None,
    )


def _profile(services: Services, name: str) -> HostProfile:
    return services.hosts.records.profile(name) or _UNKNOWN_HOST


def members(services: Services, gossip: GossipService) -> list[MemberDocument]:
    """Return the gossip members. Each failover agent is replaced by the failed host whose name it uses."""
    documents = []
    for gossiped in msgspec.convert(gossip.document(), list[MemberDocument]):
        host_id = gossiped.host_id or services.hosts.records.host_id(gossiped.name)
        member = msgspec.structs.replace(gossiped, host_id=host_id)
        status = services.hosts.status(member.name)
        if status.is_taken_over or status.is_asleep:
            host, port = _profile(services, member.name).gossip_address
            member = msgspec.structs.replace(member, state=status.state, host=host, port=port)
        documents.append(member)
    return documents


def _failed_host_report(host: HostProfile, failover_node: str) -> Report:
    """Return a report with a failed host's capacity and labels, and nothing to allocate."""
    labels = (*host.labels, (FAILOVER_LABEL, failover_node)) if failover_node else host.labels
    capacity = Resources(host.cpu_milli, host.memory_bytes, host.extra)
    return msgspec.structs.replace(_UNKNOWN, capacity=capacity, labels=labels, accepting=False)


def _document(facts: NodeFacts) -> NodeDocument:
    failover_node = failover_host(facts.report)
    if facts.state in SLEEP_STATES and facts.home.holder != facts.name:
        failover_node = facts.home.holder
    failed_host = facts.failed_host
    report = _failed_host_report(failed_host, failover_node) if failed_host else facts.report
    if facts.cordon is not None and not (failed_host and facts.cordon.accepting):
        report = facts.cordon.shown_in(report)
    load = report.gpu_load
    closed_for, closed_by, closed_unix_s = report.closed_for
    labels = {**dict(report.labels), "node": facts.name}
    partitions = [
        name for name, partition in facts.partitions.items() if not first_unmet(partition.constraints, labels)
    ]
    return to_document(
        NodeDocument,
        report,
        name=facts.name,
        address=failed_host.api_address if failed_host else facts.address,
        number=facts.number or None,
        state=facts.state,
        condition=_condition(facts, report),
        stand_in=failover_node if facts.home.is_reachable else "",
        capacity=_amounts(report.capacity),
        allocatable=_amounts(report.allocatable),
        committed=_amounts(as_whole_gpus(report.committed)),
        committed_gpus=as_gpu_fractions(report.committed),
        used=_amounts(report.used),
        headroom=_amounts(report.headroom),
        overcommit=Ratios(
            cpu=_ratio(report.committed.cpu_milli, report.allocatable.cpu_milli),
            memory=_ratio(report.committed.memory_bytes, report.allocatable.memory_bytes),
        ),
        permitted=Ratios(cpu=report.cpu_ratio_permille / 1000, memory=report.memory_ratio_permille / 1000),
        labels=dict(report.labels),
        leader=facts.leads,
        closed_for=closed_for,
        suspect=_describe_failing(*report.failing) if report.failing else "",
        closed_by=closed_by,
        drain_deadline_unix_s=report.drain_unix_s,
        closed_unix_s=closed_unix_s,
        withdrawn=visible_extra(Resources(extra=report.withdrawn)),
        gpu_load=load and GpuLoadDocument(load.percent and load.percent / 100, load.memory_bytes, load.watts),
        orphans=dict(report.orphans),
        reservations=facts.reservations,
        partitions=sorted(partitions) or msgspec.UNSET,
        power=_power(facts.power) if facts.power else msgspec.UNSET,
        **_outlook(report.outlook),
    )


def _condition(facts: NodeFacts, report: Report) -> str:
    """Return the words that clients print beside a node's `state`."""
    power = facts.power
    if power is not None and facts.state == "alive" and power.state in _LEAVING:
        return "about to reboot" if power.request is PowerRequest.REBOOT else "about to sleep"
    if report.draining:
        return "draining" if report.containers else "drained"
    if facts.state in ("failed", "left") or facts.failed_host:
        is_cordoned = not facts.cordon.accepting if facts.cordon else facts.was_cordoned
        return "cordoned" if is_cordoned else ""
    if report.trouble:
        return "recent error" if report.accepting else "unhealthy"
    return "" if report.accepting else "cordoned"


def _power(record: HostPower) -> NodePowerDocument:
    return to_document(NodePowerDocument, record, earlier_sleep_s=record.slept_s)


def _outlook(outlook: Outlook | None) -> dict[str, Any]:
    """Return the document fields for a node's usage prediction. A node that has not reported has none."""
    if outlook is None:
        return {}
    learns = {"cpu": outlook.learns_cpu, "memory": outlook.learns_memory}
    return {
        "peak": _amounts(outlook.peak),
        "sure": outlook.confidence_permille / 1000,
        "learns": [name for name, is_learned in learns.items() if is_learned],
        "pressure": {name: share / 100 for name, share in zip(("cpu", "memory", "io"), outlook.pressure, strict=False)},
    }


def _amounts(resources: Resources) -> Amounts:
    extra = {name: count for name, count in visible_extra(resources).items() if count}
    return Amounts(cpu_milli=resources.cpu_milli, memory_bytes=resources.memory_bytes, extra=extra)


def _ratio(committed: int, allocatable: int) -> float:
    return round(committed / allocatable, 3) if allocatable else 0.0


def _describe_failing(failed: int, succeeded: int) -> str:
    return f"{failed:,} tasks of an array failed here in a row, while {succeeded:,} others succeeded"
