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

MEMBERS, MEMBERS_OF_MANY = 3, 5
MANY_HOSTS, STILL_MANY_HOSTS = 10, 7
"""From the first on there are more members; they stay until there are fewer hosts than the second."""
LOST_S = 10.0
"""So long what a host and etcd say of a member may differ."""
LEARNS_MAX_S = 120.0
"""So long a newcomer may be silent before another one is tried."""


class Host(msgspec.Struct, frozen=True):
    """A host of the cluster that can run a member. `leaving`: it is drained for good."""

    name: str
    rack: str = ""
    alive: bool = True
    leaving: bool = False


class Member(msgspec.Struct, frozen=True):
    """A member as etcd lists it. `silent_s`: for how long it has not answered; `learned`: it knows what others do;
    `lost`: its host is there, and knows nothing of it.
    """

    id: str
    host: str
    learns: bool = False
    learned: bool = False
    silent_s: float = 0.0
    lost: bool = False


class Add(msgspec.Struct, frozen=True):
    """Have a host begin as a member without a vote."""

    host: str


class Promote(msgspec.Struct, frozen=True):
    """Give a member its vote."""

    member: Member


class Remove(msgspec.Struct, frozen=True):
    """Have a member end."""

    member: Member


Step: TypeAlias = Add | Promote | Remove


def quorum(members: int) -> int:
    """Return how many members have to agree."""
    return members // 2 + 1


def spare(members: int, well: int) -> int:
    """Return how many more members may be lost; below 0 nothing can be written."""
    return well - quorum(members)


def choose(hosts: Iterable[Host], present: Collection[str] = (), asked: Collection[str] = ()) -> list[str]:
    """Return which of these hosts should be members; `asked`: an operator named them, which counts most.

    Racks count more than who is a member by now. Hosts without a rack count as one.
    """
    able = sorted(hosts, key=lambda host: host.name)
    many = STILL_MANY_HOSTS if len(present) > MEMBERS else MANY_HOSTS
    count = MEMBERS_OF_MANY if len(able) >= many or len(asked) >= MEMBERS_OF_MANY else MEMBERS
    chosen: list[Host] = []
    racks = Counter[str]()
    while able and len(chosen) < count:
        best = min(able, key=lambda host: (host.name not in asked, racks[host.rack], host.name not in present))
        able.remove(best)
        racks[best.rack] += 1
        chosen.append(best)
    return [host.name for host in chosen]


def next_step(
    hosts: Iterable[Host], members: Sequence[Member], away_max_s: float, asked: Collection[str] = ()
) -> Step | None:
    """Return what to do next, or None where all is as it should be, or has to wait.

    A member that is silent for less than `away_max_s` keeps its place.
    """
    lost = next((member for member in members if member.lost and member.silent_s > LOST_S), None)
    if lost is not None:
        return Remove(lost) if lost.learns or _may_go(lost, [each for each in members if not each.learns]) else None
    silent_s = {member.host: member.silent_s for member in members}
    able = [
        host
        for host in hosts
        if not host.leaving and (silent_s[host.name] < away_max_s if host.name in silent_s else host.alive)
    ]
    wanted = choose(able, silent_s, asked)
    voters = [member for member in members if not member.learns]
    goes = sorted((each for each in voters if each.host not in wanted), key=lambda each: -each.silent_s)
    learner = next((member for member in members if member.learns), None)
    if learner is not None:
        return _with_newcomer(learner, wanted, voters, goes)
    missing = [name for name in wanted if name not in silent_s]
    if missing:
        return Add(missing[0])
    if goes and len(wanted) >= MEMBERS and _may_go(goes[0], voters):
        return Remove(goes[0])
    return None


def _with_newcomer(
    learner: Member, wanted: Collection[str], voters: Sequence[Member], goes: Sequence[Member]
) -> Step | None:
    if learner.host not in wanted or learner.silent_s > LEARNS_MAX_S:
        return Remove(learner)
    if not learner.learned or learner.silent_s:
        return None
    if goes and goes[0].silent_s:
        return Remove(goes[0]) if _may_go(goes[0], voters) else None
    return Promote(learner) if spare(len(voters) + 1, _well(voters) + 1) >= 0 else None


def _may_go(member: Member, voters: Sequence[Member]) -> bool:
    left = [each for each in voters if each != member]
    return spare(len(voters), _well(voters)) >= 0 and spare(len(left), _well(left)) >= 0


def _well(voters: Iterable[Member]) -> int:
    return sum(not member.silent_s for member in voters)
