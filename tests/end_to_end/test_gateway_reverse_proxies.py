"""The example configurations in docs/examples/gateway work with the real reverse proxies in front of a gateway."""

import os
import shutil
import socket
import subprocess
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import h11
import httpx
import pytest
import trio

from node.gateway.proxy.site_request import HEADERS
from tests.node.gateway.http_parts import (
    PATIENCE_S,
    Backend,
    MemorySites,
    RawClient,
    RunningGateway,
    backend,
    run_gateway,
    scripted,
    send_response,
)
from tests.waiting import until

EXAMPLES = Path(__file__).parents[2] / "docs/examples/gateway"
HOST = "shimoo.com.br"
KEY = "b:u:shimoo:1"
SPOOFED_HEADERS = {"X-Backend": "b:u:shimoo:9", "X-User": "shimoo", "X-Memory-Limit": "9999", "X-Fofoca-Door": "answer",
         "X-Fofoca-Token": "fof1.x", "X-Instance": "9", "X-Forwarded-For": "6.6.6.6"}  # fmt: skip


def program(name: str) -> str:
    path = shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin:/sbin")
    if path is None:
        pytest.skip(f"{name} is not installed; tools/prepare-host gets those that Debian has")
    return path


def free_ports(count: int) -> list[int]:
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [socket.getsockname()[1] for socket in sockets]
    for sock in sockets:
        sock.close()
    return ports


async def wait_until_listening(port: int, process: trio.Process) -> None:
    async def is_listening() -> bool:
        assert process.poll() is None, "the proxy has exited"
        try:
            stream = await trio.open_tcp_stream("127.0.0.1", port)
        except OSError:
            return False
        await stream.aclose()
        return True

    await until(is_listening)


@asynccontextmanager
async def running(command: list[str], ports: list[int]) -> AsyncIterator[None]:
    """Run a server in the foreground until the context exits."""
    async with trio.open_nursery() as nursery:
        process = await nursery.start(partial(trio.run_process, command, check=False))
        try:
            for port in ports:
                await wait_until_listening(port, process)
            yield
        finally:
            process.terminate()
            with trio.move_on_after(PATIENCE_S, shield=True):
                await process.wait()
            if process.returncode is None:
                process.kill()
            nursery.cancel_scope.cancel()


def create_certificate(directory: Path) -> None:
    """Create a self-signed certificate for the site's host name."""
    files = ["-keyout", str(directory / f"{HOST}.key"), "-out", str(directory / f"{HOST}.crt")]
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
    subprocess.run(["openssl", "req", "-x509", *key, *files, "-subj", f"/CN={HOST}"], check=True, capture_output=True)
    (directory / f"{HOST}.key").chmod(0o644)  # nginx's workers must read it


def example(name: str, gateway_ports: Sequence[int]) -> str:
    """Return an example configuration for the gateways at these ports.

    A single port replaces both of the example's gateways.
    """
    text = (EXAMPLES / name).read_text()
    return text.replace("10.0.0.1:8650", f"127.0.0.1:{gateway_ports[0]}").replace(
        "10.0.0.2:8650", f"127.0.0.1:{gateway_ports[-1]}"
    )


@asynccontextmanager
async def nginx(*gateway_ports: int, read_timeout: str = "120s") -> AsyncIterator[tuple[int, int, int]]:
    """Run the nginx example and yield its ports for forwarding, for address lookups and for TLS."""
    command = program("nginx")
    directory = Path(tempfile.mkdtemp(prefix="fofoca-nginx."))
    directory.chmod(0o755)
    forward, lookup, tls = free_ports(3)
    create_certificate(directory)
    text = example("nginx.conf", gateway_ports).replace(
        "proxy_read_timeout 120s;", f"proxy_read_timeout {read_timeout};"
    )
    text = text.replace("upstream_timeout 10s;", "upstream_timeout 1500ms;").replace(
        "listen 8080;", f"listen 127.0.0.1:{forward};"
    )
    text = text.replace("listen 8081;", f"listen 127.0.0.1:{lookup};")
    text = text.replace("listen 443 ssl;", f"listen 127.0.0.1:{tls} ssl;").replace("/etc/nginx/sites", str(directory))
    temp_paths = "".join(
        f"{kind}_temp_path {directory};\n" for kind in ("proxy", "fastcgi", "uwsgi", "scgi", "client_body")
    )
    text = text.replace("http {", f"http {{\naccess_log off;\n{temp_paths}", 1)
    text = f"daemon off;\npid {directory}/pid;\n" + text.replace("processes auto", "processes 1")
    shutil.copy(EXAMPLES / "fofoca-words.conf", directory)
    (directory / "nginx.conf").write_text(text)
    argv = [command, "-p", str(directory), "-e", f"{directory}/errors", "-c", f"{directory}/nginx.conf"]
    try:
        async with running(argv, [forward, lookup, tls]):
            yield forward, lookup, tls
    finally:
        shutil.rmtree(directory)


