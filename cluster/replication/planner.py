"""Plan the membership of the cluster's etcd, one step at a time.

etcd has three members, or five in clusters of ten or more hosts, spread over racks. A member is replaced only if its
host is permanently gone or has been unresponsive for a long time.

A replacement first joins as a non-voting learner. An unresponsive old member is removed before the learner is promoted,
because every vote counts then. A healthy old member is removed afterwards. No step reduces the failure tolerance, and
no step is taken without a quorum.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence

import msgspec

MEMBERS = 3
MEMBERS_LARGE = 5
LARGE_CLUSTER_HOSTS = 10
LARGE_CLUSTER_HOSTS_MIN = 7
"""etcd grows to five members at the first host count, and shrinks back below the second."""
LOST_S = 10.0
"""How long a host and etcd may disagree about a member before it counts as lost."""
LEARNER_TIMEOUT_S = 120.0
"""How long a learner may be unresponsive before another host is tried."""


class CandidateHost(msgspec.Struct, frozen=True):
    """A host that can run an etcd member."""

    name: str
    rack: str | None = ""
    """None if the rack is unknown. Such a host is never replaced to improve the spread."""
    alive: bool = True
    leaving: bool = False
    """Whether the host has been drained for a long time."""
    failed_recently: bool = False
    """Whether a learner recently failed to start on the host. Such a host is chosen last."""
    awaits_reboot: bool = False
    """Whether a reboot of the host is unfinished. Other hosts are preferred as new members."""
    cost: int = 0
    """The cost of keeping the host awake. It is 0 if the host never sleeps."""


class EtcdMember(msgspec.Struct, frozen=True):
    """A member of etcd."""

    id: str
    host: str
    is_learner: bool = False
    """Whether the member is a non-voting learner."""
    caught_up: bool = False
    """Whether the member has caught up with the leader's log."""
    silent_s: float = 0.0
    """How long the member has been unresponsive or without a leader."""
    lost: bool = False
    """Whether the member's host is alive but does not have the member's data."""
    retiring: bool = False
    """Whether the member's host is leaving permanently. It is removed even if no host can replace it."""


class Add(msgspec.Struct, frozen=True):
    """Add a learner on a host."""

    host: str


class Promote(msgspec.Struct, frozen=True):
    """Promote a learner to a voting member."""

    member: EtcdMember


class Remove(msgspec.Struct, frozen=True):
    """Remove a member."""

    member: EtcdMember


type Step = Add | Promote | Remove


def quorum(members: int) -> int:
    """Return the quorum size for a number of members."""
    return members // 2 + 1


def failure_tolerance(members: int, healthy: int) -> int:
    """Return how many more members can fail. A negative result means that the quorum is lost."""
    return healthy - quorum(members)


def choose_members(
    hosts: Iterable[CandidateHost],
    present: Collection[str] = (),
    requested: Collection[str] = (),
    absent_spares: int = 0,
    learners: Collection[str] = (),
) -> list[str]:
    """Return the hosts that should be members.

    Hosts that an operator `requested` come first. Racks, costs and current membership follow in that order. Hosts
    without a rack count as one rack. `absent_spares` hosts may return soon, and prevent etcd from shrinking. Voters
    come before `learners`, so that the replacement for a member that has returned displaces no other member.
    """
    eligible = sorted(hosts, key=lambda host: host.name)
    threshold = LARGE_CLUSTER_HOSTS_MIN if len(present) > MEMBERS else LARGE_CLUSTER_HOSTS
    host_count = len(eligible)
    if len(present) >= MEMBERS_LARGE:
        host_count += absent_spares
    if host_count >= threshold or len(requested) >= MEMBERS_LARGE:
        count = MEMBERS_LARGE
    else:
        count = MEMBERS
    chosen: list[CandidateHost] = []
    racks = Counter[str | None]()
    while eligible and len(chosen) < count:
        best = min(
            eligible,
            key=lambda host: (
                host.failed_recently,
                host.name not in requested,
                racks[host.rack],
                host.cost,
                host.name not in present,
                host.name in learners,
                host.awaits_reboot,
            ),
        )
        eligible.remove(best)
        if best.rack is not None:
            racks[best.rack] += 1
        chosen.append(best)
    return [host.name for host in chosen]


def next_step(
    hosts: Iterable[CandidateHost],
    members: Sequence[EtcdMember],
    replace_after_s: float,
    requested: Collection[str] = (),
    absent_spares: int = 0,
) -> Step | None:
    """Return the next membership change, or None if none is needed or possible now.

    A member that has been unresponsive for less than `replace_after_s` is not replaced.
    """
    lost = next((member for member in members if member.lost and member.silent_s > LOST_S), None)
    if lost is not None:
        if lost.is_learner or can_remove(lost, [member for member in members if not member.is_learner]):
            return Remove(lost)
        return None
    silent_s = {member.host: member.silent_s for member in members}
    retiring = {member.host for member in members if member.retiring}

    def is_eligible(host: CandidateHost) -> bool:
        if host.leaving or host.name in retiring:
            return False
        if host.name in silent_s:
            return silent_s[host.name] < replace_after_s
        return host.alive

    eligible = [host for host in hosts if is_eligible(host)]
    learners = [member.host for member in members if member.is_learner]
    desired = choose_members(eligible, silent_s, requested, absent_spares, learners)
    voters = [member for member in members if not member.is_learner]
    outgoing = sorted((member for member in voters if member.host not in desired), key=lambda member: -member.silent_s)
    learner = next((member for member in members if member.is_learner), None)
    if learner is not None:
        return _learner_step(learner, desired, voters, outgoing)
    missing = [name for name in desired if name not in silent_s]
    if missing:
        return Add(missing[0])
    surplus = [member for member in outgoing if member.retiring or len(desired) >= MEMBERS]
    if surplus and can_remove(surplus[0], voters):
        return Remove(surplus[0])
    return None


def _learner_step(
    learner: EtcdMember, desired: Collection[str], voters: Sequence[EtcdMember], outgoing: Sequence[EtcdMember]
) -> Step | None:
    if learner.host not in desired or learner.silent_s > LEARNER_TIMEOUT_S:
        return Remove(learner)
    if not learner.caught_up or learner.silent_s:
        return None
    if outgoing and outgoing[0].silent_s:
        return Remove(outgoing[0]) if can_remove(outgoing[0], voters) else None
    if failure_tolerance(len(voters) + 1, _count_healthy(voters) + 1) >= 0:
        return Promote(learner)
    return None


def can_remove(member: EtcdMember, voters: Sequence[EtcdMember]) -> bool:
    """Return whether etcd has a quorum both before and after the removal of a voting member."""
    remaining = [voter for voter in voters if voter != member]
    return (
        failure_tolerance(len(voters), _count_healthy(voters)) >= 0
        and failure_tolerance(len(remaining), _count_healthy(remaining)) >= 0
    )


def _count_healthy(voters: Iterable[EtcdMember]) -> int:
    return sum(not member.silent_s for member in voters)
