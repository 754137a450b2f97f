"""Tests for proxying requests and responses: integrity, streaming and keep-alive connections."""

import hashlib
import json
import resource

import h11
import httpx
import pytest
import trio
import trio.testing

from node.base.errors import PeerUnreachable
from node.gateway.proxy import exchange
from node.gateway.proxy.stream import GatewayStream
from tests.node.gateway.http_parts import (
    HOST,
    KEY,
    PATIENCE_S,
    Backend,
    MemorySites,
    RawClient,
    backend,
    run_gateway,
    scripted,
    send_response,
    until,
)
from tests.waiting import fail_on_hang

GET = f"GET /a?b=c HTTP/1.1\r\nHost: {HOST}\r\n\r\n".encode()


def sites_at(port: int) -> MemorySites:
    sites = MemorySites()
    sites.add(port=port)
    return sites


async def test_request_and_response_pass_unchanged() -> None:
    async with backend() as upstream, run_gateway(sites_at(upstream.port)) as gateway, httpx.AsyncClient() as client:
        body = b"x" * 100_000
        response = await client.put(
            f"http://127.0.0.1:{gateway.port}/a%20b?c=d", content=body, headers={"Host": HOST, "X-Colour": "red"}
        )
        assert response.status_code == 200
        seen = response.json()
        assert (seen["method"], seen["target"], seen["bytes"]) == ("PUT", "/a%20b?c=d", 100_000)
        assert seen["sha256"] == hashlib.sha256(body).hexdigest()
        assert upstream.headers()["x-colour"] == "red"
        assert upstream.headers()["host"] == HOST
        assert "x-fofoca-cold-start" not in response.headers
        await until(lambda: (gateway.sites.used, gateway.sites.open[KEY]) == (1, 0))


async def test_connections_are_kept_alive_on_both_sides() -> None:
    async with backend() as upstream, run_gateway(sites_at(upstream.port)) as gateway:
        client = await gateway.connect()
        for _ in range(5):
            await client.send(GET)
            assert (await client.read_response())[0] == 200
        assert upstream.connections == 1
        assert gateway.counts.connections == 1


async def test_pipelined_requests_get_responses_in_order() -> None:
    async with backend() as upstream, run_gateway(sites_at(upstream.port)) as gateway:
        client = await gateway.connect()
        await client.send(b"".join(f"GET /{n} HTTP/1.1\r\nHost: {HOST}\r\n\r\n".encode() for n in range(20)))
        targets = [json.loads((await client.read_response())[2])["target"] for _ in range(20)]
        assert targets == [f"/{n}" for n in range(20)]


async def test_body_that_has_arrived_is_sent_with_its_head(monkeypatch: pytest.MonkeyPatch) -> None:
    writes = []
    send = GatewayStream.send

    async def record(stream: GatewayStream, data: bytes, stall_s: float) -> None:
        writes.append(bytes(data))
        await send(stream, data, stall_s)

    monkeypatch.setattr(GatewayStream, "send", record)
    async with backend() as upstream, run_gateway(sites_at(upstream.port)) as gateway:
        client = await gateway.connect()
        await client.send(f"POST / HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: 5\r\n\r\norder".encode() + GET)
        assert [json.loads((await client.read_response())[2])["bytes"] for _ in range(2)] == [5, 0]
    (request,) = [data for data in writes if data.startswith(b"POST")]
    assert request.endswith(b"\r\n\r\norder")


async def test_empty_line_before_request_is_skipped_and_starts_no_timeout() -> None:
    async with backend() as upstream, run_gateway(sites_at(upstream.port), head_timeout_s=0.1) as gateway:
        client = await gateway.connect()
        await client.send(b"POST" + GET[3:-2] + b"Content-Length: 1\r\n\r\nx" + b"\r")
        assert (await client.read_response())[0] == 200
        await client.send(b"\n")
        await trio.sleep(0.2)
        await client.send(GET)
        assert (await client.read_response())[0] == 200


