"""Decides which hosts are members of the cluster's etcd, one step at a time. Pure.

Three members, five from ten hosts on, spread over racks. A member stays for as long as its host does; one whose host is
gone for good, or was silent for long, gives its place to another. A newcomer learns first, without a vote. Then the one
that it replaces goes: before it has its vote if that one is silent, for then each vote counts, and after it if it is
well. So no step leaves fewer members to lose than there were, and none is made while etcd could not decide it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import TypeAlias

import msgspec

MEMBERS, MEMBERS_LARGE = 3, 5
LARGE_CLUSTER_HOSTS, LARGE_CLUSTER_HOSTS_MIN = 10, 7
"""From the first on there are more members; they stay until there are fewer hosts than the second."""
LOST_S = 10.0
"""So long what a host and etcd say of a member may differ."""
LEARNER_TIMEOUT_S = 120.0
"""So long a newcomer may be silent before another one is tried."""


class CandidateHost(msgspec.Struct, frozen=True):
    """A host of the cluster that can run a member. `leaving`: it is drained for good."""

    name: str
    rack: str = ""
    alive: bool = True
    leaving: bool = False


class EtcdMember(msgspec.Struct, frozen=True):
    """A member as etcd lists it. `silent_s`: for how long it has not answered; `learned`: it knows what others do;
    `lost`: its host is there, and knows nothing of it.
    """

    id: str
    host: str
    is_learner: bool = False
    caught_up: bool = False
    silent_s: float = 0.0
    lost: bool = False


class Add(msgspec.Struct, frozen=True):
    """Have a host begin as a member without a vote."""

    host: str


class Promote(msgspec.Struct, frozen=True):
    """Give a member its vote."""

    member: EtcdMember


class Remove(msgspec.Struct, frozen=True):
    """Have a member end."""

    member: EtcdMember


Step: TypeAlias = Add | Promote | Remove


def quorum(members: int) -> int:
    """Return how many members have to agree."""
    return members // 2 + 1


def failure_tolerance(members: int, healthy: int) -> int:
    """Return how many more members may be lost; below 0 nothing can be written."""
    return healthy - quorum(members)


def choose_members(
    hosts: Iterable[CandidateHost], present: Collection[str] = (), requested: Collection[str] = ()
) -> list[str]:
    """Return which of these hosts should be members; `asked`: an operator named them, which counts most.

    Racks count more than who is a member by now. Hosts without a rack count as one.
    """
    eligible = sorted(hosts, key=lambda host: host.name)
    threshold = LARGE_CLUSTER_HOSTS_MIN if len(present) > MEMBERS else LARGE_CLUSTER_HOSTS
    count = MEMBERS_LARGE if len(eligible) >= threshold or len(requested) >= MEMBERS_LARGE else MEMBERS
    chosen: list[CandidateHost] = []
    racks = Counter[str]()
    while eligible and len(chosen) < count:
        best = min(eligible, key=lambda host: (host.name not in requested, racks[host.rack], host.name not in present))
        eligible.remove(best)
        racks[best.rack] += 1
        chosen.append(best)
    return [host.name for host in chosen]


def next_step(
    hosts: Iterable[CandidateHost],
    members: Sequence[EtcdMember],
    replace_after_s: float,
    requested: Collection[str] = (),
) -> Step | None:
    """Return what to do next, or None where all is as it should be, or has to wait.

    A member that is silent for less than `away_max_s` keeps its place.
    """
    lost = next((member for member in members if member.lost and member.silent_s > LOST_S), None)
    if lost is not None:
        return (
            Remove(lost)
            if lost.is_learner or _can_remove(lost, [each for each in members if not each.is_learner])
            else None
        )
    silent_s = {member.host: member.silent_s for member in members}
    eligible = [
        host
        for host in hosts
        if not host.leaving and (silent_s[host.name] < replace_after_s if host.name in silent_s else host.alive)
    ]
    desired = choose_members(eligible, silent_s, requested)
    voters = [member for member in members if not member.is_learner]
    outgoing = sorted((each for each in voters if each.host not in desired), key=lambda each: -each.silent_s)
    learner = next((member for member in members if member.is_learner), None)
    if learner is not None:
        return _learner_step(learner, desired, voters, outgoing)
    missing = [name for name in desired if name not in silent_s]
    if missing:
        return Add(missing[0])
    if outgoing and len(desired) >= MEMBERS and _can_remove(outgoing[0], voters):
        return Remove(outgoing[0])
    return None


def _learner_step(
    learner: EtcdMember, desired: Collection[str], voters: Sequence[EtcdMember], outgoing: Sequence[EtcdMember]
) -> Step | None:
    if learner.host not in desired or learner.silent_s > LEARNER_TIMEOUT_S:
        return Remove(learner)
    if not learner.caught_up or learner.silent_s:
        return None
    if outgoing and outgoing[0].silent_s:
        return Remove(outgoing[0]) if _can_remove(outgoing[0], voters) else None
    return Promote(learner) if failure_tolerance(len(voters) + 1, _count_healthy(voters) + 1) >= 0 else None


def _can_remove(member: EtcdMember, voters: Sequence[EtcdMember]) -> bool:
    remaining = [each for each in voters if each != member]
    return (
        failure_tolerance(len(voters), _count_healthy(voters)) >= 0
        and failure_tolerance(len(remaining), _count_healthy(remaining)) >= 0
    )


def _count_healthy(voters: Iterable[EtcdMember]) -> int:
    return sum(not member.silent_s for member in voters)
