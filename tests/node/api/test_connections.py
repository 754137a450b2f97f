"""Tests that closing an API connection releases its resources."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path

import pytest
import trio
import trio.testing
from starlette.types import Receive, Scope, Send

from node.api.framework import server
from node.base.http.streams import BufferedStream
from tests.node.api.conftest import as_loader, listen_config
from tests.waiting import HANG_S, fail_on_hang


async def hello(scope: Scope, receive: Receive, send: Send) -> None:
    if scope["type"] == "http":
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"2")]})
        await send({"type": "http.response.body", "body": b"hi"})


async def no_calls(stream: BufferedStream, _: Callable[[], AbstractContextManager[object]]) -> None:
    raise AssertionError


async def test_closed_connection_frees_its_slot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "LOCAL_CONNECTIONS_MAX", 2)
    monkeypatch.setattr(server, "KEEP_ALIVE_S", 10 * HANG_S)
    path = tmp_path / "socket"
    async with trio.open_nursery() as nursery:
        await nursery.start(server.serve, as_loader(hello), no_calls, listen_config(path))
        with fail_on_hang():
            for _ in range(6):
                async with await trio.open_unix_socket(path) as stream:
                    await stream.send_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
                    assert b"200" in await stream.receive_some()
                    await trio.testing.wait_all_tasks_blocked()  # close while the server awaits the next request
        nursery.cancel_scope.cancel()