async def test_chunked_bodies_pass_in_both_directions() -> None:
    async def in_chunks(_: Backend, connection: h11.Connection, stream: trio.SocketStream) -> None:
        head = h11.Response(status_code=200, headers=[("Transfer-Encoding", "chunked")])
        await stream.send_all(connection.send(head) or b"")
        for piece in (b"one", b"two", b"x" * 70_000):
            await stream.send_all(connection.send(h11.Data(data=piece)) or b"")
        await stream.send_all(connection.send(h11.EndOfMessage()) or b"")

    async with backend(in_chunks) as upstream, run_gateway(sites_at(upstream.port)) as gateway:
        client = await gateway.connect()
        await client.send(f"POST / HTTP/1.1\r\nHost: {HOST}\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nab".encode())
        await trio.testing.wait_all_tasks_blocked()
        await client.send(b"c\r\n1;x=y\r\nd\r\n0\r\nTrailer-Field: 1\r\n\r\n")
        status, headers, body = await client.read_response("POST")
        assert (status, body) == (200, b"onetwo" + b"x" * 70_000)
        assert headers["transfer-encoding"] == "chunked"
        assert upstream.requests[0]["sha256"] == hashlib.sha256(b"abcd").hexdigest()
        await client.send(GET)
        assert (await client.read_response())[0] == 200


async def test_response_without_length_becomes_chunked() -> None:
    async def until_close(stream: trio.SocketStream) -> None:
        await stream.receive_some(65_536)
        await stream.send_all(b"HTTP/1.0 200 OK\r\n\r\nall of it")
        await stream.aclose()

    async with scripted(until_close) as port, run_gateway(sites_at(port)) as gateway:
        client = await gateway.connect()
        await client.send(GET)
        status, headers, body = await client.read_response()
        assert (status, body, headers["transfer-encoding"]) == (200, b"all of it", "chunked")
        await client.send(f"GET / HTTP/1.0\r\nHost: {HOST}\r\n\r\n".encode())
        rest = await client.read_to_eof()
        assert rest.endswith(b"\r\n\r\nall of it")
        assert b"chunked" not in rest


@pytest.mark.slow
async def test_one_gibibyte_is_streamed_without_buffering() -> None:
    size = 1 << 30

    async def large(stream: trio.SocketStream) -> None:
        await stream.receive_some(65_536)
        await stream.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % size)
        piece = bytes(1 << 20)
        for _ in range(size >> 20):
            await stream.send_all(piece)

    async with scripted(large) as port, run_gateway(sites_at(port)) as gateway:
        client = await gateway.connect()
        await client.send(GET)
        before_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        received = 0
        with trio.fail_after(PATIENCE_S * 2):
            while received < size:
                received += len(await client.stream.receive_some(1 << 20))
        assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before_kib < 64 << 10


async def test_slow_reader_applies_backpressure_to_backend() -> None:
    sent = 0

    async def endless(stream: trio.SocketStream) -> None:
        nonlocal sent
        await stream.receive_some(65_536)
        await stream.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % (1 << 40))
        while True:
            await stream.send_all(bytes(1 << 16))
            sent += 1 << 16

    async with scripted(endless) as port, run_gateway(sites_at(port)) as gateway:
        client = await gateway.connect()
        await client.send(GET)
        await until(lambda: sent)
        with fail_on_hang():
            await trio.testing.wait_all_tasks_blocked(0.1)
        # Only the kernel's socket buffers are filled.
        assert sent < 64 << 20


async def test_head_response_has_length_and_no_body() -> None:
    async def headless(stream: trio.SocketStream) -> None:
        while await stream.receive_some(65_536):
            await stream.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: 12345\r\n\r\n")

    async with scripted(headless) as port, run_gateway(sites_at(port)) as gateway:
        client = await gateway.connect()
        for _ in range(2):
            await client.send(f"HEAD / HTTP/1.1\r\nHost: {HOST}\r\n\r\n".encode())
            status, headers, body = await client.read_response("HEAD")
            assert (status, headers["content-length"], body) == (200, "12345", b"")


@pytest.mark.parametrize("status", [204, 304])
async def test_bodiless_responses_complete_immediately(status: int) -> None:
    async def bodiless(stream: trio.SocketStream) -> None:
        while await stream.receive_some(65_536):
            await stream.send_all(f"HTTP/1.1 {status} X\r\nETag: a\r\n\r\n".encode())

    async with scripted(bodiless) as port, run_gateway(sites_at(port)) as gateway:
        client = await gateway.connect()
        for _ in range(2):
            await client.send(GET)
            assert (await client.read_response())[0] == status


