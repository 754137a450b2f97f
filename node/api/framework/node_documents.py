"""Build and encode node documents for the API.

Encoding ten thousand nodes for every request would block the agent. A node is therefore re-encoded only when its data
has changed, and the encoder periodically yields to other trio tasks.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import msgspec
import trio

from cluster.hosts import HostProfile
from node.api.framework.services import Services
from node.api.schema.documents import Amounts, MemberDocument, NodeDocument, NodeReservationDocument, Ratios
from node.api.schema.render import to_document
from node.peers.dependents import Dependents
from scheduler.model.report import Outlook, Report
from scheduler.model.resources import EXCLUSIVE_CORES, WHOLE_NODE, Resources
from scheduler.model.settings import Reservation
from scheduler.placement.requirements import FAILOVER_LABEL, failover_host
from scheduler.views import NodeStatus

REACHABLE_STATES = ("alive", "suspect")
STATES = ("alive", "suspect", "down", "failed", "left")
ENCODE_BATCH_SIZE = 200
LISTED_AFTER_REMOVAL_S = 30 * 86_400.0
Reservations = Mapping[str, tuple[NodeReservationDocument, ...]]
_UNKNOWN = Report(node="", number=0, boot_epoch=0, sequence=0, capacity=Resources(), allocatable=Resources())
_UNKNOWN_HOST = HostProfile(api_address="", gossip_address=("", 0))


class NodeFacts(NamedTuple):
    name: str
    number: int
    state: str
    leads: bool
    address: str
    report: Report
    reservations: tuple[NodeReservationDocument, ...]
    is_removed: bool
    failed_host: HostProfile | None
    """The node's own host, if the other facts describe a failover agent."""


def is_reachable(services: Services, node: str) -> bool:
    return states(services).get(node) in REACHABLE_STATES


def states(services: Services) -> dict[str, str]:
    """Return the state of every node that requests must reach, from gossip or otherwise from the scheduler.

    A removed host is omitted unless its ledger still has work or an agent responds under its name.
    """
    known = {node.name: _state(node) for node in services.jobs.machine.nodes()} | services.member_states()
    for name, host in services.removed_hosts.items():
        if host.has_work:
            known.setdefault(name, "left")
        elif known.get(name) not in REACHABLE_STATES:
            known.pop(name, None)
    return known


def archived_homes(services: Services, job_homes: Collection[str] | None = None) -> list[str]:
    """Return the removed hosts whose finished jobs a job list must read from etcd.

    `job_homes` are the home nodes of the jobs that were requested by ID. Other lists include a host's jobs for
    at most `LISTED_AFTER_REMOVAL_S`, and only until the archive has them, because they read each such ledger.
    """

    def is_listed(name: str, removed_unix_s: float) -> bool:
        archive = services.jobs.archive
        is_in_archive = archive is not None and archive.catalogue.removals.get(name) == removed_unix_s
        return removed_unix_s > since_unix_s and not is_in_archive

    present, since_unix_s = states(services) if services.removed_hosts else {}, time.time() - LISTED_AFTER_REMOVAL_S
    return [
        name
        for name, host in services.removed_hosts.items()
        if name not in present and (is_listed(name, host.since_unix_s) if job_homes is None else name in job_homes)
    ]


def host_states(services: Services) -> dict[str, str]:
    """Return node states for display.

    A failed host is shown as failed even while a failover node responds under its name.
    """
    lost = (node.name for node in services.jobs.machine.nodes() if failover_host(node.report))
    known = states(services)
    return known | {name: host_state(services, name) for name in lost if name in known}


def _failed_host_state(failover_state: str, is_removed: bool) -> str:
    return "left" if is_removed or failover_state == "left" else "failed"


def other_nodes(services: Services) -> tuple[list[str], list[str]]:
    """Return the names of the other nodes as (reachable, unreachable).

    Nodes that have left count as unreachable, because their containers may keep running during an upgrade.
    """
    other_states = {name: state for name, state in states(services).items() if name != services.node}
    reachable = [name for name, state in other_states.items() if state in REACHABLE_STATES]
    return reachable, [name for name in other_states if name not in reachable]


