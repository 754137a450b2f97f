"""Tests for the accept loop: recovery from errors, the concurrency limit, and graceful shutdown."""

import errno
import os
from contextlib import suppress

import pytest
import trio

from node.base import logs
from node.base.http.connections import ServerConnections, accept
from tests.waiting import fail_on_hang, until


class FailingListener:
    """A listener whose first `failures` calls of `accept` fail with EMFILE."""

    def __init__(self, listener: trio.SocketListener, failures: int) -> None:
        self.listener = listener
        self.failures = failures

    async def accept(self) -> trio.SocketStream:
        if self.failures:
            self.failures -= 1
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return await self.listener.accept()


async def dial(listener: trio.SocketListener) -> trio.SocketStream:
    return await trio.open_tcp_stream(*listener.socket.getsockname())


async def test_connections_are_limited_by_slots_and_accept_errors_leak_none() -> None:
    serving: list[trio.SocketStream] = []
    release = trio.Event()

    async def serve(stream: trio.SocketStream) -> None:
        serving.append(stream)
        await release.wait()

    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    with fail_on_hang():
        async with listener, trio.open_nursery() as nursery:
            slots = trio.Semaphore(2)
            nursery.start_soon(accept, FailingListener(listener, 3), slots, nursery, serve, logs.get("test"))
            callers = [await dial(listener) for _ in range(3)]
            await until(lambda: len(serving) >= 2)
            await trio.testing.wait_all_tasks_blocked(0.05)
            assert (len(serving), slots.value) == (2, 0)
            release.set()
            assert [await caller.receive_some() for caller in callers] == [b"", b"", b""]
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("grace_s", [0.05, 20.0])
async def test_shutdown_closes_idle_connections_and_gives_active_ones_a_grace_period(grace_s: float) -> None:
    outcomes: list[str] = []

    async def serve(stream: trio.SocketStream) -> None:
        """Wait for a second message in a shielded scope, like a library that cannot be cancelled."""
        if await stream.receive_some() == b"idle":
            with connections.while_idle():
                await trio.sleep_forever()
            outcomes.append("idle")
            return
        ending.set()
        with trio.CancelScope(shield=True), suppress(trio.ClosedResourceError):
            await stream.receive_some()
            outcomes.append("finished")

    async def at_end() -> None:
        assert connections.shutting_down

    connections = ServerConnections(serve, 60.0, grace_s, logs.get("test"))
    ending = trio.Event()
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    with fail_on_hang():
        async with listener, trio.open_nursery() as nursery:
            idle = await dial(listener)
            busy = await dial(listener)
            await idle.send_all(b"idle")
            await busy.send_all(b"busy")

            async def run() -> None:
                async with connections.accept_from([(listener, trio.Semaphore(9))], at_end):
                    await ending.wait()
                    await trio.testing.wait_all_tasks_blocked(0.05)
                    server.cancel()

            with trio.CancelScope() as server:
                nursery.start_soon(finish, idle, busy, grace_s)
                await run()
    assert outcomes == (["idle", "finished"] if grace_s > 1 else ["idle"])


async def finish(idle: trio.SocketStream, busy: trio.SocketStream, grace_s: float) -> None:
    """Complete the active request after the idle connection has been closed."""
    assert await idle.receive_some() == b""
    if grace_s > 1:
        await busy.send_all(b"done")
    assert await busy.receive_some() == b""


async def test_server_that_is_cancelled_while_it_starts_returns() -> None:
    with trio.CancelScope() as server:
        server.cancel()
        async with ServerConnections(trio.SocketStream.aclose, 60.0, 1.0, logs.get("test")).accept_from([]):
            await trio.sleep_forever()
    assert server.cancelled_caught