async def test_expect_100_continue_is_honoured() -> None:
    async with backend() as upstream, run_gateway(sites_at(upstream.port)) as gateway:
        client = await gateway.connect()
        await client.send(
            f"POST / HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: 5\r\nExpect: 100-continue\r\n\r\n".encode()
        )
        with trio.fail_after(PATIENCE_S):
            assert (await client.stream.receive_some(65_536)).startswith(b"HTTP/1.1 100 ")
        await client.send(b"hello")
        assert json.loads((await client.read_response())[2])["bytes"] == 5


async def test_websocket_upgrade_tunnels_bytes_both_ways() -> None:
    async def upgraded(stream: trio.SocketStream) -> None:
        head = bytes(await stream.receive_some(65_536))
        assert b"Upgrade: websocket" in head
        assert b"Sec-WebSocket-Key: k" in head
        await stream.send_all(
            b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
            b"Sec-WebSocket-Accept: a\r\n\r\n\x00first"
        )
        while data := await stream.receive_some(65_536):
            await stream.send_all(data.upper())
        await stream.send_all(b"bye")

    async with scripted(upgraded) as port, run_gateway(sites_at(port)) as gateway:
        client = await gateway.connect()
        await client.send(
            f"GET /chat HTTP/1.1\r\nHost: {HOST}\r\nConnection: keep-alive, Upgrade\r\nUpgrade: websocket\r\n"
            "Sec-WebSocket-Key: k\r\n\r\n".encode()
        )
        received = b""
        with trio.fail_after(PATIENCE_S):
            while not received.endswith(b"\x00first"):
                received += await client.stream.receive_some(65_536)
        assert received.startswith(b"HTTP/1.1 101 ")
        assert b"Sec-WebSocket-Accept: a" in received
        assert gateway.sites.open[KEY] == 1
        await client.send(b"\xffraw\x00")
        with trio.fail_after(PATIENCE_S):
            assert await client.stream.receive_some(65_536) == b"\xffRAW\x00"
        await client.stream.send_eof()
        assert await client.read_to_eof() == b"bye"
        await until(lambda: not gateway.sites.open[KEY])


async def test_only_websocket_upgrades_are_forwarded() -> None:
    async with backend() as upstream, run_gateway(sites_at(upstream.port)) as gateway:
        client = await gateway.connect()
        await client.send(
            f"GET / HTTP/1.1\r\nHost: {HOST}\r\nConnection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\n"
            "HTTP2-Settings: AAMAAABkAAQAAP__\r\n\r\n".encode()
        )
        assert (await client.read_response())[0] == 200
        assert not {"upgrade", "http2-settings", "connection"} & set(upstream.headers())


async def test_client_disconnect_aborts_backend_request() -> None:
    async def silent(_: Backend, __: h11.Connection, stream: trio.SocketStream) -> None:
        assert not await stream.receive_some(1)
        raise trio.BrokenResourceError

    async with backend(silent) as upstream, run_gateway(sites_at(upstream.port)) as gateway:
        client = await gateway.connect()
        await client.send(GET)
        await until(lambda: len(upstream.requests) == 1)
        await client.stream.aclose()
        await until(lambda: upstream.open == 0)
        await until(lambda: gateway.sites.open[KEY] == 0)
        assert gateway.counts.gone == 1


async def test_truncated_backend_response_is_visible_to_client() -> None:
    async def half(stream: trio.SocketStream) -> None:
        await stream.receive_some(65_536)
        await stream.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nhalf")
        await stream.aclose()

    async with scripted(half) as port, run_gateway(sites_at(port)) as gateway:
        client = await gateway.connect()
        await client.send(GET)
        with pytest.raises((h11.RemoteProtocolError, trio.BrokenResourceError)):
            await client.read_response()
        assert gateway.counts.cut_short == 1


