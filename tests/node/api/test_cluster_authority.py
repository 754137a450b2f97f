"""Tests for the cluster's own certificates, their verification with a token, and the refusal of plain text.

The servers listen on loopback. The fixture `remote` makes both sides treat their connections as another machine's.
"""

import os
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from pathlib import Path

import httpx
import pytest
import trio
from cryptography import x509
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from cluster import KeyRing
from fofoca.api import Request
from fofoca.errors import NoAgent, PermissionDenied
from fofoca.transport import authority, idle_connections, verification
from fofoca.transport.agents import Agents, is_local, parse_address
from fofoca.transport.async_agents import AsyncAgents
from fofoca_cli.support import connect as command_connect
from node.api.framework import cluster_certificates, encryption, server
from node.api.framework.cluster_certificates import ClusterCertificates
from node.api.framework.encryption import Encryption
from node.security.api_certificates import agent_certificate, authority_certificate
from node.security.authorities import derive_authority, name_of
from node.security.tokens import Tokens
from scheduler.model.cluster_version import ActiveVersion
from tests.node.api.conftest import as_loader
from tests.node.api.test_tls import calls

OLD, NEW, FOREIGN = (bytes([number]) * 32 for number in range(3))
DAY_S = 86_400


def token_of(key: bytes) -> str:
    return Tokens(key).create("ana", "user", time.time())


@dataclass
class Node:
    """A server that records the `Authorization` header of each request that reaches its application."""

    ring: KeyRing
    port: int = 0
    received: list[bytes] = field(default_factory=list)
    client_ports: set[int] = field(default_factory=set)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        self.received.append(dict(scope["headers"]).get(b"authorization", b""))
        self.client_ports.add(scope["client"] and scope["client"][1])
        headers = {"connection": "close"} if scope["path"] == "/last" else None
        await Response(b"served", 403 if scope["path"] == "/refused" else 200, headers)(scope, receive, send)

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    async def plain(self, path: str, **headers: str) -> httpx.Response:
        async with httpx.AsyncClient(verify=False, trust_env=False) as client:
            return await client.get(self.url + path, headers=headers)


@asynccontextmanager
async def serving(
    directory: Path, key: bytes = OLD, version: ActiveVersion | None = None, **options: bool
) -> AsyncIterator[Node]:
    node = Node(KeyRing(key))
    certificates = ClusterCertificates(node.ring, ("n1", "n1.example", "not a name", "192.0.2.1", ""))
    settings = Encryption(certificates=certificates, version=version or ActiveVersion(), **options)
    where = server.ListenConfig(host="127.0.0.1", port=0, socket_path=directory / "s", encryption=settings)
    async with trio.open_nursery() as nursery:
        node.port = await nursery.start(server.serve, as_loader(node), calls, where)
        yield node
        nursery.cancel_scope.cancel()


