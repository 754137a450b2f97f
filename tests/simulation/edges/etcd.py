"""Simulated etcd clusters, with the behaviour that Raft shows to clients.

A cluster has one copy of its data. A member serves requests while it reaches a leader that reaches a majority.
"""

import base64
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from node.ledger.etcd.client import FAILED_PRECONDITION, UNAVAILABLE, Body
from node.ledger.etcd.connection import GrpcError
from tests.simulation.edges.etcd_data import NOT_FOUND, EtcdData
from tests.simulation.edges.network import Network
from tests.simulation.edges.process import Process

VERSION = (3, 5, 26)
TICK_S = 0.5
ELECTION_S = 2.0


@dataclass(eq=False)
class Member:
    cluster: EtcdCluster
    id: str
    peer_url: str
    is_learner: bool = False
    name: str = ""
    client_url: str = ""
    applied_revision: int = 1
    process: Process | None = None

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.is_alive

    def document(self) -> dict[str, Any]:
        document = {"ID": self.id, "peerURLs": [self.peer_url], "isLearner": self.is_learner}
        if self.name:
            document |= {"name": self.name, "clientURLs": [self.client_url]}
        return document


class Etcd:
    """All etcd clusters of a simulation."""

    def __init__(self, network: Network) -> None:
        self.network = network
        self.unknown_outcome_rate = 0.0
        """The fraction of transactions whose caller gets an error. They commit at once, seconds later or never."""
        self.clusters: dict[str, EtcdCluster] = {}
        self.members: dict[str, Member] = {}
        """Every member that has ever existed, by ID."""


class EtcdCluster:
    def __init__(self, etcd: Etcd, data: EtcdData | None = None) -> None:
        self._etcd = etcd
        self._network = etcd.network
        self._clock = etcd.network.clock
        self.data = data or EtcdData(self._clock.monotonic)
        self.members: dict[str, Member] = {}
        self.leader: Member | None = None
        self._election_s = 0.0
        self._tick()

    def add(self, peer_url: str, *, is_learner: bool = False) -> Member:
        member = Member(self, str(self._network.rng.getrandbits(63)), peer_url, is_learner)
        self.members[member.id] = self._etcd.members[member.id] = member
        return member

    def _reaches(self, one: Member, other: Member) -> bool:
        if not (one.is_running and other.is_running and one.cluster is other.cluster is self):
            return False
        if self._network.blocks_etcd and one is not other:
            return False
        return self._network.connects(one.process.host, other.process.host, etcd=True)

    def _majority_of(self, member: Member) -> list[Member]:
        """Return the voters that a member reaches, or an empty list if they are no majority."""
        voters = [voter for voter in self.members.values() if not voter.is_learner]
        reached = [voter for voter in voters if self._reaches(member, voter)]
        return reached if member in voters and 2 * len(reached) > len(voters) else []

    def _tick(self) -> None:
        now_s = self._clock.now_s
        self._clock.call_at(now_s + TICK_S, self._tick)
        if self.leader is not None and self._majority_of(self.leader):
            self.data.expire_leases()
            self.replicate()
        elif self.leader is not None:
            self.leader = None
            self._election_s = now_s + ELECTION_S * (1 + self._network.rng.random())
        elif now_s >= self._election_s:
            current = [member for member in self.members.values() if member.applied_revision == self.data.revision]
            if candidates := list(filter(self._majority_of, current)):
                self.leader = self._network.rng.choice(candidates)
                self.data.renew_leases()

    def replicate(self) -> None:
        for member in self.members.values():
            if member.applied_revision != self.data.revision and self._reaches(self.leader, member):
                member.applied_revision = self.data.revision

    def can_serve(self, member: Member) -> bool:
        return self.leader is not None and self._reaches(member, self.leader) and bool(self._majority_of(self.leader))

    def commit_duration_s(self) -> float:
        """Return the time until a majority has synced a change."""
        durations = sorted(voter.process.host.disk.sync_duration_s() for voter in self._majority_of(self.leader))
        return durations[len(durations) // 2]

    def read_locally(self, member: Member, path: str) -> dict[str, Any] | None:
        """Return the response to a call that needs no quorum, or None for any other call."""
        if path == "/v3/maintenance/status":
            return {
                "header": {"member_id": member.id, "revision": member.applied_revision},
                "leader": self.leader.id if self.can_serve(member) else "0",
                "isLearner": member.is_learner,
                "raftIndex": member.applied_revision,
                "version": ".".join(map(str, VERSION)),
            }
        if member.is_learner:
            raise GrpcError("etcdserver: rpc not supported for learner", UNAVAILABLE)
        if path == "/v3/cluster/member/list":
            return self._member_list()
        if path == "/v3/maintenance/hashkv":
            return {"hash": 1}
        return None

    def execute(self, path: str, body: Body) -> dict[str, Any]:
        """Execute a call that needs a quorum."""
        match path.removeprefix("/v3/"):
            case "kv/range" | "kv/txn" | "lease/grant" | "lease/keepalive" | "lease/revoke":
                return self.data.execute(path, body)
            case "kv/put":
                return self.data.transact({"success": [{"requestPut": {**body, "key": base64.b64decode(body["key"])}}]})
            case "maintenance/alarm":
                return {}
            case "maintenance/transfer-leadership":
                self.replicate()
                self.leader = self._reachable_member(body["targetID"])
                self.data.renew_leases()
                return {}
        self._change_members(path.removeprefix("/v3/cluster/member/"), body)
        return self._member_list()

    def execute_late(self, path: str, body: Body) -> None:
        """Execute a call whose caller has already given up."""
        if self.leader is not None and self.can_serve(self.leader):
            with suppress(GrpcError):
                self.execute(path, body)
            self.replicate()

    def _change_members(self, change: str, body: Body) -> None:
        match change:
            case "add":
                if any(member.peer_url in body["peerURLs"] for member in self.members.values()):
                    raise GrpcError("etcdserver: Peer URLs already exists", FAILED_PRECONDITION)
                if any(member.is_learner for member in self.members.values()):
                    raise GrpcError("etcdserver: too many learner members in cluster", FAILED_PRECONDITION)
                self.add(body["peerURLs"][0], is_learner=body["isLearner"])
            case "promote":
                self._reachable_member(body["ID"]).is_learner = False
            case "update":
                self._member(body["ID"]).peer_url = body["peerURLs"][0]
            case "remove":
                member = self.members.pop(self._member(body["ID"]).id)
                if member.is_running:
                    self._clock.call_at(self._clock.now_s + TICK_S, member.process.kill)
            case _:
                raise NotImplementedError(f"The simulated etcd lacks the call {change}.")

    def _member(self, member_id: str) -> Member:
        if member_id not in self.members:
            raise GrpcError("etcdserver: member not found", NOT_FOUND)
        return self.members[member_id]

    def _reachable_member(self, member_id: str) -> Member:
        member = self._member(member_id)
        if not self._reaches(self.leader, member):
            raise GrpcError("etcdserver: the member is not in sync with the leader", FAILED_PRECONDITION)
        return member

    def _member_list(self) -> dict[str, Any]:
        return {"members": [member.document() for member in self.members.values()]}