async def test_bare_line_feeds_from_backend_are_normalized() -> None:
    async def script(stream: trio.SocketStream) -> None:
        await stream.receive_some(65_536)
        for piece in (b"HTTP/1.1 200 OK\r", b"\nContent-Type: text/plain\nX-A: 1\n", b"\n", b"\nbody\r\n"):
            await stream.send_all(piece)
            await trio.testing.wait_all_tasks_blocked()
        await stream.aclose()

    async with scripted(script) as port, run_gateway(sites_at(port)) as gateway:
        client = await gateway.connect()
        await client.send(GET)
        status, headers, body = await client.read_response()
        assert (status, headers["content-type"], headers["x-a"], body) == (200, "text/plain", "1", b"\nbody\r\n")


async def test_missing_or_malformed_response_returns_502() -> None:
    replies = [b"", b"HTTP/2 200\r\n\r\n", b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n",
               b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n",
               b"HTTP/1.1 101 Switching Protocols\r\n\r\n", b"HTTP/1.1 200 OK\r\nA : b\r\n\r\n"]  # fmt: skip
    reply = b""

    async def script(stream: trio.SocketStream) -> None:
        await stream.receive_some(65_536)
        await stream.send_all(reply)
        await stream.aclose()

    async with scripted(script) as port, run_gateway(sites_at(port), front_ends=("127.0.0.1/32",)) as gateway:
        for reply in replies:
            client = await gateway.connect()
            await client.send(GET)
            status, headers, body = await client.read_response()
            assert (status, headers["content-type"]) == (502, "application/problem+json"), reply
            assert str(port) in json.loads(body)["detail"]


async def test_only_idempotent_request_is_retried() -> None:
    tries: list[bytes] = []

    async def closes_after_one(stream: trio.SocketStream) -> None:
        first = True
        while data := await stream.receive_some(65_536):
            tries.append(bytes(data[:4]))
            if not first:
                return
            first = False
            await stream.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

    async with scripted(closes_after_one) as port, run_gateway(sites_at(port)) as gateway:
        client = await gateway.connect()
        for request, status in ((GET, 200), (GET, 200), (GET.replace(b"GET", b"POST"), 502)):
            await client.send(request)
            assert (await client.read_response())[0] == status
        # The second GET used the pooled connection and was retried on a new one. The POST was sent only once.
        assert tries == [b"GET ", b"GET ", b"GET ", b"POST"]
        assert gateway.counts.retried == 1


async def test_request_that_crashes_application_is_not_retried() -> None:
    requests: list[bytes] = []
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")

    async def die_of_the_first() -> None:
        stream = await listener.accept()
        requests.append(await stream.receive_some(65_536))
        await listener.aclose()
        await stream.aclose()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(die_of_the_first)
        async with run_gateway(sites_at(listener.socket.getsockname()[1])) as gateway:
            client = await gateway.connect()
            await client.send(GET)
            assert (await client.read_response())[0] == 502
            assert (len(requests), gateway.counts.retried) == (1, 0)


async def test_request_that_crashes_worker_is_not_sent_to_next_worker() -> None:
    requests: list[bytes] = []

    async def worker(stream: trio.SocketStream) -> None:
        requests.extend(filter(None, [await stream.receive_some(65_536)]))
        await stream.aclose()

    async with scripted(worker) as port, run_gateway(sites_at(port)) as gateway:
        client = await gateway.connect()
        await client.send(GET)
        assert ((await client.read_response())[0], len(requests)) == (502, 1)