def dependents(services: Services) -> Dependents:
    """Return a client that queries the reachable nodes for workloads, and reports the others as silent."""
    reachable, unreachable = other_nodes(services)
    return Dependents(services.peers, lambda: reachable, lambda: unreachable)


def other_hosts(services: Services) -> tuple[list[str], list[str]]:
    """Return the same as `other_nodes`, for requests about a node's disk. A failover agent counts as unreachable."""
    reachable, unreachable = other_nodes(services)
    failed = [name for name in reachable if is_taken_over(services, name)]
    missing = [name for name in (*unreachable, *failed) if name not in services.removed_hosts]
    return [name for name in reachable if name not in failed], missing


def is_former_host(services: Services, name: str) -> bool:
    """Return whether a host was removed, or never belonged to this cluster, as after a restore on new hosts."""
    if host_state(services, name) in REACHABLE_STATES:
        return False
    return name in services.removed_hosts or not state_of(services, name)


def is_taken_over(services: Services, name: str) -> bool:
    """Return whether a failover agent responds under a node's name. Such an agent has nothing from the node's disk."""
    if name == services.node:
        return services.is_failover_agent
    node = services.jobs.machine.node_status(name)
    return node is not None and bool(failover_host(node.report))


def host_state(services: Services, name: str) -> str:
    """Return the state of a node's own host, or "" if the node is unknown."""
    state = state_of(services, name)
    return _failed_host_state(state, name in services.removed_hosts) if is_taken_over(services, name) else state


def state_of(services: Services, name: str) -> str:
    """Return the state of a node, or "" if the node is unknown."""
    node = services.jobs.machine.node_status(name)
    return services.member_state(name) or (_state(node) if node is not None else "")


def document(services: Services, name: str) -> NodeDocument | None:
    """Return the document for a node, or None if the node is unknown."""
    node = services.jobs.machine.node_status(name)
    if node is None:
        return None
    return _document(_facts(services, node, services.jobs.machine.leader, _reservations(services)))


async def encode_all(services: Services) -> bytes:
    """Return all known nodes as a JSON array."""
    leader, cache, encoded = services.jobs.machine.leader, services.encoded_nodes, 0
    reservations = _reservations(services)
    texts: dict[str, tuple[object, bytes]] = {}
    for node in services.jobs.machine.nodes():
        facts = _facts(services, node, leader, reservations)
        known = cache.get(node.name)
        if known is None or known[0] != facts:
            known = facts, msgspec.json.encode(_document(facts))
            encoded += 1
            if encoded % ENCODE_BATCH_SIZE == 0:
                await trio.lowlevel.checkpoint()
        texts[node.name] = known
    cache.clear()
    cache.update(texts)
    return b"[" + b",".join([text for _, text in texts.values()]) + b"]"


def _reservations(services: Services) -> Reservations:
    """Return the current and future reservations of each node, earliest first."""
    by_node: dict[str, tuple[NodeReservationDocument, ...]] = {}
    known = [(name, each) for name, each in services.jobs.machine.settings() if isinstance(each, Reservation)]
    for name, value in sorted(known, key=lambda pair: pair[1].start_unix_s):
        if value.end_unix_s > time.time():
            reservation_name = name.partition("/")[2]
            window = NodeReservationDocument(
                name=reservation_name, start_unix_s=value.start_unix_s, end_unix_s=value.end_unix_s
            )
            by_node |= {node: (*by_node.get(node, ()), window) for node in value.nodes}
    return by_node


def _facts(services: Services, node: NodeStatus, leader: str, reservations: Reservations) -> NodeFacts:
    name = node.name
    announced = services.peers.address_of(name) or (services.address if name == services.node else "")
    return NodeFacts(
        name,
        node.number,
        services.member_state(name) or _state(node),
        name == leader,
        services.host_api_address(name) or announced,
        node.report or _UNKNOWN,
        reservations.get(name, ()),
        name in services.removed_hosts,
        _failed_host(services, name, node.report),
    )


