"""Each node's gossiped high availability status, and the cluster-wide status derived from all of them."""

from collections.abc import Collection, Mapping

import msgspec

from cluster import InvalidState, Member, Status
from cluster.hosts import Host
from cluster.replication.model import (
    EXCLUDED,
    EXTERNAL_ETCD,
    NO_STATUS,
    HaNodeStatus,
    HostView,
    LedgerLocation,
    describe_fault,
    version_conflict,
)
from cluster.replication.planner import MEMBERS, failure_tolerance
from node.base import logs
from node.config.addresses import join_address
from node.peers.gossip import GossipService
from scheduler.model.errors import BadMessage
from scheduler.model.gossip import REPORT_KEY, decode_gossip
from scheduler.model.report import Report

KEY = "protection"

log = logs.get("protection")


_decode = msgspec.msgpack.Decoder(HaNodeStatus).decode


def decode_status(value: bytes | None) -> HaNodeStatus | None:
    """Decode a node's status. Return None for a node that has not published one."""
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
    problem: str = ""
    """The reason why the member on a reachable host is broken, as a phrase that follows the host's name."""
    lacks_space: bool = False
    """Whether the member's data has nearly reached its quota."""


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
    joining: tuple[str, ...] = ()
    """The hosts that are becoming members, while etcd has fewer than three."""
    ineligible: dict[str, str] = {}
    """The reasons why reachable hosts cannot become members, or should not remain members."""


class HaStatusTable:
    """The current high availability status of every node, read from gossip.

    `removed` is a live view of the removed hosts. They are omitted, unless their ledger still has work.
    `asleep` is one of the hosts that are switched off on purpose.
    """

    def __init__(
        self, gossip: GossipService, removed: Mapping[str, Host] | None = None, asleep: Collection[str] = ()
    ) -> None:
        self._asleep = asleep
        self._gossip = gossip
        self._removed = {} if removed is None else removed

    def _members(self) -> list[Member]:
        return [
            member
            for member in self._gossip.members()
            if member.state <= Status.SUSPECT or member.name not in self._removed or self._removed[member.name].has_work
        ]

    def removed(self) -> set[str]:
        """Return the removed hosts whose own agent is not running."""
        return self._removed.keys() - self.alive()

    def publish(self, node_status: HaNodeStatus) -> None:
        try:
            self._gossip.set_state(KEY, msgspec.msgpack.encode(node_status))
        except InvalidState as error:
            log.error("cannot publish this node's high availability status", why=str(error))

    def of(self, name: str) -> HaNodeStatus | None:
        """Return a node's status. See `decode_status`."""
        return decode_status(self._gossip.state_of(name).get(KEY))

    def all(self) -> dict[str, HaNodeStatus | None]:
        """Return the status of every known node, including failed ones."""
        return {member.name: self.of(member.name) for member in self._members()}

    def alive(self) -> set[str]:
        """Return the nodes whose own agent is reachable. Failover agents do not count."""
        alive = {member.name for member in self._gossip.members() if member.state in (Status.ALIVE, Status.SUSPECT)}
        statuses = {name: self.of(name) for name in alive}
        # `failover_status` has no port.
        return {name for name, status in statuses.items() if status is None or status.port}

    def unreachable(self) -> list[str]:
        """Return the known nodes that `alive` does not include."""
        with_work = (name for name, host in self._removed.items() if host.has_work)
        return sorted({*self.all(), *with_work, *self._asleep} - self.alive())

    def hosts(self) -> dict[str, HostView]:
        """Return every known host, including failed ones."""
        alive = self.alive()
        hosts = {}
        for member in self._members():
            name = member.name
            status = self.of(member.name)
            port = status.port if status else 0
            host, _ = member.address
            client_url = f"https://{join_address(host, port)}"
            peer_url = f"https://{join_address(host, port + 1)}"
            hosts[name] = HostView(name, status, name in alive, self._is_draining(name), client_url, peer_url)
        return hosts

    def _is_draining(self, name: str) -> bool:
        try:
            return decode_gossip(self._gossip.state_of(name)[REPORT_KEY], Report).draining
        except KeyError, BadMessage:
            return False

    def status(self, location: LedgerLocation) -> ProtectionStatus:
        """Return the cluster-wide status."""
        alive = self.alive()
        statuses = self.all()
        published = {name: status for name, status in statuses.items() if status is not None}
        members = []
        if location.etcd:
            members = [_member_status(name, statuses.get(name), is_alive=name in alive) for name, _ in location.members]
        member_names = {member.node for member in members}
        versions = [published[name].etcd_version for name in member_names if name in published]
        candidates = alive - member_names if location.etcd else set()
        reasons = {}
        for name in sorted(candidates & statuses.keys()):
            status = statuses[name]
            if status is None:
                reasons[name] = NO_STATUS
            else:
                reasons[name] = status.ineligible_reason or version_conflict(status.etcd_version, versions)
        for name in sorted(member_names & alive & published.keys()):
            if published[name].ineligible_reason == EXCLUDED:
                reasons[name] = EXCLUDED
        eligible = [name for name, reason in reasons.items() if not reason]
        eligible.sort(key=lambda name: not published[name].member_of)
        replicated_stores = {location.etcd, EXTERNAL_ETCD} - {""}
        # An agent that is starting has no status yet. Its ledger may or may not be in etcd.
        unprotected = [name for name, status in published.items() if status.record not in replicated_stores]
        target_stores = (location.etcd, EXTERNAL_ETCD)
        moving = [name for name, status in published.items() if name in alive and status.record not in target_stores]
        if members and not unprotected and statuses.keys() <= {*published, *self._asleep}:
            tolerance = failure_tolerance(len(members), sum(member.well for member in members))
        else:
            tolerance = 0
        present = {member.name for member in self._gossip.members() if member.state is not Status.LEFT}
        own_etcd = [name for name, status in published.items() if status.record == EXTERNAL_ETCD]
        expected = present | (member_names - statuses.keys())
        return ProtectionStatus(
            protected=bool(location.etcd),
            hosts_that_may_be_lost=max(0, tolerance),
            members=tuple(members),
            unprotected=tuple(sorted(unprotected)),
            moving=tuple(sorted(moving)),
            own_etcd=tuple(sorted(own_etcd)),
            away=tuple(sorted(expected - alive - {*self._removed, *self._asleep})),
            joining=tuple(eligible[: max(0, MEMBERS - len(members))]),
            ineligible={name: reason for name, reason in reasons.items() if reason},
        )


def _member_status(name: str, status: HaNodeStatus | None, *, is_alive: bool) -> MemberStatus:
    if not is_alive or status is None:
        return MemberStatus(name, well=False, away=not is_alive)
    if status.fault:
        problem = describe_fault(status.fault)
    else:
        problem = "" if status.member_of else "has lost its etcd data"
    return MemberStatus(name, status.serves, away=False, problem=problem, lacks_space=status.lacks_space)
