"""Tests that the HTTP/1.1 server parses requests strictly and responds in order."""

import shutil
import socket
import subprocess
from collections.abc import AsyncIterator
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import pytest
import trio
from starlette.responses import Response, StreamingResponse
from starlette.types import Receive, Scope, Send

from node.api.framework import server
from node.api.framework.http_server import HttpServer
from node.base.errors import NotFound
from node.base.http import streams
from tests.node.api.conftest import as_loader, listen_config

GET = b"GET /a%20b?c=d HTTP/1.1\r\nHost: x\r\n"
CHUNKED = b"POST /chunks HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n"


class App:
    """An ASGI application that echoes a summary of each request. `/stream` sets `left` when its client disconnects."""

    def __init__(self) -> None:
        self.left = trio.Event()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["path"] == "/stream":
            await StreamingResponse(self._endless())(scope, receive, send)
            return
        if scope["path"] == "/quoted":
            await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"99")]})
            for piece in (b"$ curl -i\n", b"HTTP/1.1 200 OK\n"):
                await send({"type": "http.response.body", "body": piece, "more_body": True})
            await trio.sleep_forever()
        if scope["path"] == "/broken":
            raise ValueError
        if scope["path"] == "/forged":
            await Response("x", headers={"x": "y\r\nset-cookie: z"})(scope, receive, send)
            return
        body = b""
        more = scope["path"] != "/unread"
        while more:
            message = await receive()
            body = body + message["body"]
            more = message["more_body"]
        echoed = f"{scope['method']} {scope['path']} {scope['query_string'].decode()} {len(body)}\n"
        await Response(echoed)(scope, receive, send)

    async def _endless(self) -> AsyncIterator[bytes]:
        try:
            while True:
                yield b"more"
                await trio.sleep(0.01)
        finally:
            self.left.set()


async def exchange(path: Path, app: App, *pieces: bytes, until: bytes) -> bytes:
    """Send `pieces` over one connection, and return the bytes received once they contain `until`."""
    response = b""
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            where = listen_config(path / "socket")
            await nursery.start(server.serve, as_loader(app), None, where)
            async with await trio.open_unix_socket(path / "socket") as stream:
                for piece in pieces:
                    await stream.send_all(piece)
                    await trio.testing.wait_all_tasks_blocked(0.01)
                while until not in response:
                    chunk = await stream.receive_some()
                    response += chunk
                    assert chunk, response
            if b"GET /stream" in pieces[0]:
                await app.left.wait()
            nursery.cancel_scope.cancel()
    return response


async def test_pipelined_requests_of_all_forms_share_one_connection(tmp_path: Path) -> None:
    post = b"POST /p HTTP/1.1\r\nhost: x\r\ncontent-length: 70000\r\n\r\n"
    unread = post.replace(b"/p", b"/unread")
    pieces = (
        GET + b"\r\n" + GET + b"\r\n",
        post,
        b"x" * 69_999,
        b"x" + unread + b"x" * 70_000 + GET + b"\r\n",
        CHUNKED,
        GET,
    )
    response = await exchange(tmp_path, App(), *pieces, b"\r\n", until=b"POST /chunks  2\nHTTP/1.1 200 \r\n")
    echoed = [line for line in response.split(b"\n") if line.startswith((b"GET", b"POST"))]
    get = b"GET /a b c=d 0"
    assert echoed[:6] == [get, get, b"POST /p  70000", b"POST /unread  0", get, b"POST /chunks  2"]


async def test_streamed_response_is_chunked_and_stops_on_disconnect(tmp_path: Path) -> None:
    response = await exchange(tmp_path, App(), b"GET /stream HTTP/1.1\r\nHost: x\r\n\r\n", until=b"\r\n4\r\nmore\r\n4")
    assert b"transfer-encoding: chunked\r\n" in response


@pytest.mark.parametrize("path", [b"/broken", b"/forged"])
async def test_exception_or_header_injection_returns_500(tmp_path: Path, path: bytes) -> None:
    response = await exchange(
        tmp_path, App(), GET.replace(b"/a%20b", path) + b"\r\n" + GET + b"\r\n", until=b"GET /a b"
    )
    assert response.startswith(b"HTTP/1.1 500 ")
    assert b"cookie" not in response


@pytest.mark.parametrize(
    ("request_", "told"),
    [
        (GET + b"Connection: Close\r\n\r\n", b"\r\n\r\nGET /a b c=d 0\n"),
        (GET.replace(b"1.1", b"1.0") + b"\r\n", b"\r\n\r\nGET /a b c=d 0\n"),
        (GET.replace(b"GET", b"HEAD") + b"Connection: close\r\n\r\n", b"\r\n\r\n"),
        (GET.replace(b"/a%20b?c=d", b"http://x/a%20b?c=d") + b"Connection: close\r\n\r\n", b"GET /a b c=d 0\n"),
    ],
)
async def test_closing_response_has_connection_close_header(tmp_path: Path, request_: bytes, told: bytes) -> None:
    response = await exchange(tmp_path, App(), request_, until=told)
    assert response.startswith(b"HTTP/1.1 200 ")
    assert b"connection: close\r\n" in response
    assert response.endswith(told)


