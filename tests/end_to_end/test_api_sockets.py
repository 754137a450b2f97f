"""Test the API over real TCP and Unix sockets, with persistent connections and misbehaving clients."""

import importlib.util
import socket
import stat
import sys
import time
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import pytest
import trio
import trio.testing

from cluster import KeyRing
from fofoca.routes import API
from fofoca.transport.agents import Agents, parse_address
from node.api.framework import server
from node.api.framework.rpc import serve_calls
from node.api.framework.server import serve
from node.base.errors import AgentUnreachable, ApiProblem, PeerRefused
from node.peers.rpc import Peers, body_cipher
from node.security.tokens import Tokens
from tests.node.api.conftest import as_loader, listen_config
from tests.node.peers.raw import raw
from tests.waiting import HANG_S, fail_on_hang

JOB = {"name": "hello", "argv": ["echo", "hi"], "cpu_milli": 250, "memory_bytes": 64 << 20}


def _fakes():
    path = Path(__file__).parents[1] / "node" / "api" / "conftest.py"
    spec = importlib.util.spec_from_file_location("api_fakes", path)
    module = importlib.util.module_from_spec(spec)
    sys.modules["api_fakes"] = module
    spec.loader.exec_module(module)
    return module


fakes = _fakes()
TOKEN = Tokens(fakes.KEY).create("ana", "admin", time.time())


@asynccontextmanager
async def served(tmp_path: Path, connections_max: int = 50, stall_timeout_s: float = 5.0):
    node = fakes.make_cluster(1, stall_timeout_s=stall_timeout_s)["n1"]
    listening = listen_config(
        tmp_path / "run" / "api.sock",
        connections_max=connections_max,
        stall_timeout_s=stall_timeout_s,
    )
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            node.port = await nursery.start(
                partial(serve, as_loader(node.app), partial(serve_calls, node.services), listening)
            )
            node.socket_path = listening.socket_path
            yield node
            nursery.cancel_scope.cancel()


async def exchange(port: int, request: bytes, timeout_s: float = 5.0) -> bytes:
    """Send raw bytes, and return the bytes received until the server closes the connection or the timeout expires."""
    stream = await trio.open_tcp_stream("127.0.0.1", port)
    response = b""
    async with stream:
        with trio.move_on_after(timeout_s):
            # Like a real client, read an early response even if the request could not be sent completely.
            with suppress(trio.BrokenResourceError):
                await stream.send_all(request)
            with suppress(trio.BrokenResourceError):
                async for chunk in stream:
                    response += chunk
    return response


def head(method: str = "GET", path: str = "/v1/version", **headers: str) -> bytes:
    lines = [f"{method} {path} HTTP/1.1", "host: n", f"authorization: Bearer {TOKEN}"]
    lines += [f"{name.replace('_', '-')}: {value}" for name, value in headers.items()]
    return "\r\n".join(lines).encode() + b"\r\n\r\n"


def make_client(url: str) -> Agents:
    return Agents([parse_address(url)], TOKEN)


async def call(method, *arguments, **options):
    """Run a blocking client call in a thread, so that the server in this process can respond."""
    return await trio.to_thread.run_sync(partial(method, *arguments, **options))


async def test_tcp_and_unix_socket_give_same_responses(tmp_path):
    async with served(tmp_path) as node:
        urls = [f"http://127.0.0.1:{node.port}", f"unix://{node.socket_path}"]
        for agents in map(make_client, urls):
            assert (await call(agents.get, "/v1/version")).json()["node"] == "n1"
            job_id = (await call(agents.post, "/v1/jobs", JOB)).json()["id"]
            assert (await call(agents.get, f"/v1/jobs/{job_id}")).json()["name"] == "hello"
            assert len((await call(agents.post, "/v1/jobs", [JOB, JOB])).json()["ids"]) == 2
            assert (await call(agents.delete, f"/v1/jobs/{job_id}")).json()["state"] == "cancelled"
            with pytest.raises(ApiProblem) as refused:
                await call(agents.post, "/v1/jobs", {**JOB, "cpu_milli": "much"})
            assert refused.value.document["field"] == "cpu_milli"
        assert len((await call(make_client(urls[0]).get, "/v1/jobs")).json()) == 6


