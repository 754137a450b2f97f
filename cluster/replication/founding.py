"""Create the cluster's etcd, recover it from a loss of quorum, and retire one of its hosts."""

import enum
from collections.abc import Mapping, Sequence

from cluster.gossip.errors import ClusterError
from cluster.replication.model import (
    EXTERNAL_ETCD,
    EtcdMembership,
    HostView,
    LedgerLocation,
    ListedMember,
    MemberProbe,
    describe_fault,
)
from cluster.replication.planner import (
    MEMBERS,
    CandidateHost,
    EtcdMember,
    can_remove,
    choose_members,
    failure_tolerance,
)

START_TIMEOUT_S = 60.0
HANDOVER_S = 40.0
"""How long a retiring member waits for the reconciler to add a successor before it removes itself."""


class Refusal(ClusterError):
    """The cluster's state does not allow the requested change."""


class Undecided(Refusal):
    """Several members may have the newest data. This can change once gossip has noticed that hosts have failed."""


class Phase(enum.Enum):
    STARTING = enum.auto()
    """The caller starts a member on each founder."""
    WAITING = enum.auto()
    """The caller probes the founders."""
    SERVING = enum.auto()
    """The caller adopts the new location, which commits the creation."""
    ABORTED = enum.auto()
    """The caller removes the founders' members."""


class Progress(enum.Enum):
    STARTED = enum.auto()
    PENDING = enum.auto()
    ALL_SERVE = enum.auto()
    FAILED = enum.auto()


TRANSITIONS: Mapping[tuple[Phase, Progress], Phase] = {
    (Phase.STARTING, Progress.STARTED): Phase.WAITING,
    (Phase.STARTING, Progress.FAILED): Phase.ABORTED,
    (Phase.WAITING, Progress.PENDING): Phase.WAITING,
    (Phase.WAITING, Progress.ALL_SERVE): Phase.SERVING,
    (Phase.WAITING, Progress.FAILED): Phase.ABORTED,
}


class Founding:
    """The creation of an etcd cluster. No ledger moves before its location is published, so it can always abort."""

    def __init__(
        self, current: LedgerLocation, hosts: Mapping[str, HostView], requested: Sequence[str], etcd: str, unix_s: float
    ) -> None:
        """Choose the founders of the etcd with the ID `etcd`. Raises Refusal if it cannot be created now."""
        self.founders = _choose_founders(hosts, requested)
        urls = {name: hosts[name].client_url for name in self.founders}
        self.location = current.successor(etcd, urls, requested, unix_s=unix_s)
        self.membership = EtcdMembership(etcd, self.location.version, {name: hosts[name].peer_url for name in urls})
        self.phase = Phase.STARTING
        self.error = ""
        self._deadline_s = 0.0

    def on_started(self, now_s: float) -> None:
        self._deadline_s = now_s + START_TIMEOUT_S
        self._advance(Progress.STARTED)

    def on_failure(self, reason: str) -> None:
        self.error = f"etcd does not start on {', '.join(self.founders)}: {reason}"
        self._advance(Progress.FAILED)

    def on_probes(self, now_s: float, probes: Mapping[str, MemberProbe], hosts: Mapping[str, HostView]) -> None:
        """Handle the founders' responses, which are keyed by host."""
        statuses = {name: hosts[name].status for name in self.founders if name in hosts}
        faults = [
            f"{name} {describe_fault(status.fault)}" for name, status in statuses.items() if status and status.fault
        ]
        advice = "see etcd/log in the data directory of each host"
        if all(name in probes and probes[name].serves for name in self.founders):
            self._advance(Progress.ALL_SERVE)
        elif faults:
            self.on_failure(f"{', '.join(faults)}; {advice}")
        elif now_s > self._deadline_s:
            self.on_failure(f"no response within {START_TIMEOUT_S:g} s; {advice}")
        else:
            self._advance(Progress.PENDING)

    def _advance(self, progress: Progress) -> None:
        self.phase = TRANSITIONS[self.phase, progress]


