"""Reconcile etcd's member list with the hosts that gossip reports.

The agent on the etcd leader's host runs the reconciler. Each round compares the two lists and returns at most one
change. etcd performs the change through its own log, so a reconciler without a quorum cannot change anything.
"""

from collections.abc import Collection, Mapping, Sequence

import msgspec

from cluster.replication.durations import DurationTracker
from cluster.replication.model import (
    EtcdMembership,
    HostView,
    LedgerLocation,
    ListedMember,
    MemberProbe,
    describe_fault,
    version_conflict,
)
from cluster.replication.planner import LOST_S, Add, CandidateHost, EtcdMember, Promote, Remove, next_step

CAUGHT_UP_FRACTION = 0.9
"""Fraction of the leader's log that a learner needs before promotion. etcd uses the same threshold."""
UNKNOWN_HOST_S = 60.0
"""How long a member's host may be absent from gossip, for example after a power failure, before it is replaced.

A member that still responds gets the same time as one on an unreachable host.
"""
RETRY_HOST_S = 30.0
AVOID_HOST_S = 600.0
"""After a learner has failed, its host is not tried for the first duration, and is tried last for the second."""


class UpdateAddress(msgspec.Struct, frozen=True):
    """Change a member's peer URL to its host's current address."""

    member: EtcdMember
    peer_url: str


class TransferLeadership(msgspec.Struct, frozen=True):
    """Make `member` the leader. Removing the current leader directly would pause writes for an election."""

    member: EtcdMember


type Change = Add | Promote | Remove | UpdateAddress | TransferLeadership


class ClusterView(msgspec.Struct, frozen=True):
    """The input of one round."""

    location: LedgerLocation
    hosts: Mapping[str, HostView]
    members: Sequence[ListedMember]
    probes: Mapping[str, MemberProbe]
    """The responses of the members by ID. Unresponsive members are absent."""
    leader: MemberProbe
    retiring: Collection[str] = ()
    """The IDs of the members whose hosts are leaving permanently."""
    rebooting: Collection[str] = ()
    """The hosts with an unfinished reboot. Neither their drain nor their failover means that they are gone."""
    costs: Mapping[str, int] = {}
    """See `CandidateHost.cost`."""


class Reconciler:
    """Plans membership changes. A host may be unreachable or draining for `replace_after_s` before it is replaced."""

    def __init__(self, replace_after_s: float) -> None:
        self._replace_after_s = replace_after_s
        self._silent = DurationTracker()
        self._drained = DurationTracker()
        self._unknown = DurationTracker()
        self._absent = DurationTracker()
        self._learner_failed_s: dict[str, float] = {}
        self._requested: tuple[str, ...] = ()

    def step(self, now_s: float, view: ClusterView) -> Change | None:
        """Return the next change, or None if none is needed or safe now."""
        if view.location.asked != self._requested:  # An operator has chosen hosts, possibly after repairing them.
            self._requested = view.location.asked
            self._learner_failed_s = {}
        members = self._members(now_s, view)
        for listed, member in zip(view.members, members, strict=True):
            host = view.hosts.get(member.host)
            is_url_unused = host is not None and _member_at(host.peer_url, view, members) is None
            if host and host.alive and is_url_unused and _has_data(host, listed, view.location):
                return UpdateAddress(member, host.peer_url)
        candidates = self._candidates(now_s, view, members)
        absent_spares = self._count_absent_spares(now_s, view, members)
        step = next_step(candidates, members, self._replace_after_s, view.location.asked, absent_spares)
        match step:
            case Add(name) if holder := _member_at(view.hosts[name].peer_url, view, members):
                # etcd requires unique URLs. The old member cannot return, because another host has its address.
                marked_members = [msgspec.structs.replace(peer, lost=peer is holder) for peer in members]
                return next_step(hosts=(), members=marked_members, replace_after_s=0.0)
            case Promote(member):
                self._learner_failed_s.pop(member.host, None)
            case Remove(member) if member.is_learner and member.silent_s:
                self._learner_failed_s[member.host] = now_s
            case Remove(member) if member.id == view.leader.id:
                healthy_voters = [
                    peer for peer in members if peer is not member and not (peer.is_learner or peer.silent_s)
                ]
                voters_with_agent = [
                    peer for peer in healthy_voters if peer.host in view.hosts and view.hosts[peer.host].alive
                ]
                return TransferLeadership(voters_with_agent[0]) if voters_with_agent else step
        return step

    def _members(self, now_s: float, view: ClusterView) -> list[EtcdMember]:
        # A member that is cut off from its peers still responds to probes, but has no leader.
        following = {member_id for member_id, probe in view.probes.items() if probe.leader}
        silent_s = self._silent.update(now_s, [member.id for member in view.members if member.id not in following])
        members = []
        for listed in view.members:
            name = host_of(listed, view.hosts)
            probe = view.probes.get(listed.id)
            host = view.hosts.get(name)
            is_reporting = host is not None and host.alive and host.status is not None
            members.append(
                EtcdMember(
                    id=listed.id,
                    host=name,
                    is_learner=listed.is_learner,
                    caught_up=probe is not None and probe.index >= CAUGHT_UP_FRACTION * view.leader.index,
                    silent_s=silent_s.get(listed.id, 0.0),
                    lost=bool(listed.name and host and is_reporting and not _has_data(host, listed, view.location)),
                    retiring=listed.id in view.retiring,
                )
            )
        return members

    def _count_absent_spares(self, now_s: float, view: ClusterView, members: Sequence[EtcdMember]) -> int:
        """Return the number of hosts without a member whose agents may only be restarting."""
        absent = {name for name, host in view.hosts.items() if not host.alive or host.status is None}
        absent_s = self._absent.update(now_s, sorted(absent - {member.host for member in members}))
        return sum(age_s < self._replace_after_s for age_s in absent_s.values())

    def _candidates(self, now_s: float, view: ClusterView, members: Sequence[EtcdMember]) -> list[CandidateHost]:
        member_hosts = {member.host for member in members}
        versions = [probe.version for probe in view.probes.values() if not probe.is_learner]
        draining = [name for name, host in view.hosts.items() if host.draining and name not in view.rebooting]
        drained_s = self._drained.update(now_s, draining)
        unknown_s = self._unknown.update(now_s, sorted(member_hosts - view.hosts.keys() - {""}))
        failed_s = {name: at_s for name, at_s in self._learner_failed_s.items() if now_s < at_s + AVOID_HOST_S}
        self._learner_failed_s = failed_s
        expected = {member.host for member in members if member.silent_s < LOST_S or member.host in view.rebooting}
        candidates = []
        for name, age_s in unknown_s.items():
            if age_s < UNKNOWN_HOST_S or (name in expected and age_s < self._replace_after_s):
                candidates.append(CandidateHost(name, rack=None, alive=False))
        for name, host in view.hosts.items():
            # Neither a starting agent nor a failover agent, which has no port, reports anything about the member.
            is_starting = host.status is None and name in member_hosts
            has_only_lost_agent = host.status is not None and not host.status.port and name in expected
            if is_starting or has_only_lost_agent:
                candidates.append(CandidateHost(name, rack=None, alive=False))
                continue
            if host.status is None or host.ineligible_reason:
                continue
            must_wait = name in failed_s and now_s < failed_s[name] + RETRY_HOST_S
            if name in member_hosts or not (must_wait or version_conflict(host.status.etcd_version, versions)):
                leaving = drained_s.get(name, 0.0) > self._replace_after_s
                candidates.append(
                    CandidateHost(name, host.status.rack, host.alive, leaving, name in failed_s, name in view.rebooting)
                )
        return [msgspec.structs.replace(host, cost=view.costs.get(host.name, 0)) for host in candidates]