async def test_unix_socket_is_owner_only_and_removed_on_shutdown(tmp_path):
    async with served(tmp_path) as node:
        mode = node.socket_path.stat().st_mode
        assert stat.S_ISSOCK(mode)
        assert stat.S_IMODE(mode) == 0o600
        path = node.socket_path
    assert not path.exists()


async def test_stale_unix_socket_is_replaced(tmp_path):
    (tmp_path / "run").mkdir()
    stale = socket.socket(socket.AF_UNIX)
    stale.bind(str(tmp_path / "run" / "api.sock"))
    stale.close()
    async with served(tmp_path) as node:
        response = await call(make_client(f"unix://{node.socket_path}").get, "/v1/version")
        assert response.json()["node"] == "n1"


async def test_images_are_streamed_in_both_directions(tmp_path):
    async with served(tmp_path) as node:
        agents = make_client(f"http://127.0.0.1:{node.port}")
        chunks = (b"x" * 65_536 for _ in range(64))
        image = (await call(agents.put_stream, API.put_image("busybox:1"), chunks, 10.0)).json()
        assert image["size_bytes"] == 64 * 65_536
        exported = await call(lambda: list(agents.get_stream(API.get_image_export("busybox:1"), 10.0)))
        assert sum(map(len, exported)) == 64 * 65_536
        await call(agents.delete, "/v1/images/busybox:1")
        with pytest.raises(ApiProblem, match="no image busybox:1"):
            await call(agents.delete, "/v1/images/busybox:1")


async def test_unreachable_agent_raises_clear_error(tmp_path):
    with pytest.raises(AgentUnreachable, match="Cannot reach an agent at unix://"):
        await call(make_client(f"unix://{tmp_path}/none.sock").get, "/v1/version")


async def test_unread_request_body_does_not_hold_connection(tmp_path):
    async with served(tmp_path, connections_max=1) as node:
        job_id = await node.jobs.submit("ana", fakes.JobSpec("x", ("x",), fakes.Resources(1, 1 << 20)))
        for method, path, status in [("POST", "/v1/version", 405), ("GET", f"/v1/jobs/{job_id}?wait_s=0.2", 200)]:
            request = head(method, path, content_length=str(20 << 20)) + b"x" * (4 << 20)
            response = await exchange(node.port, request, timeout_s=2)
            assert response.startswith(b"HTTP/1.1 %d" % status)
        assert b" 200 " in await exchange(node.port, head(connection="close"))


async def test_client_that_does_not_read_is_disconnected(tmp_path):
    async with served(tmp_path, connections_max=1, stall_timeout_s=0.3) as node:
        node.images.stored["big", "latest"] = b"x" * (32 << 20)
        stream = await trio.open_tcp_stream("127.0.0.1", node.port)
        async with stream:
            await stream.send_all(head(path="/v1/images/big/export"))
            # There is only one slot, so the next client is served only after the first is disconnected.
            assert b" 200 " in await exchange(node.port, head(connection="close"))


async def test_stalled_request_body_gets_408(tmp_path):
    async with served(tmp_path, stall_timeout_s=0.3) as node:
        response = await exchange(node.port, head("POST", "/v1/jobs", content_length="100") + b"[")
    assert response.startswith(b"HTTP/1.1 408")
    assert b"urn:fofoca:problem:too-slow" in response


async def test_stalled_headers_close_connection(tmp_path, monkeypatch):
    monkeypatch.setattr(server, "KEEP_ALIVE_S", 0.3)
    async with served(tmp_path, connections_max=1, stall_timeout_s=10 * HANG_S) as node:
        with fail_on_hang():
            await exchange(node.port, b"GET /v1/version HTTP/1.1\r\nhost:", timeout_s=10 * HANG_S)