async def test_idempotent_request_fails_over_from_silent_host(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def silent(_: Backend, __: h11.Connection, ___: trio.SocketStream) -> None:
        await trio.sleep_forever()

    monkeypatch.setattr(exchange, "REPLACEMENT_CHECK_S", 0.1)
    monkeypatch.setattr(exchange, "REPLACED_GRACE_S", 0.3)
    local = ("127.0.0.1/32",)
    async with (
        backend(silent) as gone,
        backend() as next_one,
        run_gateway(sites_at(gone.port), front_ends=local) as gateway,
    ):
        reader = await gateway.connect()
        writer = await gateway.connect()
        await reader.send(f"GET / HTTP/1.1\r\nHost: {HOST}\r\n\r\n".encode())
        await writer.send(f"POST / HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: 1\r\n\r\nx".encode())
        await until(lambda: len(gone.requests) == 2)
        gateway.sites.add(port=next_one.port)
        assert (await reader.read_response())[0] == 200
        status, _, body = await writer.read_response()
        assert (status, b"its container was replaced" in body) == (502, True)
        assert len(next_one.requests) == 1


@pytest.mark.parametrize("replacement", [{"draining": (0,)}, {"keeper": "n2"}], ids=["draining", "other controller"])
async def test_requests_finish_in_a_replaced_container_that_still_runs(
    monkeypatch: pytest.MonkeyPatch, replacement: dict[str, object]
) -> None:
    may_respond = trio.Event()

    async def slow(_: Backend, __: h11.Connection, stream: trio.SocketStream) -> None:
        await may_respond.wait()
        await stream.send_all(b"HTTP/1.1 201 Created\r\nContent-Length: 0\r\n\r\n")
        await trio.sleep_forever()

    monkeypatch.setattr(exchange, "REPLACEMENT_CHECK_S", 0.01)
    monkeypatch.setattr(exchange, "REPLACED_GRACE_S", 0.0)
    async with backend(slow) as old, backend() as new, run_gateway(sites_at(old.port)) as gateway:
        reader = await gateway.connect()
        uploader = await gateway.connect()
        await reader.send(GET)
        await uploader.send(f"POST / HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: 2\r\n\r\nx".encode())
        await until(lambda: old.connections == 2)
        gateway.sites.add(port=new.port, job=2, **replacement)
        gateway.sites.wake_calls.clear()
        await until(lambda: len(gateway.sites.wake_calls) > 10 or new.requests)
        await uploader.send(b"y")
        may_respond.set()
        assert [(await client.read_response())[0] for client in (reader, uploader)] == [201, 201]
        assert new.requests == []


async def test_pooled_connection_closed_by_backend_is_not_reused() -> None:
    async def closes(stream: trio.SocketStream) -> None:
        await stream.receive_some(65_536)
        await stream.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
        await stream.aclose()

    async with scripted(closes) as port, run_gateway(sites_at(port)) as gateway:
        client = await gateway.connect()
        for _ in range(3):
            await client.send(GET.replace(b"GET", b"POST"))
            assert (await client.read_response())[0] == 200
            await trio.testing.wait_all_tasks_blocked()


async def test_request_waits_during_controller_failover() -> None:
    async with backend() as upstream, run_gateway(sites_at(upstream.port)) as gateway:
        gateway.sites.add(port=upstream.port, phase="frozen")
        gateway.sites.failing = PeerUnreachable("n1", "gone")
        gateway.sites.failures = 2
        client = await gateway.connect()
        await client.send(GET)
        status, headers, _ = await client.read_response()
        assert (status, headers["x-fofoca-cold-start"], gateway.sites.failures) == (200, "1", 0)


async def test_shutdown_lets_open_requests_finish() -> None:
    may_respond = trio.Event()

    async def slowly(_: Backend, connection: h11.Connection, stream: trio.SocketStream) -> None:
        await may_respond.wait()
        await trio.testing.wait_all_tasks_blocked()
        await send_response(connection, stream, b"{}")

    async with backend(slowly) as upstream, run_gateway(sites_at(upstream.port), stop_grace_s=PATIENCE_S) as gateway:
        idle = await gateway.connect()
        busy = await gateway.connect()
        await busy.send(GET)
        await until(lambda: len(upstream.requests) == 1)
        gateway.scope.cancel()
        assert await idle.read_to_eof() == b""
        may_respond.set()
        status, headers, _ = await busy.read_response()
        assert (status, headers["connection"]) == (200, "close")
        await busy.stream.aclose()
        with pytest.raises(OSError, match="all attempts to connect"):
            RawClient(await trio.open_tcp_stream("127.0.0.1", gateway.port))


async def test_shutdown_aborts_requests_after_grace_period() -> None:
    async def never(_: Backend, __: h11.Connection, ___: trio.SocketStream) -> None:
        await trio.sleep_forever()

    async with backend(never) as upstream, run_gateway(sites_at(upstream.port), stop_grace_s=0.1) as gateway:
        client = await gateway.connect()
        await client.send(GET)
        await until(lambda: len(upstream.requests) == 1)
        gateway.scope.cancel()
        assert await client.read_to_eof() == b""
