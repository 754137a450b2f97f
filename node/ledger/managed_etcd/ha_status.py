"""What each node gossips of the protected ledger, and what follows from all nodes' cards together.

Nodes of versions that know no such key pass it on without reading it, and have no card of their own.
"""

from __future__ import annotations

import msgspec

from cluster import InvalidState, Status
from node.base import logs
from node.ledger.managed_etcd.ledger_location import LedgerLocation
from node.ledger.managed_etcd.member_planner import CandidateHost, failure_tolerance
from node.peers.gossip import GossipService
from scheduler.model.errors import BadMessage
from scheduler.model.gossip import REPORT_KEY, decode_gossip
from scheduler.model.report import Report

KEY = "protection"
EXTERNAL_ETCD = "operator's"
"""The record of a home whose configuration names an etcd."""

log = logs.get("protection")


class HaNodeStatus(msgspec.Struct, frozen=True, array_like=True):
    """A node's own. `record`: the id of the etcd that its record is in, "" for its file, None while it moves."""

    place: LedgerLocation = LedgerLocation()
    record: str | None = None
    member_of: str = ""
    """The id of the etcd that it is a member of."""
    serves: bool = False
    """Whether that member is well."""
    port: int = 0
    """Where its member serves, or would."""
    rack: str = ""
    ineligible_reason: str = ""
    """Why it can't be a member."""


_decode = msgspec.msgpack.Decoder(HaNodeStatus).decode


def decode_status(value: bytes | None) -> HaNodeStatus | None:
    """Return a node's card; None for one of an older version, or never heard of."""
    try:
        return None if value is None else _decode(value)
    except msgspec.DecodeError:
        return None


def failover_status(location: LedgerLocation, node: str) -> HaNodeStatus:
    """Return what a node says of a home that it stands in for."""
    return HaNodeStatus(
        location, record=location.etcd, ineligible_reason=f"is lost, and {node} has taken over its jobs"
    )


class MemberStatus(msgspec.Struct, frozen=True):
    """A host that keeps the records. `well`: they can be read and written there; it may be `away` itself."""

    node: str
    well: bool
    away: bool


class ProtectionStatus(msgspec.Struct, frozen=True):
    """How many hosts may be lost without losing a job, as far as this node knows. `unprotected`: homes whose jobs would
    be lost with their host; `moving`: those whose record is on its way to where it belongs; `own_etcd`: those whose
    record is in an etcd that their configuration names; `away`: hosts that are lost, or whose agent is off, also where
    another node carries on their jobs.
    """

    protected: bool
    hosts_that_may_be_lost: int
    members: tuple[MemberStatus, ...]
    unprotected: tuple[str, ...]
    moving: tuple[str, ...]
    own_etcd: tuple[str, ...]
    away: tuple[str, ...]


class HaStatusTable:
    """All nodes' cards, as this one's gossip has them just now."""

    def __init__(self, gossip: GossipService) -> None:
        self._gossip = gossip

    def publish(self, node_status: HaNodeStatus) -> None:
        """Publish this node's."""
        try:
            self._gossip.set_state(KEY, msgspec.msgpack.encode(node_status))
        except InvalidState as error:
            log.error("cannot publish this node's high availability status", why=str(error))

    def of(self, name: str) -> HaNodeStatus | None:
        """Return a node's card; see read_card."""
        return decode_status(self._gossip.state_of(name).get(KEY))

    def all(self) -> dict[str, HaNodeStatus | None]:
        """Return every known node's, that of lost ones included."""
        return {member.name: self.of(member.name) for member in self._gossip.members()}

    def alive(self) -> set[str]:
        """Return the nodes whose own agent can be asked, and not one that stands in for it."""
        alive = {member.name for member in self._gossip.members() if member.state in (Status.ALIVE, Status.SUSPECT)}
        return {name for name in alive if (node_status := self.of(name)) is None or node_status.port}

    def unreachable(self) -> list[str]:
        """Return all others."""
        return sorted(self.all().keys() - self.alive())

    def address_of(self, name: str) -> str:
        """Return the address of a node's host."""
        return next(member.address[0] for member in self._gossip.members() if member.name == name)

    def hosts(self) -> list[CandidateHost]:
        """Return the hosts that can run a member."""
        alive = self.alive()
        return [
            CandidateHost(name, node_status.rack, name in alive, self._is_draining(name))
            for name, node_status in self.all().items()
            if node_status is not None and not node_status.ineligible_reason
        ]

    def _is_draining(self, name: str) -> bool:
        try:
            return decode_gossip(self._gossip.state_of(name)[REPORT_KEY], Report).draining
        except (KeyError, BadMessage):
            return False

    def status(self, location: LedgerLocation) -> ProtectionStatus:
        """Return what all cards mean together."""
        alive, statuses = self.alive(), self.all()
        members = [
            MemberStatus(
                name,
                name in alive and (node_status := statuses.get(name)) is not None and node_status.serves,
                name not in alive,
            )
            for name, _ in (location.members if location.etcd else ())
        ]
        safe = {location.etcd, EXTERNAL_ETCD} - {""}
        unprotected = [
            name for name, node_status in statuses.items() if node_status is None or node_status.record not in safe
        ]
        moving = [
            name
            for name in alive
            if (node_status := statuses[name]) and node_status.record not in (location.etcd, EXTERNAL_ETCD)
        ]
        tolerance = (
            failure_tolerance(len(members), sum(member.well for member in members))
            if members and not unprotected
            else 0
        )
        present = {member.name for member in self._gossip.members() if member.state is not Status.LEFT}
        own_etcd = [
            name for name, node_status in statuses.items() if node_status and node_status.record == EXTERNAL_ETCD
        ]
        return ProtectionStatus(
            protected=bool(location.etcd),
            hosts_that_may_be_lost=max(0, tolerance),
            members=tuple(members),
            unprotected=tuple(sorted(unprotected)),
            moving=tuple(sorted(moving)),
            own_etcd=tuple(sorted(own_etcd)),
            away=tuple(sorted(present - alive)),
        )
