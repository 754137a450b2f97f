"""The records that nodes store and gossip about the managed etcd, and the views that the state machines receive.

A member's identity is its ID in etcd, which is stored on the host's disk. Names and addresses can change.
"""

import enum
from collections.abc import Iterable, Mapping

import msgspec

EXTERNAL_ETCD = "operator's"
"""The `record` value of a home node whose configuration specifies an external etcd."""
NO_STATUS = "has not reported its status yet"
EXCLUDED = "is excluded from etcd by ledger.member_eligible in its configuration"
UNKNOWN_ID = "unknown"
"""The ID in a rebuilt membership. It is not empty, so the member can never bootstrap a new cluster."""
VERSION_MIN = (3, 4, 17)


class LedgerLocation(msgspec.Struct, frozen=True, order=True, array_like=True):
    """Where the cluster stores its ledgers. Locations are ordered, and the greater one is newer."""

    version: int = 0
    etcd: str = ""
    """The ID of the etcd that the cluster's hosts run, or "" if each node uses its local file."""
    members: tuple[tuple[str, str], ...] = ()
    """The member nodes and their client URLs. Without an etcd, these are the members of the previous one."""
    asked: tuple[str, ...] = ()
    """The nodes that an operator requested as members."""

    def successor(
        self,
        etcd: str = "",
        members: Mapping[str, str] | None = None,
        requested: Iterable[str] = (),
        *,
        unix_s: float = 0.0,
    ) -> LedgerLocation:
        """Return a new location that supersedes this one on all nodes.

        The current time `unix_s` also orders it after locations that this node has not received yet.
        """
        version = max(self.version + 1, int(unix_s))
        return LedgerLocation(version, etcd, tuple(sorted((members or {}).items())), tuple(requested))


class EtcdMembership(msgspec.Struct, frozen=True):
    """The parameters that a member is started with."""

    etcd: str
    """The ID of the etcd cluster."""
    version: int
    """The version of the ledger location that the member serves."""
    members: dict[str, str]
    """The peer URLs of all members, by host."""
    id: str = ""
    """The ID that etcd assigned when it added the member, or "" for a founding member."""
    started_as: str = ""
    """The ID that the running member reported. Once it is set, the member must never start without its data."""

    @property
    def member_id(self) -> str:
        """The member's ID in etcd, or "" if it is not known yet."""
        return self.started_as or ("" if self.id == UNKNOWN_ID else self.id)


class Fault(enum.StrEnum):
    """The reason why a host's member cannot run."""

    DAMAGED = "damaged"
    DISK_FULL = "disk-full"
    INCOMPATIBLE = "incompatible"
    CANNOT_LISTEN = "cannot-listen"
    CANNOT_RUN = "cannot-run"


FAULT_TEXTS: Mapping[str, str] = {
    Fault.DAMAGED: "has damaged etcd data",
    Fault.DISK_FULL: "has no disk space for etcd",
    Fault.INCOMPATIBLE: "has an incompatible etcd version",
    Fault.CANNOT_LISTEN: "cannot listen on its etcd ports",
    Fault.CANNOT_RUN: "cannot run etcd",
}


def describe_fault(fault: str) -> str:
    """Return a phrase that follows a host's name. The fault may come from a newer release."""
    return FAULT_TEXTS.get(fault, FAULT_TEXTS[Fault.CANNOT_RUN])


class HaNodeStatus(msgspec.Struct, frozen=True, array_like=True):
    """The high availability status that a node publishes about itself."""

    place: LedgerLocation = LedgerLocation()
    record: str | None = None
    """The ID of the etcd that stores the node's ledger, "" for the local file, or None during a migration."""
    member_of: str = ""
    """The ID of the etcd that the node has a member's data for."""
    serves: bool = False
    """Whether that member is healthy."""
    port: int = 0
    """The client port that the node's member uses or would use."""
    rack: str = ""
    ineligible_reason: str = ""
    """The reason why the node cannot be a member."""
    member_id: str = ""
    """The ID of the member on the node's disk."""
    etcd_version: tuple[int, ...] = ()
    """The version of the installed etcd."""
    fault: str = ""
    """The `Fault` of a broken member."""
    lacks_space: bool = False
    """Whether the member's data has nearly reached its quota."""


class HostView(msgspec.Struct, frozen=True):
    """A host as gossip reports it."""

    name: str
    status: HaNodeStatus | None
    """None until the host's agent has published its status."""
    alive: bool = True
    """Whether the host's own agent is reachable. A failover agent does not count."""
    draining: bool = False
    client_url: str = ""
    peer_url: str = ""

    @property
    def ineligible_reason(self) -> str:
        return self.status.ineligible_reason if self.status else NO_STATUS


class MemberProbe(msgspec.Struct, frozen=True):
    """A member's response to a status request."""

    id: str
    leader: str = ""
    """The ID of the leader, or "" if the member has none."""
    is_learner: bool = False
    index: int = 0
    """The position of the last committed entry in the Raft log."""
    version: tuple[int, ...] = ()
    revision: int = 0
    used_bytes: int = 0
    unused_bytes: int = 0
    has_errors: bool = False
    """Whether any member has an alarm, or this one has no leader."""

    @property
    def serves(self) -> bool:
        return bool(self.leader) and not self.is_learner


class ListedMember(msgspec.Struct, frozen=True):
    """An entry in etcd's member list. The name and the client URL are empty until the member has started."""

    id: str
    peer_url: str
    name: str = ""
    client_url: str = ""
    is_learner: bool = False


def newest_location(statuses: Iterable[HaNodeStatus | None]) -> LedgerLocation:
    """Return the newest location that any host publishes. Every node adopts it."""
    return max((status.place for status in statuses if status), default=LedgerLocation())


def version_conflict(version: tuple[int, ...], member_versions: Iterable[tuple[int, ...]]) -> str:
    """Return the reason why a host with etcd `version` cannot join these members, or "" if it can.

    An etcd cluster operates at the lowest minor version of its members. It rejects older members, and supports members
    that are one minor version ahead. Empty versions are unknown and cause no conflict.
    """
    lowest = min((member_version[:2] for member_version in member_versions if member_version), default=())
    if not version or not lowest:
        return ""
    if lowest <= version[:2] <= (lowest[0], lowest[1] + 1):
        return ""
    return f"has etcd {format_version(version)}, which cannot join members that run {format_version(lowest)}"


def format_version(version: tuple[int, ...]) -> str:
    return ".".join(map(str, version))
