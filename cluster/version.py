"""Decide when the cluster's active version rises. This module is pure.

The design follows etcd and CockroachDB. The version rises when every host that is not retired runs an agent that
supports the next one, unless an operator holds it. An unreachable host blocks the rise even if it was upgraded, because
it may be in the middle of a rollback.

One host proposes the rise, and asks every host for its consent first. Gossip alone is not enough, because it can show
an agent that has just stopped, and because a hold may not have reached the proposer yet.
"""

import enum
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

UNDECIDED: Final = 0
"""The active version of a new host that has not yet found out whether it joins a cluster or founds one."""


class AgentVersion(NamedTuple):
    """The versions that a reachable host's agent announces."""

    supported: int
    """The highest version that the agent supports."""
    active: int


class Blocker(enum.StrEnum):
    """The reason why a host keeps the version from rising."""

    NOT_UPGRADED = "not_upgraded"
    UNREACHABLE = "unreachable"


class Step(enum.Enum):
    """The next thing that a host does about the version."""

    WAIT = enum.auto()
    JOIN = enum.auto()
    """Adopt the previous version, which the cluster of a new host has."""
    PROPOSE = enum.auto()
    """Ask all hosts for their consent, and rise if they give it."""
    RISE = enum.auto()


@dataclass(frozen=True, kw_only=True, slots=True)
class VersionView:
    """One host's view of the cluster. `agents` holds the reachable hosts, including this one."""

    me: str
    agents: Mapping[str, AgentVersion]
    hosts: Collection[str]
    """The hosts that are not retired. Reachable hosts count even if they are missing here."""
    held: bool = False
    recorded: int = UNDECIDED
    """The version in the cluster's store."""
    is_founder: bool = False
    """Whether this host may found a cluster without having seen another host."""

    def blockers(self) -> dict[str, Blocker]:
        """Return the hosts that keep the version from rising to the highest one that this host supports."""
        target = self.agents[self.me].supported
        blockers = {name: Blocker.UNREACHABLE for name in self.hosts if name not in self.agents}
        blockers |= {name: Blocker.NOT_UPGRADED for name, agent in self.agents.items() if agent.supported < target}
        return dict(sorted(blockers.items()))

    def next_step(self) -> Step:
        target, active = self.agents[self.me]
        if active >= target:
            return Step.WAIT
        blockers = self.blockers()
        if self.recorded >= target:
            return Step.RISE
        # A host that was reinstalled without seeds founds a cluster of its own. It must not lock out older agents.
        if any(agent.active >= target for agent in self.agents.values()) and not self._has_older_host(blockers):
            return Step.RISE
        if active == UNDECIDED:
            return self._first_step()
        if not blockers and not self.held and self.me == min(self.agents):
            return Step.PROPOSE
        return Step.WAIT

    def _has_older_host(self, blockers: Mapping[str, Blocker]) -> bool:
        return any(blockers.get(name) is Blocker.NOT_UPGRADED for name in self.hosts)

    def _first_step(self) -> Step:
        me = self.agents[self.me]
        # Another host has already decided, or is new too but runs the previous release.
        if self.held or any(
            agent.active != UNDECIDED or agent.supported < me.supported for agent in self.agents.values()
        ):
            return Step.JOIN
        return Step.RISE if self.is_founder or len(self.agents) > 1 else Step.WAIT