async def test_expect_100_continue_is_honoured(tmp_path: Path) -> None:
    head = b"POST /p HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n"
    response = await exchange(tmp_path, App(), head, b"hi", until=b"POST /p  2\n")
    assert response.startswith(b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 ")


@pytest.mark.parametrize(
    ("head", "status"),
    [
        (GET + b"Host: y\r\n\r\n", 400),
        (GET + b"Content-Length: 1\r\nContent-Length: 1\r\n\r\n", 400),
        (GET + b"Content-Length: +1\r\n\r\n", 400),
        (GET + b"Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n", 400),
        (GET + b"A: b\r\n folded\r\n\r\n", 400),
        (GET + b"A : b\r\n\r\n", 400),
        (GET + b"A: b\nC: d\r\n\r\n", 400),
        (GET + b"A: b\rC: d\r\n\r\n", 400),
        (GET + b"A: \0\r\n\r\n", 400),
        (GET + b"A: " + b"b" * 32_768 + b"\r\n\r\n", 431),
        (b"GET / HTTP/1.1\r\n\r\n", 400),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 505),
    ],
)
async def test_request_with_ambiguous_framing_closes_connection(tmp_path: Path, head: bytes, status: int) -> None:
    response = await exchange(tmp_path, App(), head + GET + b"\r\n", until=b"\r\n\r\n")
    assert response.startswith(b"HTTP/1.1 %d " % status)
    assert response.count(b"HTTP/1.1 ") == 1


@pytest.mark.parametrize(
    "request_", [GET.replace(b"/a%20b", b"/quoted") + b"\r\n", CHUNKED.replace(b"/chunks", b"/quoted")]
)
@pytest.mark.slow
async def test_body_that_looks_like_response_head_is_sent_immediately(tmp_path: Path, request_: bytes) -> None:
    response = await exchange(tmp_path, App(), request_, until=b"HTTP/1.1 200 OK\n")
    assert response.count(b"HTTP/1.1 200") == 2


async def test_http_1_0_needs_no_host_and_keep_alive_is_confirmed(tmp_path: Path) -> None:
    first = b"GET /first HTTP/1.0\r\nConnection: keep-alive\r\n\r\n"
    response = await exchange(tmp_path, App(), first, b"GET /second HTTP/1.0\r\n\r\n", until=b"GET /second")
    assert b"connection: keep-alive\r\n\r\nGET /first" in response
    assert b"connection: close\r\n\r\nGET /second" in response


async def test_empty_line_before_a_request_is_ignored(tmp_path: Path) -> None:
    response = await exchange(tmp_path, App(), b"\r\n" + CHUNKED + b"\r\n", GET + b"\r\n", until=b"GET /a b")
    assert response.count(b"HTTP/1.1 200 ") == 2


HAPROXY = """
global
    maxconn 10
defaults
    mode http
    timeout connect 10s
    timeout client 10s
    timeout server 10s
listen api
    bind unix@{directory}/front
    option httpchk GET /health/ready
    option log-health-checks
    server node unix@{directory}/socket check inter 10s
"""


@pytest.mark.skipif(shutil.which("haproxy") is None, reason="haproxy is not installed; tools/prepare-host installs it")
async def test_default_haproxy_health_check_passes(tmp_path: Path, nursery: trio.Nursery) -> None:
    where = listen_config(tmp_path / "socket")
    await nursery.start(server.serve, as_loader(App()), None, where)
    (tmp_path / "haproxy.cfg").write_text(HAPROXY.format(directory=tmp_path))
    command = ["haproxy", "-db", "-f", tmp_path / "haproxy.cfg"]
    haproxy = await nursery.start(partial(trio.run_process, command, stderr=subprocess.PIPE, check=False))
    log = b""
    with trio.fail_after(30):
        while b"check duration" not in log:
            piece = await haproxy.stderr.receive_some()
            assert piece, log
            log += piece
    assert b"Layer7 check passed" in log


async def test_stream_whose_source_is_unavailable_returns_503(tmp_path):
    class Failing(App):
        async def __call__(self, scope, receive, send):
            await send({"type": "http.response.start", "status": 200})
            raise NotFound("No reachable node has the files.")

    response = await exchange(tmp_path, Failing(), GET + b"\r\n", until=b"\r\n\r\n")
    assert response.startswith(b"HTTP/1.1 503 ")
    assert b"chunked" not in response


@pytest.mark.parametrize(
    ("family", "leaves", "is_old", "is_served"),
    [
        (socket.AF_UNIX, "close", False, False),
        (socket.AF_UNIX, "shutdown", False, True),
        (socket.AF_INET, "close", True, False),
        (socket.AF_INET, "shutdown", False, True),
        (socket.AF_INET, "no", True, True),
    ],
)
async def test_change_is_dropped_if_its_client_has_given_up(family, leaves, is_old, is_served, monkeypatch) -> None:
    if is_old:
        monkeypatch.setattr(streams, "ABANDONED_MS", 0)
    if family == socket.AF_UNIX:
        client, accepted = socket.socketpair()
    else:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            client = socket.create_connection(listener.getsockname())
            accepted, _ = listener.accept()
    paths = []

    async def select(scope: Scope) -> App:
        paths.append(scope["path"])
        return App()

    with client, trio.socket.from_stdlib_socket(accepted) as sock:
        client.sendall(b"DELETE /job HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        if leaves == "close":
            client.close()
        elif leaves == "shutdown":
            client.shutdown(socket.SHUT_WR)
        await HttpServer(5).serve(streams.BufferedStream(trio.SocketStream(sock)), select, None, {}, nullcontext)
    assert paths == ["/job"] * is_served