def _failed_host(services: Services, name: str, report: Report | None) -> HostProfile | None:
    """Return the profile of a host whose name a failover agent uses, or None for any other host."""
    if failover_host(report) or services.runs_elsewhere(name):
        return services.host_profile(name) or _UNKNOWN_HOST
    return None


def members(services: Services) -> list[MemberDocument]:
    """Return the gossip members. Each failover agent is replaced by the failed host whose name it uses."""
    documents = []
    for gossiped in msgspec.convert(services.members(), list[MemberDocument]):
        member = msgspec.structs.replace(gossiped, host_id=gossiped.host_id or services.host_id(gossiped.name))
        node = services.jobs.machine.node_status(member.name)
        failed_host = _failed_host(services, member.name, node.report if node is not None else None)
        if failed_host is None:
            documents.append(member)
            continue
        host, port = failed_host.gossip_address
        state = _failed_host_state(member.state, member.name in services.removed_hosts)
        documents.append(msgspec.structs.replace(member, state=state, host=host, port=port))
    return documents


def _failed_host_report(host: HostProfile, failover_node: str) -> Report:
    """Return a report with a failed host's capacity and labels, and nothing to allocate."""
    labels = (*host.labels, (FAILOVER_LABEL, failover_node)) if failover_node else host.labels
    capacity = Resources(host.cpu_milli, host.memory_bytes, host.extra)
    return msgspec.structs.replace(_UNKNOWN, capacity=capacity, labels=labels, accepting=False)


def _document(facts: NodeFacts) -> NodeDocument:
    stand_in = failover_host(facts.report)
    failed_host = facts.failed_host
    report = _failed_host_report(failed_host, stand_in) if failed_host else facts.report
    return to_document(
        NodeDocument,
        report,
        name=facts.name,
        address=failed_host.api_address if failed_host else facts.address,
        number=facts.number or None,
        state=_failed_host_state(facts.state, facts.is_removed) if failed_host else facts.state,
        stand_in=stand_in if facts.state in REACHABLE_STATES else "",
        capacity=_amounts(report.capacity),
        allocatable=_amounts(report.allocatable),
        committed=_amounts(report.committed),
        used=_amounts(report.used),
        overcommit=Ratios(
            cpu=_ratio(report.committed.cpu_milli, report.allocatable.cpu_milli),
            memory=_ratio(report.committed.memory_bytes, report.allocatable.memory_bytes),
        ),
        permitted=Ratios(cpu=report.cpu_ratio_permille / 1000, memory=report.memory_ratio_permille / 1000),
        labels=dict(report.labels),
        leader=facts.leads,
        closed_for=report.closed_for[0],
        suspect=_describe_failing(*report.failing) if report.failing else "",
        closed_by=report.closed_for[1],
        closed_unix_s=report.closed_for[2],
        orphans=dict(report.orphans),
        reservations=facts.reservations,
        **_outlook(report.outlook),
    )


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


def _state(node: NodeStatus) -> str:
    """Return the scheduler's state for a node.

    A node that has not been seen since this agent restarted counts as failed.
    """
    return node.state.value if node.state.value in STATES else "failed"


def _amounts(resources: Resources) -> Amounts:
    extra = {name: count for name, count in resources.extra if count and name not in (WHOLE_NODE, EXCLUSIVE_CORES)}
    return Amounts(cpu_milli=resources.cpu_milli, memory_bytes=resources.memory_bytes, extra=extra)


def _ratio(committed: int, allocatable: int) -> float:
    return round(committed / allocatable, 3) if allocatable else 0.0


def _describe_failing(failed: int, succeeded: int) -> str:
    return f"{failed:,} tasks of an array failed here in a row, while {succeeded:,} others succeeded"