def _has_data(host: HostView, member: ListedMember, location: LedgerLocation) -> bool:
    """Return whether a host's disk holds a member's data. A member has no ID until it has started once."""
    status = host.status
    return status is not None and status.member_of == location.etcd and status.member_id in ("", member.id)


def _member_at(peer_url: str, view: ClusterView, members: Sequence[EtcdMember]) -> EtcdMember | None:
    for member, listed in zip(members, view.members, strict=True):
        if listed.peer_url == peer_url:
            return member
    return None


def host_of(member: ListedMember, hosts: Mapping[str, HostView]) -> str:
    """Return the name of a member's host, or "" if it is unknown.

    The host whose disk has the member's ID comes first. A member that has not started is identified by its peer URL.
    """
    owners = [name for name, host in hosts.items() if host.alive and host.status and host.status.member_id == member.id]
    if owners and member.name not in owners:
        return owners[0]
    at_address = (name for name, host in hosts.items() if host.alive and host.peer_url == member.peer_url)
    return member.name or next(at_address, "")


def updated_location(location: LedgerLocation, members: Sequence[ListedMember], unix_s: float) -> LedgerLocation:
    """Return a location that lists the voting members. It is `location` itself if they have not changed."""
    voters = {member.name: member.client_url for member in members if member.client_url and not member.is_learner}
    if not voters or tuple(sorted(voters.items())) == location.members:
        return location
    return location.successor(location.etcd, voters, location.asked, unix_s=unix_s)


def learners_to_start(
    location: LedgerLocation, members: Sequence[ListedMember], hosts: Mapping[str, HostView]
) -> dict[str, EtcdMembership]:
    """Return the memberships of the learners that have been added but have not started, by host."""
    urls = {host_of(member, hosts) or member.id: member.peer_url for member in members}
    memberships = {}
    for member in members:
        if member.is_learner and not member.name:
            host = host_of(member, hosts)
            if host:
                memberships[host] = EtcdMembership(location.etcd, location.version, urls, member.id)
    return memberships


def describe_change(change: Change, hosts: Mapping[str, HostView]) -> tuple[str, str]:
    """Return the host that a change concerns, and the text of its event."""
    match change:
        case Add(name):
            return name, "is being added as an etcd member"
        case Promote(member):
            return member.host, "became an etcd member"
        case UpdateAddress(member, peer_url):
            return member.host, f"moved its etcd member to {peer_url}"
        case TransferLeadership(member):
            return member.host, "became the etcd leader"
        case Remove(member):
            return member.host, f"is no longer an etcd member: {_removal_reason(member, hosts.get(member.host))}"


def _removal_reason(member: EtcdMember, host: HostView | None) -> str:
    if member.retiring:
        return "it is leaving the cluster"
    if host is None or not host.alive:
        return "it is unreachable"
    if host.status and host.status.fault:
        return f"it {describe_fault(host.status.fault)}"
    if member.lost:
        return "it lost its etcd data"
    if member.silent_s:
        return "its etcd does not respond"
    return "another host replaces it"
