"""A model of etcd and of the hosts that run it, for the simulation in replication.py.

The model has the properties of etcd that membership decisions depend on. A change needs a leader, and a leader needs a
quorum of running voters. A member that lacks its data or was removed exits. Two members communicate if at least one of
them is at its registered peer URL. The Raft log is reduced to its length.
"""

from dataclasses import dataclass, field

import msgspec

from cluster.replication.failover import FailoverPlanner
from cluster.replication.model import (
    EtcdMembership,
    Fault,
    HaNodeStatus,
    HostView,
    LedgerLocation,
    ListedMember,
    MemberProbe,
)
from cluster.replication.planner import quorum
from cluster.replication.reconciler import Reconciler
from cluster.replication.supervisor import Supervisor


@dataclass
class Disk:
    """The etcd directory of a host."""

    location: LedgerLocation = field(default_factory=LedgerLocation)
    membership: EtcdMembership | None = None
    data_of: str = ""
    """The ID of the member whose data is on the disk."""
    index: int = 0
    is_damaged: bool = False


@dataclass
class AgentState:
    """The memory of a running agent."""

    supervisor: Supervisor
    reconciler: Reconciler
    failover: FailoverPlanner
    has_joined: bool = False
    status: HaNodeStatus | None = None
    hosts: dict[str, HostView] = field(default_factory=dict)
    """The agent's gossip view."""


@dataclass
class EtcdHost:
    """A host with its disk, its etcd process and its agent."""

    name: str
    address: int
    rack: str = ""
    version: tuple[int, ...] = (3, 5, 16)
    disk: Disk = field(default_factory=Disk)
    agent: AgentState | None = None
    is_on: bool = True
    is_isolated: bool = False
    is_disk_full: bool = False
    clock_offset_s: float = 0.0
    etcd_runs: bool = False
    exit: Fault | None = None

    @property
    def client_url(self) -> str:
        return f"https://10.0.0.{self.address}:7947"

    @property
    def peer_url(self) -> str:
        return f"https://10.0.0.{self.address}:7948"

    @property
    def is_reachable(self) -> bool:
        return self.is_on and not self.is_isolated


class EtcdModel:
    """One etcd cluster on `hosts`."""

    def __init__(self, hosts: dict[str, EtcdHost]) -> None:
        self._hosts = hosts
        self.members: dict[str, ListedMember] = {}
        self.leader = ""
        self.committed = 0
        """The length of the log that clients have seen acknowledged."""
        self.version: tuple[int, ...] = (3, 5)
        self._added = 0

    @property
    def voters(self) -> list[str]:
        return [id_ for id_, member in self.members.items() if not member.is_learner]

    def add(self, peer_url: str, *, is_learner: bool) -> None:
        self._added += 1
        self.members[f"m{self._added}"] = ListedMember(f"m{self._added}", peer_url, is_learner=is_learner)

    def update(self, id_: str, **fields: object) -> None:
        self.members[id_] = msgspec.structs.replace(self.members[id_], **fields)

    def start(self, host: EtcdHost) -> None:
        """Start a host's process. Without data, it becomes the member that is registered at its address."""
        host.etcd_runs = True
        if not host.disk.data_of and not host.is_disk_full and host.version[:2] >= self.version:
            unstarted = (
                id_ for id_, member in self.members.items() if member.peer_url == host.peer_url and not member.name
            )
            host.disk.data_of = next(unstarted, "")
            host.disk.index = 0

    def running(self) -> dict[str, EtcdHost]:
        """Return the hosts of the reachable members by ID."""
        return {
            host.disk.data_of: host
            for host in self._hosts.values()
            if host.etcd_runs and host.is_reachable and host.disk.data_of in self.members
        }

    def followers(self, id_: str) -> dict[str, EtcdHost]:
        """Return the running members that a member can communicate with, including itself."""
        running = self.running()
        at_home = {other for other, host in running.items() if self.members[other].peer_url == host.peer_url}
        if id_ not in running:
            return {}
        return {other: host for other, host in running.items() if other == id_ or {id_, other} & at_home}

    def can_lead(self, id_: str) -> bool:
        followers = self.followers(id_)
        votes = [
            voter
            for voter in self.voters
            if voter in followers and followers[voter].disk.index <= followers[id_].disk.index
        ]
        return id_ in self.voters and len(votes) >= quorum(len(self.voters))

    def elect(self) -> None:
        if not self.can_lead(self.leader):
            self.leader = next(filter(self.can_lead, self.voters), "")

    def tick(self) -> bool:
        """Stop the members that cannot run, elect a leader and commit a write. Return False if a write was lost."""
        for host in self._hosts.values():
            if host.etcd_runs and (fault := self._exit_cause(host)):
                host.etcd_runs = False
                host.exit = fault
        self.elect()
        followers = self.followers(self.leader)
        if not followers:
            return True
        is_complete = followers[self.leader].disk.index >= self.committed
        self.committed += 1
        for id_, host in followers.items():
            host.disk.index = self.committed
            self.update(id_, name=host.name, client_url=host.client_url)
        return is_complete

    def _exit_cause(self, host: EtcdHost) -> Fault | None:
        if host.is_disk_full:
            return Fault.DISK_FULL
        if host.version[:2] < self.version:
            return Fault.INCOMPATIBLE
        return Fault.DAMAGED if host.disk.is_damaged or host.disk.data_of not in self.members else None

    def probe(self, client_url: str) -> MemberProbe | None:
        """Return the status of the member that listens at `client_url`."""
        for id_, host in self.running().items():
            if host.client_url == client_url:
                leader = self.leader if id_ in self.followers(self.leader) else ""
                return MemberProbe(id_, leader, self.members[id_].is_learner, host.disk.index, host.version)
        return None

    def list_members(self, host: EtcdHost) -> list[ListedMember] | None:
        """Return the member list if the host reaches a quorum through its stored location."""
        urls = [host.client_url if name == host.name else url for name, url in host.disk.location.members]
        serves = host.is_reachable and any((probe := self.probe(url)) and probe.serves for url in urls)
        return list(self.members.values()) if serves else None
