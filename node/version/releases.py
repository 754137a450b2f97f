"""Determine which versions another agent supports. No other module looks at a peer's release.

An agent announces its versions as the range of its gossip protocols.
"""

from cluster import Member
from cluster.gossip.config import GREETING_PROTOCOL
from cluster.gossip.wire import Alive
from cluster.version import UNDECIDED, AgentVersion
from scheduler.model.cluster_version import CURRENT, PREVIOUS, release_name


def version_of(member: Member) -> AgentVersion:
    """Return the versions of a member, which runs this release or the previous one."""
    is_undecided = member.protocol_min == GREETING_PROTOCOL
    return AgentVersion(member.protocol_max, UNDECIDED if is_undecided else member.protocol_min)


def is_mid_upgrade(agent: AgentVersion) -> bool:
    """Return whether an agent runs the previous release, but still uses the formats of the release before that."""
    return agent.supported == PREVIOUS and UNDECIDED < agent.active < PREVIOUS


def is_newer(excluded: Alive) -> bool:
    """Return whether an agent was excluded because its cluster has a version that this release does not support."""
    return excluded.protocol_min > CURRENT


def describe_older_cluster(names: str) -> str:
    return (
        f"Cannot join the cluster: the release on {names} is too old to run beside this one. Upgrade every host to "
        f"release {release_name(PREVIOUS)} first. Alternatively, stop all agents, upgrade every host to this "
        "release, and start them again."
    )


def describe_unfinished_upgrade() -> str:
    return (
        f"Cannot join the cluster: its version has not risen to {PREVIOUS} yet. Install release "
        f"{release_name(PREVIOUS)} on this host again, and finish that upgrade first. `fofoca cluster version` shows "
        "what it is waiting for."
    )


def describe_newer_cluster(excluded: Alive) -> str:
    return (
        f"Cannot join the cluster: it has version {excluded.protocol_min}, and this release supports versions up to "
        f"{CURRENT}. Install the release that runs on {excluded.name}."
    )