@asynccontextmanager
async def haproxy(*gateway_ports: int) -> AsyncIterator[int]:
    """Run the HAProxy example and yield its port."""
    command = program("haproxy")
    (port,) = free_ports(1)
    text = example("haproxy.cfg", gateway_ports).replace("bind :8080", f"bind 127.0.0.1:{port}")
    with tempfile.TemporaryDirectory(prefix="fofoca-haproxy.") as directory:
        (Path(directory) / "haproxy.cfg").write_text(text)
        async with running([command, "-db", "-q", "-f", f"{directory}/haproxy.cfg"], [port]):
            yield port


@asynccontextmanager
async def caddy(*gateway_ports: int) -> AsyncIterator[int]:
    """Run the Caddy example with certificates from its internal CA, and yield its TLS port."""
    command = program("caddy")
    port, plain = free_ports(2)
    text = example("Caddyfile", gateway_ports).replace("\ttls {", "\ttls internal {")
    global_options = (
        f"admin off\nhttp_port {plain}\nhttps_port {port}\nskip_install_trust\nauto_https disable_redirects\n"
    )
    with tempfile.TemporaryDirectory(prefix="fofoca-caddy.") as directory:
        (Path(directory) / "Caddyfile").write_text(text.replace("{\n", "{\n" + global_options, 1))
        argv = [
            "env",
            f"XDG_DATA_HOME={directory}",
            f"HOME={directory}",
            command,
            "run",
            "--config",
            f"{directory}/Caddyfile",
        ]
        async with running(argv, [port]):
            yield port


@asynccontextmanager
async def traefik(*gateway_ports: int) -> AsyncIterator[int]:
    """Run the Traefik example and yield its port."""
    command = program("traefik")
    (port,) = free_ports(1)
    text = example("traefik.yml", gateway_ports)
    with tempfile.TemporaryDirectory(prefix="fofoca-traefik.") as directory:
        (Path(directory) / "fofoca.yml").write_text(text)
        options = [f"--entryPoints.web.address=127.0.0.1:{port}", f"--providers.file.filename={directory}/fofoca.yml"]
        async with running([command, *options], [port]):

            async def has_loaded_routes() -> bool:
                return b"page not found" not in (await get(port, host="other.example")).content

            await until(has_loaded_routes)
            yield port


async def get(port: int, path: str = "/", host: str = HOST, **more: object) -> httpx.Response:
    async with httpx.AsyncClient(timeout=PATIENCE_S, trust_env=False) as client:
        headers = {"Host": host, **SPOOFED_HEADERS}
        return await client.request("GET", f"http://127.0.0.1:{port}{path}", headers=headers, **more)  # type: ignore[arg-type]


async def visit(port: int, host: str, path: str = "/a?b=c") -> httpx.Response:
    """Send a request over TLS without verifying the certificate."""
    async with httpx.AsyncClient(timeout=PATIENCE_S, trust_env=False, verify=False) as client:
        request = client.build_request(
            "GET", f"https://127.0.0.1:{port}{path}", headers={"Host": host, **SPOOFED_HEADERS}
        )
        request.extensions["sni_hostname"] = host
        return await client.send(request)


@asynccontextmanager
async def platform(**settings: object) -> AsyncIterator[tuple[RunningGateway, Backend]]:
    """Yield a gateway that trusts this host as a reverse proxy, and the backend of a sleeping site."""
    sites = MemorySites()
    async with backend() as application, run_gateway(sites, front_ends=("127.0.0.1/32",), **settings) as gateway:
        sites.ports[KEY] = application.port
        yield gateway, application


async def assert_forwards(port: int, gateway: RunningGateway, application: Backend) -> None:
    """Assert that a request through the proxy starts only the site that the proxy selects."""
    cold = await get(port, "/a?b=c")
    assert (cold.status_code, cold.headers["x-fofoca-cold-start"]) == (200, "1")
    assert cold.json()["target"] == "/a?b=c"
    seen = application.headers()
    assert (seen["x-forwarded-for"], seen["x-forwarded-host"]) == ("127.0.0.1, 127.0.0.1", HOST)
    warm = await get(port, content=b"x" * 300_000)
    assert (warm.status_code, warm.json()["bytes"]) == (200, 300_000)
    assert "x-fofoca-cold-start" not in warm.headers
    assert list(gateway.sites.views) == [KEY]
    assert "x-backend-address" not in warm.headers
    unknown = await get(port, host="other.example")
    assert unknown.status_code == 404
    assert unknown.headers["content-type"] == "application/problem+json"