@pytest.fixture
def remote(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("fofoca.transport.agents", "node.api.framework.server"):
        monkeypatch.setattr(f"{module}.is_local", lambda *_: False)


Connect = Callable[[str, str | None], Callable[[], Awaitable[bytes]]]


@pytest.fixture(params=["blocking", "async"])
async def connect(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Connect]:
    """Yield a function that creates a client, which is a function that sends a request on a new connection."""
    monkeypatch.setattr(idle_connections, "COUNT_MAX", 0)
    pools = []

    def client(url: str, token: str | None) -> Callable[[], Awaitable[bytes]]:
        agents = Agents([parse_address(url)], token)
        pool = AsyncAgents(agents)
        pools.append(pool)

        async def send() -> bytes:
            if request.param == "blocking":
                return await get(agents)
            return (await pool.request(agents.addresses[0], "GET", "/", None, {"connection": "close"}, 10)).body

        return send

    yield client
    for pool in pools:
        await pool.aclose()


async def get(agents: Agents, path: str = "/") -> bytes:
    return (await trio.to_thread.run_sync(agents.get, path)).body


async def certificate_of(node: Node, trusted: bytes, name: str = "n1") -> x509.Certificate:
    """Connect as a strict third-party client, and return the server's certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.load_verify_locations(cadata=trusted.decode())
    async with await trio.open_tcp_stream("127.0.0.1", node.port) as stream:
        secure = trio.SSLStream(stream, context, server_hostname=name)
        await secure.do_handshake()
        return x509.load_der_x509_certificate(secure.getpeercert(binary_form=True))


# --- Verification


@pytest.mark.usefixtures("remote")
async def test_token_alone_verifies_the_cluster(
    tmp_path: Path, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(verification, "client_tls_context")  # Loading the host's trust store would be slow.
    token = token_of(OLD)
    async with serving(tmp_path) as node:
        assert await connect(node.url, token)() == b"served"
    assert node.received == [f"Bearer {token}".encode()]


async def test_address_need_not_be_in_the_certificate(tmp_path: Path, connect: Connect) -> None:
    async with serving(tmp_path) as node:
        assert await connect(f"https://127.1:{node.port}", token_of(OLD))() == b"served"


@pytest.mark.usefixtures("remote")
@pytest.mark.parametrize(
    "token", [token_of(FOREIGN), token_of(OLD)[:-3], "fof1.A.B", "password", "a.a.a", None], ids=count()
)
async def test_nothing_is_sent_unless_the_cluster_signed_the_token(
    tmp_path: Path, connect: Connect, token: str | None
) -> None:
    async with serving(tmp_path) as node:
        with pytest.raises(PermissionDenied, match="not signed" if token else "without a token") as raised:
            await connect(node.url, token)()
    assert (raised.value.code, node.received) == ("bad-token", [])


@pytest.mark.usefixtures("remote")
async def test_relayed_proof_does_not_verify_another_clusters_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster_certificates, "_issue", partial(_issue_as, cluster_certificates._issue, FOREIGN))
    async with serving(tmp_path) as node:
        with pytest.raises(NoAgent, match="not trusted"):
            await get(Agents([parse_address(node.url)], token_of(OLD)))
    assert node.received == []


def _issue_as(issue: Callable[..., ssl.SSLContext], key: bytes, _own_key: bytes, names: list[str]) -> ssl.SSLContext:
    return issue(key, names)


@pytest.mark.usefixtures("remote")
async def test_proof_for_an_empty_mac_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ClusterCertificates, "token_macs", lambda *_: [""])
    async with serving(tmp_path) as node:
        with pytest.raises(PermissionDenied):
            await get(Agents([parse_address(node.url)], token_of(OLD) + " and more"))
    assert node.received == []


async def test_proof_covers_the_certificates_and_hides_the_mac(tmp_path: Path) -> None:
    _, payload, mac = token_of(OLD).split(".")
    async with serving(tmp_path) as node:
        response = await node.plain(authority.PATH, **{authority.PAYLOAD_HEADER: payload})
    proof = response.headers[authority.PROOFS_HEADER]
    assert authority.proof_of(response.content, mac) == proof != authority.proof_of(authority_certificate(NEW), mac)
    assert mac not in f"{response.headers} {response.text}"
    assert "PRIVATE" not in response.text


@pytest.mark.usefixtures("remote")
async def test_client_never_falls_back_to_plain_text(
    tmp_path: Path, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.api.framework.tls.HANDSHAKE", b"no TLS")  # as in release 0.10
    async with serving(tmp_path) as node:
        with pytest.raises(NoAgent, match=r"does not use TLS.*upgrade the node"):
            await connect(node.url, token_of(OLD))()
    assert node.received == []


async def test_local_connection_needs_no_tls(tmp_path: Path, connect: Connect) -> None:
    async with serving(tmp_path) as node:
        assert await connect(f"localhost:{node.port}", "token")() == b"served"
        agents = Agents([parse_address(f"localhost:{node.port}")], "token")
        assert await trio.to_thread.run_sync(agents.probe, agents.addresses[0]) == ("127.0.0.1", None)


@pytest.mark.usefixtures("remote")
async def test_client_skips_address_that_has_passed_to_another_cluster(tmp_path: Path) -> None:
    async with serving(tmp_path, FOREIGN) as stranger, serving(tmp_path) as node:
        assert await get(Agents(map(parse_address, (stranger.url, node.url)), token_of(OLD))) == b"served"
    assert stranger.received == []


@pytest.mark.usefixtures("remote")
async def test_clients_follow_every_step_of_a_key_rotation(tmp_path: Path, connect: Connect) -> None:
    async with serving(tmp_path) as node:
        running = connect(node.url, token_of(OLD))
        for keys in ((OLD,), (OLD, NEW), (NEW, OLD)):
            node.ring.replace(*keys)
            for client in (running, *(connect(node.url, token_of(key)) for key in keys)):
                assert await client() == b"served"
        node.ring.replace(NEW)
        assert await connect(node.url, token_of(NEW))() == b"served"
        with pytest.raises(PermissionDenied):
            await connect(node.url, token_of(OLD))()


@pytest.mark.usefixtures("remote")
async def test_running_client_stops_trusting_a_replaced_key(tmp_path: Path, connect: Connect) -> None:
    async with serving(tmp_path) as node:
        node.ring.replace(NEW, OLD)
        client = connect(node.url, token_of(NEW))
        await client()
        node.ring.replace(OLD)  # Someone who has only the leaked key now answers at this address.
        with pytest.raises(PermissionDenied):
            await client()
    assert len(node.received) == 1


@pytest.mark.usefixtures("remote")
async def test_client_requests_the_authority_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving(tmp_path) as node:
        agents = Agents([parse_address(node.url)], token_of(OLD))
        await get(agents, "/last")
        monkeypatch.delattr(Encryption, "authority_response")
        assert await get(agents.with_addresses(agents.addresses)) == b"served"


@pytest.mark.usefixtures("remote")
async def test_refusal_of_an_endless_upload_reaches_the_client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "KEEP_ALIVE_S", 0.3)
    async with serving(tmp_path) as node:
        agents = Agents([parse_address(node.url)], token_of(OLD))
        with pytest.raises(PermissionDenied):
            await trio.to_thread.run_sync(
                agents.put_stream, Request("PUT", "/refused"), iter(lambda: b"x" * 9999, 0), 9
            )


async def test_clients_of_one_command_share_a_connection_only_for_the_same_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(idle_connections, "IDLE_S_MAX", 100)
    monkeypatch.setattr(command_connect, "_verifiers", {})
    async with serving(tmp_path) as node:
        monkeypatch.setenv("FOFOCA_API", f"https://127.0.0.1:{node.port}")
        monkeypatch.setenv("FOFOCA_TOKEN", token_of(OLD))
        for _ in range(2):
            await get(command_connect.agents())
        monkeypatch.setenv("FOFOCA_TOKEN", token_of(FOREIGN))
        with pytest.raises(PermissionDenied):
            await get(command_connect.agents())
    assert len(node.client_ports) == 1


async def test_port_of_another_protocol_is_reported() -> None:
    async def hang_up(stream: trio.SocketStream) -> None:
        await stream.receive_some()

    async with trio.open_nursery() as nursery:
        (listener,) = await nursery.start(partial(trio.serve_tcp, hang_up, 0, host="127.0.0.1"))
        with pytest.raises(NoAgent, match="port of the agent's API"):
            await get(Agents([parse_address(f"https://127.0.0.1:{listener.socket.getsockname()[1]}")], "token"))
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("obstacle", ["", "/last", "/refused", "time", "fork", "closed"])
async def test_tls_connection_is_reused_only_if_that_is_safe(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, obstacle: str
) -> None:
    monkeypatch.setattr(idle_connections, "IDLE_S_MAX", 0 if obstacle == "time" else 100)
    if obstacle == "closed":
        monkeypatch.setattr(server, "KEEP_ALIVE_S", 0.2)
    async with serving(tmp_path) as node:
        agents = Agents([parse_address(f"https://127.0.0.1:{node.port}")], token_of(OLD))
        with suppress(PermissionDenied):
            await get(agents, obstacle if obstacle.startswith("/") else "/")
        if obstacle == "fork":
            monkeypatch.setattr(os, "getpid", lambda: 0)
        if obstacle == "closed":
            ((connection, _, _),) = next(iter(agents.verifiers.values())).idle._idle
            await trio.lowlevel.wait_readable(connection)
        assert await get(agents) == b"served"
    assert len(node.client_ports) == (2 if obstacle else 1)


# --- Certificates


async def test_strict_client_accepts_each_name_with_another_nodes_authority(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        for name in ("n1", "n1.example", "192.0.2.1", "localhost", "127.0.0.1"):
            await certificate_of(node, authority_certificate(OLD), name)
        for key, name in ((OLD, "n2"), (FOREIGN, "n1")):
            with pytest.raises(trio.BrokenResourceError):
                await certificate_of(node, authority_certificate(key), name)


async def test_certificate_is_reused_and_then_renewed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now = time.time()
    monkeypatch.setattr(time, "time", lambda: now)
    async with serving(tmp_path) as node:
        first = await certificate_of(node, authority_certificate(OLD))
        assert await certificate_of(node, authority_certificate(OLD)) == first
        now += 100 * DAY_S  # OpenSSL keeps the real time, so the client's clock is now behind.
        renewed = await certificate_of(node, authority_certificate(OLD))
    assert renewed.not_valid_after_utc > first.not_valid_after_utc


async def test_each_local_address_gets_a_certificate_and_few_are_cached() -> None:
    certificates = ClusterCertificates(KeyRing(OLD), ())
    addresses = [f"127.0.0.{number}" for number in range(cluster_certificates.CONTEXTS_MAX + 1)]
    contexts = [await certificates.context(address) for address in addresses]
    assert await certificates.context(addresses[1]) is contexts[1]
    assert await certificates.context(addresses[0]) is not contexts[0]


def test_agent_certificate_cannot_sign_and_is_not_from_etcds_authority() -> None:
    certificate = x509.load_pem_x509_certificate(agent_certificate(OLD, ["n1"], time.time()))
    assert not certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    assert certificate.issuer != name_of(derive_authority(OLD, "etcd"))


@pytest.mark.parametrize(
    ("purpose", "name"), [("api", "fa1a57f12a446fc0146182695efeb371"), ("etcd", "d341b93b042a4fad9557039feb6fa25a")]
)
def test_authorities_never_change(purpose: str, name: str) -> None:
    assert name_of(derive_authority(OLD, purpose)).rfc4514_string() == f"CN=fofoca {name}"


# --- Plain text


@pytest.mark.parametrize(
    ("own", "peer", "expected"),
    [
        ("192.0.2.1", "192.0.2.1", True),
        ("192.0.2.1", "127.0.0.1", True),
        ("::1", "::1", True),
        ("::ffff:127.0.0.2", "::ffff:127.0.0.1", True),
        ("192.0.2.1", "192.0.2.127", False),
        ("127.0.0.1", "192.0.2.2", False),
        ("fd00::1", "127::1", False),
    ],
)
def test_connection_is_local_if_the_peer_is_this_machine(own: str, peer: str, expected: bool) -> None:
    assert is_local(own, peer) == expected


@pytest.mark.usefixtures("remote")
async def test_plain_text_from_another_machine_is_refused_except_for_monitoring(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        for path in ("/v1/jobs", "/console/session", "/console/main.js", "/metrics/", authority.PATH):
            problem = (await node.plain(path, authorization="Bearer token")).json()
            assert (problem["status"], problem["code"]) == (400, "tls-needed")
            assert "https://" in problem["detail"]
        assert node.received == []
        for path in ("/metrics", "/health/live", "/health/ready", "/v1/cluster/join"):
            assert (await node.plain(path)).content == b"served"
        assert await get(Agents([parse_address(str(tmp_path / "s"))], "token")) == b"served"


async def test_plain_text_from_this_machine_is_served(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        assert (await node.plain("/v1/jobs", authorization="Bearer token")).content == b"served"


@pytest.mark.usefixtures("remote")
async def test_browser_is_redirected_before_the_login_form(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        for path in ("/", "/console/"):
            assert (await node.plain(path, host="n1:8642")).headers["location"] == "https://n1:8642/console/"
        assert (await node.plain("/", host="n1@other/")).status_code == 400
        proxied = await node.plain("/", **{"x-forwarded-proto": "https"})
        assert "api.allow_plain_text" in proxied.json()["detail"]


@pytest.mark.usefixtures("remote")
async def test_setting_allows_plain_text(tmp_path: Path) -> None:
    async with serving(tmp_path, allows_plain_text=True) as node:
        assert (await node.plain("/v1/jobs")).content == b"served"


@pytest.mark.usefixtures("remote")
async def test_refusal_begins_with_version_11(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reported = []
    monkeypatch.setattr(encryption.log, "warning", lambda _, client: reported.append(client))
    version = ActiveVersion(10)
    async with serving(tmp_path, version=version) as node:
        assert [(await node.plain("/v1/jobs")).status_code for _ in range(2)] == [200, 200]
        assert await get(Agents([parse_address(node.url)], token_of(OLD))) == b"served"
        version.rise_to(11)
        assert (await node.plain("/v1/jobs")).status_code == 400
    assert reported == ["127.0.0.1"]