@pytest.mark.parametrize(
    "request_bytes",
    [
        head(x_filler="y" * 100_000),
        b"GET /\xff\xfe HTTP/1.1\r\nhost: n\r\n\r\n",
        b"\x16\x03\x01 not http\r\n\r\n",
        b"GET / HTTP/1.1\r\nhost: n\r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\n",
        b"POST /v1/jobs HTTP/1.1\r\nhost: n\r\ntransfer-encoding: chunked\r\n\r\nzz\r\n",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nnonsense",
    ],
)
async def test_malformed_request_closes_only_its_connection(tmp_path, request_bytes):
    async with served(tmp_path) as node:
        agents = make_client(f"http://127.0.0.1:{node.port}")
        await call(agents.get, "/v1/version")
        response = await exchange(node.port, request_bytes, timeout_s=0.5)
        assert b" 200 " not in response
        assert b"Traceback" not in response
        assert (await call(agents.get, "/v1/version")).json()["node"] == "n1"


async def test_request_in_flight_completes_before_shutdown(tmp_path, nursery, monkeypatch):
    arrived = trio.Event()
    responded = trio.Event()
    async with served(tmp_path) as node:
        agents = make_client(f"http://127.0.0.1:{node.port}")
        job_id = (await call(agents.post, "/v1/jobs", JOB)).json()["id"]
        responses = []
        wait_for_job = node.jobs.wait

        async def report_arrival(*arguments):
            arrived.set()
            return await wait_for_job(*arguments)

        async def wait() -> None:
            responses.append((await call(agents.get, f"/v1/jobs/{job_id}", wait_s=0.5)).json())
            responded.set()

        monkeypatch.setattr(node.jobs, "wait", report_arrival)
        nursery.start_soon(wait)
        await arrived.wait()
    with trio.fail_after(20):
        await responded.wait()
    assert [job["state"] for job in responses] == ["pending"]


async def test_encrypted_rpc_works_over_real_connection(tmp_path):
    async with served(tmp_path) as node:

        async def echo(sender: str, payload: bytes) -> bytes:
            return sender.encode() + payload

        node.peers.register(raw("echo"), echo)
        peers = Peers("n2", body_cipher("n2", KeyRing(fakes.KEY, label="test")))
        peers.set_member("n1", 1, f"127.0.0.1:{node.port}")
        for _ in range(3):
            assert await peers.call("n1", raw("echo"), b"!", 5) == b"n2!"
        large = b"x" * (5 << 20)
        assert await peers.call("n1", raw("echo"), large, 5) == b"n2" + large
        stranger = Peers("n2", body_cipher("n2", KeyRing(bytes(32), label="test")))
        stranger.set_member("n1", 1, f"127.0.0.1:{node.port}")
        with pytest.raises(PeerRefused, match="401"):
            await stranger.call("n1", raw("echo"), b"!", 5)
        assert node.peers.refused.total() == 1
        await peers.close()
        await stranger.close()


async def test_rpc_connection_carries_only_rpcs_and_closes_with_server(tmp_path, monkeypatch):
    for timeout in ("GRACE_S", "KEEP_ALIVE_S"):  # A shutdown that waits for an idle connection now hangs.
        monkeypatch.setattr(server, timeout, HANG_S)
    async with served(tmp_path, stall_timeout_s=HANG_S) as node:
        sealer = body_cipher("n2", KeyRing(fakes.KEY, label="test"))
        body = sealer.encrypt(b"no call")
        call = head("POST", "/internal/v1/rpc", content_length=str(len(body))) + body
        response = await exchange(node.port, call + head())
        assert response.count(b"HTTP/1.1 ") == 1, "what is refused ends the connection"
        for bad in (head("POST", "/internal/v1/rpc"), head("POST", "/internal/v1/rpc", content_length="99999999")):
            response = await exchange(node.port, bad)
            assert response.startswith(b"HTTP/1.1 4"), response
            assert b"connection: close" in response
        assert (await exchange(node.port, head("POST", "/internal/v1/rpc", a="1", A="2"))) == b""
        idle = await trio.open_tcp_stream("127.0.0.1", node.port)
        await idle.send_all(b"POST /internal/v1/rpc HTTP/1.1\r\nhost: n")
        await trio.testing.wait_all_tasks_blocked()
    assert await idle.receive_some() == b""
