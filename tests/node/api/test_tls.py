"""Tests for TLS on the API port, with an operator's certificate.

Users connect with HTTPS, while other nodes make their encrypted calls on the same port.
"""

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager, asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import trio
from cryptography.hazmat.primitives import serialization
from starlette.types import Receive, Scope, Send

from fofoca.api import Request
from fofoca.errors import InvalidArgument
from fofoca.transport.agents import Agents, parse_address
from node.api.framework.encryption import Encryption
from node.api.framework.server import CALLS, ListenConfig, serve
from node.api.framework.tls import server_context
from node.base.errors import AgentUnreachable, ApiProblem, InvalidConfig
from node.base.http.streams import BufferedStream
from node.config.api import ApiSection
from scheduler.model.cluster_version import ActiveVersion
from tests.node.api.certificates import write_certificate
from tests.node.api.conftest import as_loader

BIG = b"x" * 5_000_000


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("tls")
    write_certificate(directory, "api")
    write_certificate(directory, "other")
    write_certificate(directory, "locked", serialization.BestAvailableEncryption(b"secret"))
    return directory


async def counting(scope: Scope, receive: Receive, send: Send) -> None:
    """Respond with the size of the request body, followed by a large payload for `/big`."""
    if scope["type"] != "http":
        return
    count = 0
    more = True
    while more:
        message = await receive()
        count = count + len(message.get("body", b""))
        more = message.get("more_body", False)
    body = str(count).encode() + (BIG if scope["path"] == "/big" else b"")
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": body})


async def calls(stream: BufferedStream, _: Callable[[], AbstractContextManager[object]]) -> None:
    await stream.send(b"called with " + stream.buffer, 1.0)


@asynccontextmanager
async def api(files: Path, socket_path: Path) -> AsyncIterator[int]:
    context = server_context(str(files / "api.pem"), str(files / "api.key"))
    encryption = Encryption(certificates=context, version=ActiveVersion(10))
    async with trio.open_nursery() as nursery:
        where = ListenConfig(host="127.0.0.1", port=0, socket_path=socket_path, encryption=encryption)
        yield await nursery.start(serve, as_loader(counting), calls, where)
        nursery.cancel_scope.cancel()


def agents(address: str, ca_file: Path | None = None) -> Agents:
    return Agents([parse_address(address)], "token", str(ca_file) if ca_file else None)


async def error_message(call: Callable[[], object], problem: type[Exception]) -> str:
    with pytest.raises(problem) as raised:
        await trio.to_thread.run_sync(call)
    return str(raised.value)


async def test_https_with_trusted_certificate_carries_large_bodies(files: Path, tmp_path: Path) -> None:
    async with api(files, tmp_path / "s") as port:
        here = agents(f"https://127.0.0.1:{port}", files / "api.pem")
        assert (await trio.to_thread.run_sync(here.get, "/")).body == b"0"
        response = await trio.to_thread.run_sync(lambda: here.put_stream(Request("PUT", "/big"), iter([BIG] * 2), 30.0))
        assert response.body == str(2 * len(BIG)).encode() + BIG
        local = agents(f"unix://{tmp_path}/s")
        assert (await trio.to_thread.run_sync(local.get, "/")).body == b"0"


async def test_tls_errors_explain_cause_and_fix(files: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with api(files, tmp_path / "s") as port:
        secure = f"https://127.0.0.1:{port}"
        plain = f"http://127.0.0.1:{port}"
        for ca_file in (None, files / "other.pem"):
            why = await error_message(lambda: agents(secure, ca_file).get("/"), AgentUnreachable)  # noqa: B023
            assert "not trusted" in why
            assert "FOFOCA_CA_FILE" in why
        assert "https://" in await error_message(lambda: agents(plain).get("/metrics"), ApiProblem)
        assert "ca-file" in await error_message(lambda: agents(secure, files / "none.pem").get("/"), InvalidArgument)
        assert "ca-file" in await error_message(lambda: agents(secure, files / "api.key").get("/"), InvalidArgument)
    monkeypatch.setattr("node.api.framework.tls.HANDSHAKE", b"no TLS")  # as in release 0.10
    async with api(files, tmp_path / "s") as port:
        why = await error_message(
            lambda: agents(f"https://127.0.0.1:{port}", files / "api.pem").get("/"), AgentUnreachable
        )
        assert "http://" in why


async def test_host_trust_store_verifies_operator_certificate(
    files: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(files / "api.pem"))
    async with api(files, tmp_path / "s") as port:
        here = agents(f"https://127.0.0.1:{port}")
        assert (await trio.to_thread.run_sync(here.get, "/")).body == b"0"
        assert "api.tls_cert" in await error_message(lambda: here.get("/authority.pem"), ApiProblem)
        for other in (agents(f"https://localhost:{port}"), agents(f"https://127.0.0.1:{port}", files / "other.pem")):
            assert "not trusted" in await error_message(partial(other.get, "/"), AgentUnreachable)


async def test_peer_calls_share_tls_port(files: Path, tmp_path: Path) -> None:
    async with api(files, tmp_path / "s") as port:
        stream = await trio.open_tcp_stream("127.0.0.1", port)
        async with stream:
            await stream.send_all(CALLS)
            assert bytes(await stream.receive_some()).startswith(b"called with " + CALLS[:10])


async def test_stalled_handshake_does_not_block_other_clients(files: Path, tmp_path: Path) -> None:
    async with api(files, tmp_path / "s") as port:
        for nonsense in (b"\x16", b"\x16\x03\x01", b"\x16\x03\x01\x00\x05hello", b"\x16\x02oops"):
            stream = await trio.open_tcp_stream("127.0.0.1", port)
            await stream.send_all(nonsense)
        here = agents(f"https://127.0.0.1:{port}", files / "api.pem")
        assert (await trio.to_thread.run_sync(here.get, "/")).body == b"0"


@pytest.mark.parametrize(
    ("cert", "key", "field", "why"),
    [
        ("none.pem", "api.key", "api.tls_cert", "No such file"),
        ("api.pem", "none.key", "api.tls_key", "No such file"),
        ("api.key", "api.key", "api.tls_cert", "CERTIFICATE"),
        ("api.pem", "api.pem", "api.tls_key", "PRIVATE KEY"),
        ("api.pem", "other.key", "api.tls_key", "does not match the certificate"),
        ("locked.pem", "locked.key", "api.tls_key", "passphrase"),
        ("binary", "api.key", "api.tls_cert", "binary"),
        ("broken", "api.key", "api.tls_cert", "cannot be loaded"),
    ],
)
def test_invalid_certificate_or_key_file_is_named(files: Path, cert: str, key: str, field: str, why: str) -> None:
    (files / "binary").write_bytes(bytes(range(256)))
    (files / "broken").write_text("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n")
    with pytest.raises(InvalidConfig, match=why) as raised:
        server_context(str(files / cert), str(files / key))
    assert raised.value.field == field


@pytest.mark.parametrize("given", ["tls_cert", "tls_key"])
def test_certificate_and_key_are_required_together(given: str) -> None:
    with pytest.raises(InvalidConfig, match="TLS requires both"):
        ApiSection(**{given: "/etc/fofoca/api.pem"})  # type: ignore[arg-type]
