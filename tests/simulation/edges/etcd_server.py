"""The process of a simulated etcd member, and the connections that the agent's real client makes to it."""

import math
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any

import msgspec
from cryptography import x509

from cluster.replication.model import EtcdMembership, Fault
from node.host.durable_file import write_durably
from node.ledger.etcd.client import UNAVAILABLE, Body, EtcdAccess
from node.ledger.etcd.connection import GrpcError
from node.ledger.etcd.messages import CALLS, Call
from node.ledger.managed_etcd.etcd_process import EtcdProcess
from node.ledger.managed_etcd.ledger_location import AUTHORITIES, NODE_CERTIFICATE
from tests.simulation.edges import tripwire
from tests.simulation.edges.etcd import TICK_S, Etcd, EtcdCluster, Member
from tests.simulation.edges.process import Process, acting_as, current_host
from tests.simulation.edges.sockets import Socket

LATE_COMMIT_S = 7.0
PATHS = {call.method: path for path, call in CALLS.items()}


def issuers_in(path: str | Path) -> frozenset[bytes]:
    with open(path, "rb", buffering=0) as file:
        return _parse_issuers(file.read())


@lru_cache(maxsize=256)
def _parse_issuers(pem: bytes) -> frozenset[bytes]:
    return frozenset(certificate.issuer.public_bytes() for certificate in x509.load_pem_x509_certificates(pem))


class EtcdServer(Process):
    """A running member. Like etcd, it reads its authorities once, and its own certificate for each connection."""

    def __init__(self, member: Member, directory: Path, port: int) -> None:
        super().__init__(current_host())
        self.member = member
        self.trusted = issuers_in(directory / AUTHORITIES)
        self.certificate = directory / NODE_CERTIFICATE
        with acting_as(self):
            for number in (port, port + 1):
                listener = Socket(self.host.cluster.network)
                listener.bind((self.host.address, number))
                listener.listen()

    @property
    def has_old_authorities(self) -> bool:
        return self.is_alive and self.trusted != issuers_in(self.certificate.with_name(AUTHORITIES))


class SimulatedEtcdProcess(EtcdProcess):
    """Manages the member's files as the agent does, but starts an `EtcdServer` instead of a program."""

    def _pids(self) -> list[int]:
        server = current_host().etcd_server
        return [1] if server is not None and server.is_alive else []

    def is_outdated(self) -> bool:
        server = current_host().etcd_server
        return server is not None and server.has_old_authorities

    def stop(self) -> None:
        host = current_host()
        if host.etcd_server is not None:
            host.etcd_server.kill()
            host.etcd_server = None

    def _collect_exit(self) -> None:
        if current_host().etcd_server is not None and not self._pids():
            self.stop()
            self._exit = Fault.DAMAGED, "the member has been permanently removed from the cluster"

    def _start(self, membership: EtcdMembership, *extra_arguments: str) -> None:
        host = current_host()
        etcd = host.cluster.etcd
        host.disk.require_space()
        log = self._data / "member" / "wal" / "0.wal"
        member = etcd.members[log.read_text()] if log.exists() else self._first_start(etcd, membership)
        if "--force-new-cluster" in extra_arguments:
            member.cluster = EtcdCluster(etcd, member.cluster.data.copy_at(member.applied_revision))
            member.cluster.members[member.id] = member
        if member is None or member.id not in member.cluster.members:
            self._exit = Fault.DAMAGED, "the member has been removed, or has already been bootstrapped"
            return
        log.parent.mkdir(parents=True, exist_ok=True)
        write_durably(log, member.id.encode())
        member.name = self._node
        member.client_url = self.client_url
        member.process = host.etcd_server = EtcdServer(member, self._directory, self._port)

    def _first_start(self, etcd: Etcd, membership: EtcdMembership) -> Member | None:
        if membership.etcd not in etcd.clusters:
            etcd.clusters[membership.etcd] = EtcdCluster(etcd)
            for peer_url in membership.members.values():
                etcd.clusters[membership.etcd].add(peer_url)
        cluster = etcd.clusters[membership.etcd]
        if membership.id in etcd.members:
            cluster = etcd.members[membership.id].cluster
        for member in cluster.members.values():
            if member.peer_url == self.peer_url and not member.name:
                return member
        return None


