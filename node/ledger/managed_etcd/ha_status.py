"""Each node's gossiped high availability status, and the cluster-wide status derived from all of them.

Nodes on older versions forward this gossip key without reading it, and publish no status of their own.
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
"""The `record` value of a home node whose configuration specifies an external etcd."""

log = logs.get("protection")


class HaNodeStatus(msgspec.Struct, frozen=True, array_like=True):
    """The high availability status that a node publishes about itself."""

    place: LedgerLocation = LedgerLocation()
    record: str | None = None
    """The ID of the etcd that stores the node's ledger, "" for the local file, or None during a migration."""
    member_of: str = ""
    """The ID of the etcd that the node is a member of."""
    serves: bool = False
    """Whether that member is healthy."""
    port: int = 0
    """The client port that the node's member uses or would use."""
    rack: str = ""
    ineligible_reason: str = ""
    """The reason why the node cannot be a member."""


_decode = msgspec.msgpack.Decoder(HaNodeStatus).decode


def decode_status(value: bytes | None) -> HaNodeStatus | None:
    """Decode a node's status. Return None for a node that is unknown or runs an older version."""
    try:
        return None if value is None else _decode(value)
    except msgspec.DecodeError:
        return None


def failover_status(location: LedgerLocation, node: str) -> HaNodeStatus:
    """Return the status that failover node `node` publishes for a home node that it has taken over."""
    return HaNodeStatus(
        location, record=location.etcd, ineligible_reason=f"is lost, and {node} has taken over its jobs"
    )


class MemberStatus(msgspec.Struct, frozen=True):
    """An etcd member's host.

    `well` means that the member can serve reads and writes, and `away` that the host is unreachable.
    """

    node: str
    well: bool
    away: bool


class ProtectionStatus(msgspec.Struct, frozen=True):
    """The high availability status of the cluster, as seen from this node."""

    protected: bool
    hosts_that_may_be_lost: int
    """The number of hosts that can fail without losing a job."""
    members: tuple[MemberStatus, ...]
    unprotected: tuple[str, ...]
    """The home nodes whose jobs would be lost with their host."""
    moving: tuple[str, ...]
    """The home nodes whose ledger is being migrated."""
    own_etcd: tuple[str, ...]
    """The home nodes whose ledger is in an external etcd."""
    away: tuple[str, ...]
    """The hosts that have failed or whose agent is down, even if another node has taken over their jobs."""


class HaStatusTable:
    """The current high availability status of every node, read from gossip."""

    def __init__(self, gossip: GossipService) -> None:
        self._gossip = gossip

    def publish(self, node_status: HaNodeStatus) -> None:
        """Publish this node's status."""
        try:
            self._gossip.set_state(KEY, msgspec.msgpack.encode(node_status))
        except InvalidState as error:
            log.error("cannot publish this node's high availability status", why=str(error))

    def of(self, name: str) -> HaNodeStatus | None:
        """Return a node's status. See `decode_status`."""
        return decode_status(self._gossip.state_of(name).get(KEY))

    def all(self) -> dict[str, HaNodeStatus | None]:
        """Return the status of every known node, including failed ones."""
        return {member.name: self.of(member.name) for member in self._gossip.members()}

    def alive(self) -> set[str]:
        """Return the nodes whose own agent is reachable. Failover agents do not count."""
        alive = {member.name for member in self._gossip.members() if member.state in (Status.ALIVE, Status.SUSPECT)}
        return {name for name in alive if (node_status := self.of(name)) is None or node_status.port}

    def unreachable(self) -> list[str]:
        """Return the known nodes that `alive` does not include."""
        return sorted(self.all().keys() - self.alive())

    def address_of(self, name: str) -> str:
        """Return the address of a node's host."""
        return next(member.address[0] for member in self._gossip.members() if member.name == name)

    def hosts(self) -> list[CandidateHost]:
        """Return the hosts that can run an etcd member."""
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
        """Return the cluster-wide status."""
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