async def test_nginx_forwards_requests_to_gateway() -> None:
    async with platform() as (gateway, application), nginx(gateway.port) as (port, _, _):
        await assert_forwards(port, gateway, application)


async def test_nginx_terminates_tls_with_per_site_certificate() -> None:
    async with platform() as (gateway, application), nginx(gateway.port) as (_, _, port):
        assert (await visit(port, HOST)).status_code == 200
        assert application.headers()["x-forwarded-proto"] == "https"
        with pytest.raises(httpx.ConnectError):
            await visit(port, "other.example")


async def test_haproxy_forwards_requests_to_gateway() -> None:
    async with platform() as (gateway, application), haproxy(gateway.port) as port:
        await assert_forwards(port, gateway, application)


async def test_traefik_forwards_requests_to_gateway() -> None:
    async with platform() as (gateway, application), traefik(gateway.port) as port:
        await assert_forwards(port, gateway, application)


async def test_caddy_gets_certificates_only_for_sites_and_forwards_to_gateway() -> None:
    async with platform() as (gateway, application), caddy(gateway.port) as port:
        with pytest.raises(httpx.ConnectError):
            await visit(port, HOST)
        gateway.sites.add(KEY, HOST, application.port, "asleep")
        response = await visit(port, HOST)
        assert (response.status_code, response.headers["x-fofoca-cold-start"]) == (200, "1")
        assert response.json()["target"] == "/a?b=c"
        assert application.headers()["x-forwarded-proto"] == "https"
        assert list(gateway.sites.views) == [KEY]


async def test_nginx_looks_up_address_at_gateway_and_proxies_directly() -> None:
    async with platform() as (gateway, application), nginx(gateway.port) as (_, port, _):
        response = await get(port, "/a?b=c", content=b"x" * 300_000)
        assert response.status_code == 200
        assert (response.json()["target"], response.json()["bytes"]) == ("/a?b=c", 300_000)
        # Only the address lookup went through the gateway, not the request itself.
        assert not {"via", "x-fofoca-door", "x-fofoca-token", *HEADERS} & set(application.headers())
        assert gateway.counts.answered == 1
        assert list(gateway.sites.views) == [KEY]


async def test_nginx_relays_gateway_errors_from_address_lookup() -> None:
    async with platform(hold_s=0.0) as (gateway, _), nginx(gateway.port) as (_, port, _):
        unknown = await get(port, host="other.example", content=b"x" * 300_000)
        assert (unknown.status_code, unknown.json()["type"]) == (404, "urn:fofoca:problem:unknown-host")
        gateway.sites.start_gate = trio.Event()
        response = await get(port)
        assert (response.status_code, response.headers["retry-after"]) == (503, "2")


async def assert_websocket_works(port: int, quiet_s: float = 0.0) -> None:
    client = RawClient(await trio.open_tcp_stream("127.0.0.1", port))
    await client.send(
        f"GET /chat HTTP/1.1\r\nHost: {HOST}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
        "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n".encode()
    )
    received = b""
    with trio.fail_after(PATIENCE_S):
        while b"\r\n\r\n" not in received:
            received += await client.stream.receive_some(65_536)
        assert received.startswith(b"HTTP/1.1 101 ")
        await trio.sleep(quiet_s)
        await client.send(b"raw")
        assert await client.stream.receive_some(65_536) == b"RAW"


async def upgraded(_: Backend, __: h11.Connection, stream: trio.SocketStream) -> None:
    await stream.send_all(
        b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
        b"Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n"
    )
    while data := await stream.receive_some(65_536):
        await stream.send_all(data.upper())
    raise trio.BrokenResourceError


async def test_websockets_pass_through_haproxy_and_gateway() -> None:
    async with platform() as (gateway, application), haproxy(gateway.port) as port:
        application.responder = upgraded
        await assert_websocket_works(port)


async def test_websockets_through_nginx_may_idle_longer_than_read_timeout() -> None:
    async with platform() as (gateway, application), nginx(gateway.port, read_timeout="1s") as ports:
        application.responder = upgraded
        async with trio.open_nursery() as nursery:
            for port in ports[:2]:
                nursery.start_soon(assert_websocket_works, port, 1.5)