class TlsContext:
    """The authorities that a client trusts, and the issuer of its own certificate."""

    def __init__(self) -> None:
        self.trusted = frozenset[bytes]()
        self.issuers = frozenset[bytes]()

    def load_verify_locations(self, path: str) -> None:
        self.trusted |= issuers_in(path)

    def load_cert_chain(self, path: str, _key_file: str | None) -> None:
        self.issuers = issuers_in(path)


def tls_context(access: EtcdAccess) -> TlsContext:
    context = TlsContext()
    context.load_verify_locations(access.ca_file)
    context.load_cert_chain(access.cert_file, None)
    return context


class _Connections:
    def __init__(self, tls: TlsContext) -> None:
        self._tls = tls
        self._connected: set[EtcdServer] = set()

    async def _request(self, url: str, path: str, body: Body) -> dict[str, Any]:
        source = current_host()
        network = source.cluster.network
        address = url.removeprefix("https://").rpartition(":")[0]
        while not network.connects(source, target := network.host_at(address, source), etcd=True):
            await network.clock.sleep(TICK_S)
        await network.clock.sleep(network.latency_s(source, target))
        server = self._connect(target.etcd_server)
        cluster = server.member.cluster
        revision = cluster.data.revision
        response = cluster.read_locally(server.member, path)
        if response is None:
            response = await self._execute(server, path, body)
        duration_s = network.latency_s(target, source)
        if cluster.data.revision != revision and cluster.can_serve(server.member):
            duration_s += cluster.commit_duration_s()
        await network.clock.sleep(duration_s)
        while not network.connects(target, source, etcd=True):
            await network.clock.sleep(TICK_S)
        self._connect(server)
        return response

    def _connect(self, server: EtcdServer | None) -> EtcdServer:
        if server is None or not server.is_alive:
            raise OSError("the connection was refused or closed")
        if server not in self._connected:
            if not (self._tls.issuers <= server.trusted and issuers_in(server.certificate) <= self._tls.trusted):
                raise OSError("certificate verify failed")
            self._connected.add(server)
        return server

    async def _execute(self, server: EtcdServer, path: str, body: Body) -> dict[str, Any]:
        etcd = server.host.cluster.etcd
        cluster = server.member.cluster
        while not cluster.can_serve(server.member):
            await etcd.network.clock.sleep(TICK_S)
            self._connect(server)
        if path == "/v3/kv/txn":
            tripwire.before(tripwire.COMMIT)
        rng = etcd.network.rng
        if path != "/v3/kv/txn" or rng.random() >= etcd.unknown_outcome_rate:
            response = cluster.execute(path, body)
            cluster.replicate()
            is_write = response.get("succeeded") and any("requestPut" in step for step in body.get("success", ()))
            if is_write and tripwire.before(tripwire.RESPONSE):
                raise GrpcError("etcdserver: request timed out", UNAVAILABLE)
            return response
        delay_s = rng.choice((0.0, rng.uniform(0.0, LATE_COMMIT_S), math.inf))
        etcd.network.clock.call_at(etcd.network.clock.now_s + delay_s, cluster.execute_late, path, body)
        raise GrpcError("etcdserver: request timed out", UNAVAILABLE)


class GrpcConnections(_Connections):
    async def call(self, url: str, call: Call, body: Body) -> dict[str, Any]:
        return await self._request(url, PATHS[call.method], body)

    def close(self) -> None:
        self._connected.clear()


class GatewayConnections(_Connections):
    async def post(self, url: str, path: str, body: bytes, _fields: Mapping[str, str]) -> tuple[int, bytes]:
        return 200, msgspec.json.encode(await self._request(url, path, msgspec.json.decode(body)))

    async def close(self) -> None:
        self._connected.clear()