def _choose_founders(hosts: Mapping[str, HostView], requested: Sequence[str]) -> list[str]:
    candidates = [
        CandidateHost(name, host.status.rack)
        for name, host in hosts.items()
        if host.status and host.alive and not host.draining and not host.ineligible_reason
    ]
    founders = choose_members(candidates, requested=requested)
    if len(founders) < MEMBERS:
        reasons = {name: host.ineligible_reason if host.alive else "is unreachable" for name, host in hosts.items()}
        details = "; ".join(f"{name} {reason}" for name, reason in reasons.items() if reason)
        raise Refusal(
            f"Cannot create the etcd cluster: it needs {MEMBERS} hosts, but only {len(founders)} can be used "
            f"({details or 'the cluster has no other nodes'})."
        )
    migrating = [name for name, host in hosts.items() if host.status and host.status.record not in ("", EXTERNAL_ETCD)]
    if migrating:
        raise Refusal(
            f"Cannot create the etcd cluster: the ledgers of {', '.join(migrating)} are still moving back to their "
            "hosts. Try again later."
        )
    if 2 * sum(host.alive for host in hosts.values()) <= len(hosts):
        raise Refusal(
            "Cannot create the etcd cluster: at least half of the nodes are unreachable and may be creating one "
            "too. Try again when they are back."
        )
    return founders


def choose_survivor(location: LedgerLocation, probes: Mapping[str, MemberProbe], hosts: Mapping[str, HostView]) -> str:
    """Return the host that continues alone after a loss of quorum. `probes` is keyed by host. Raises Refusal.

    A member that has restarted without a quorum does not respond to probes, so the age of its data is unknown.
    """
    if not location.etcd or failure_tolerance(len(location.members), len(probes)) >= 0:
        raise Refusal("There is nothing to recover: etcd has not lost its quorum.")
    names = list(dict(location.members))
    statuses = {name: hosts[name].status for name in names if name in hosts and hosts[name].alive}
    restarted = {
        name for name, status in statuses.items() if status and status.member_of == location.etcd and not status.fault
    }
    survivors = sorted(restarted | probes.keys())
    if not survivors:
        raise Refusal(f"Cannot recover etcd: none of its members is reachable ({', '.join(names)}).")
    if len(survivors) > 1 and restarted - probes.keys():
        raise Undecided(
            f"Cannot determine which of {', '.join(survivors)} has the newest data. If etcd does not resume within a "
            "minute, run `fofoca cluster recover --here CONFIG` on the one that was running last."
        )
    return max(survivors, key=lambda name: probes[name].index if name in probes else 0)


class Retirement(enum.Enum):
    DONE = enum.auto()
    WAIT = enum.auto()
    """Mark the member as retiring, so that the reconciler replaces it."""
    REMOVE_SELF = enum.auto()


def retirement_step(
    member_id: str,
    members: Sequence[ListedMember],
    probes: Mapping[str, MemberProbe],
    running_nodes: Sequence[str],
    waited_s: float,
) -> Retirement:
    """Return the next step for a member whose host is leaving permanently.

    `running_nodes` are the other nodes that hold a ledger in this etcd. Raises Refusal if they would lose the quorum.
    """
    if all(member.id != member_id for member in members):
        return Retirement.DONE
    voters = {
        member.id: EtcdMember(member.id, member.name, silent_s=0.0 if member.id in probes else 1.0)
        for member in members
        if not member.is_learner
    }
    is_safe = member_id not in voters or can_remove(voters[member_id], list(voters.values()))
    has_successor = any(member.is_learner and member.id in probes for member in members)
    if running_nodes and (has_successor or waited_s < HANDOVER_S):
        return Retirement.WAIT
    if is_safe:
        return Retirement.REMOVE_SELF
    if len(voters) > 1:
        silent = ", ".join(member.host for member in voters.values() if member.silent_s and member.id != member_id)
        raise Refusal(f"etcd would lose its quorum, because these members do not respond: {silent}. Repair them first.")
    if running_nodes:
        raise Refusal(
            f"it stores the only copy of the job records of {', '.join(running_nodes)}. Start its agent, and run "
            "`fofoca cluster enable-ha --off` first."
        )
    return Retirement.DONE