async def test_response_with_large_headers_passes_through_nginx() -> None:
    """If nginx rejected the response, it would mark the gateway as failed and take all sites down for a while."""

    async def large(_: Backend, connection: h11.Connection, stream: trio.SocketStream) -> None:
        await send_response(connection, stream, b"{}", X_Large="x" * 60_000)

    async with platform() as (gateway, application), nginx(gateway.port) as (forward, lookup, _):
        application.responder = large
        for port in (forward, lookup):
            response = await get(port)
            assert (response.status_code, len(response.headers["x-large"])) == (200, 60_000)


OK = b"HTTP/1.1 200 OK\r\nConnection: close\r\n"
HOSTILE = {
    "/large": OK + b"X-Large: " + b"x" * 60_000 + b"\r\n\r\n",
    "/too-large": OK + b"X-Large: " + b"x" * 70_000 + b"\r\n\r\n",
    "/many": OK + b"Set-Cookie: a=b\r\n" * 500 + b"\r\n",
    "/twice": OK + b"Content-Length: 1\r\nContent-Length: 2\r\nLocation: a\r\nLocation: b\r\n\r\nxx",
    "/early": b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n" + OK + b"Content-Length: 0\r\n\r\n",
    "/failing": b"HTTP/1.1 503 No\r\nConnection: close\r\n\r\n",
    "/nonsense": b"\x00\xff nonsense\r\n\r\n",
    "/dies": b"",
    "/dies-later": OK + b"Content-Length: 100\r\n\r\nhalf",
}


async def hostile(stream: trio.SocketStream) -> None:
    if words := (await stream.receive_some(65_536)).decode().split():
        if words[1] == "/silent":
            await trio.sleep_forever()
        await stream.send_all(HOSTILE[words[1]])
    await stream.aclose()


@asynccontextmanager
async def reverse_proxy(name: str, *gateway_ports: int) -> AsyncIterator[int]:
    """Run the named example and yield the port that forwards requests to the gateways."""
    if name == "nginx":
        async with nginx(*gateway_ports, read_timeout="1s") as (port, _, _):
            yield port
    else:
        async with {"haproxy": haproxy, "traefik": traefik, "caddy": caddy}[name](*gateway_ports) as port:
            yield port


@pytest.mark.parametrize("name", ["nginx", "haproxy", "traefik", "caddy"])
async def test_hostile_site_or_failed_gateway_does_not_take_other_sites_down(name: str) -> None:
    async def status(host: str, path: str = "/") -> int:
        return (await (visit(port, host, path) if name == "caddy" else get(port, path, host))).status_code

    async with (
        platform() as (gateway, application),
        run_gateway(gateway.sites, front_ends=("127.0.0.1/32",)) as second,
        scripted(hostile) as bad,
        reverse_proxy(name, gateway.port, second.port) as port,
    ):
        gateway.sites.add(KEY, HOST, application.port)
        gateway.sites.add("b:u:evil:1", "evil.example", bad)
        # Only nginx has a timeout that is short enough to wait for.
        paths = [*HOSTILE, "/silent"] if name == "nginx" else list(HOSTILE)
        for path in paths:
            with suppress(httpx.TransportError):  # this site's visitor may get any result
                await status("evil.example", path)
            assert [await status(HOST) for _ in range(2)] == [200] * 2, path
        gateway.scope.cancel()
        assert [await status(HOST) for _ in range(6)] == [200] * 6


def test_unmodified_haproxy_example_is_valid() -> None:
    """The file that a user copies must be accepted as it is, apart from its addresses."""
    checked = subprocess.run(
        [program("haproxy"), "-c", "-f", str(EXAMPLES / "haproxy.cfg")], capture_output=True, text=True, check=False
    )
    assert checked.returncode == 0, checked.stderr
    assert "[WARNING]" not in checked.stderr


async def test_examples_set_or_clear_every_gateway_control_header() -> None:
    """Visitors must not be able to pass a newly added control header through the example configurations."""
    nginx_text = (EXAMPLES / "fofoca-words.conf").read_text().lower()
    haproxy_text = (EXAMPLES / "haproxy.cfg").read_text()
    to_containers = (EXAMPLES / "nginx.conf").read_text().lower()
    caddy_text = (EXAMPLES / "Caddyfile").read_text().lower()
    traefik_text = (EXAMPLES / "traefik.yml").read_text().lower()
    for header in (*HEADERS, "x-fofoca-token", "x-fofoca-door"):
        assert f'\n          {header}: ""\n' in traefik_text, header
        assert header.startswith("x-fofoca-") or f"request_header -{header}\n" in caddy_text, header
        assert f"proxy_set_header {header} " in nginx_text, header
        assert f'proxy_set_header {header} "";' in to_containers, header
    for header in HEADERS:
        assert header.removeprefix("x-") in haproxy_text.split("^x-(")[1].split(")$")[0].split("|"), header
