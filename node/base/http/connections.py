"""Accept, keep alive and shut down the connections of a server. This module is independent of the protocol.

A semaphore limits the number of open connections. A graceful shutdown closes idle connections first, waits for active
connections during a grace period, and then closes the rest.
"""

import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager

import trio

from node.base.draining import open_draining_nursery
from node.base.logs import Log

ACCEPT_PAUSE_S = 0.1

Serve = Callable[[trio.SocketStream], Awaitable[None]]


async def accept(
    listener: trio.SocketListener, slots: trio.Semaphore, nursery: trio.Nursery, serve: Serve, log: Log
) -> None:
    """Accept connections until cancelled, and serve each in a task of `nursery`.

    Each connection holds one of `slots`. When `serve` returns, the connection is closed and its slot is released.
    """

    async def serve_and_release(stream: trio.SocketStream) -> None:
        try:
            await serve(stream)
        finally:
            stream.socket.close()
            slots.release()

    while True:
        await slots.acquire()
        try:
            stream = await listener.accept()
        except OSError as error:
            # Usually the process is out of file descriptors, so wait for other connections to close.
            slots.release()
            log.warning("cannot accept a connection", why=str(error))
            await trio.sleep(ACCEPT_PAUSE_S)
        except BaseException:
            slots.release()
            raise
        else:
            nursery.start_soon(serve_and_release, stream)


class ServerConnections:
    """The open connections of one server. `serve` handles one connection until that connection is finished."""

    def __init__(self, serve: Serve, keep_alive_s: float, grace_s: float, log: Log) -> None:
        self.shutting_down = False
        self._serve = serve
        self._keep_alive_s = keep_alive_s
        self._grace_s = grace_s
        self._log = log
        self._open: set[trio.SocketStream] = set()
        self._idle: dict[trio.CancelScope, None] = {}
        self._connection_closed = trio.Event()

    @asynccontextmanager
    async def accept_from(
        self,
        listeners: Iterable[tuple[trio.SocketListener, trio.Semaphore]],
        on_shutdown: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
    ) -> AsyncIterator[trio.Nursery]:
        """Accept connections during the block, then shut them down gracefully.

        Each listener's semaphore limits its number of open connections. `on_shutdown` is called before the wait for
        active connections. Yields the nursery of the accept loops, whose tasks stop before the connections do.
        """
        async with open_draining_nursery(drain_s=0) as serving:
            try:
                async with trio.open_nursery() as accepting:
                    for listener, slots in listeners:
                        accepting.start_soon(accept, listener, slots, serving, self._serve_one, self._log)
                    yield accepting
            finally:
                with trio.CancelScope(shield=True):
                    await self._shut_down(on_shutdown)
                serving.cancel_scope.cancel()
                for stream in self._open:  # some libraries shield their sends
                    stream.socket.close()

    @contextmanager
    def while_idle(self) -> Iterator[None]:
        """Mark a connection as idle while it waits for its next request.

        The block is cancelled after the keep-alive timeout, at shutdown, or by `close_longest_idle`.
        """
        with trio.move_on_after(self._keep_alive_s) as scope:
            self._idle[scope] = None
            try:
                if self.shutting_down:
                    scope.cancel()
                yield
            finally:
                self._idle.pop(scope, None)

    def close_longest_idle(self) -> None:
        """Close the connection that has been idle longest, if any, to free a slot."""
        if self._idle:
            next(iter(self._idle)).cancel()

    async def _serve_one(self, stream: trio.SocketStream) -> None:
        self._open.add(stream)
        try:
            await self._serve(stream)
        finally:
            self._open.discard(stream)
            self._connection_closed.set()

    async def _shut_down(self, on_shutdown: Callable[[], Awaitable[None]]) -> None:
        self.shutting_down = True
        for scope in tuple(self._idle):
            scope.cancel()
        await on_shutdown()
        with trio.move_on_after(self._grace_s):
            while self._open:
                self._connection_closed = trio.Event()
                await self._connection_closed.wait()


async def connect_to_ip(address: str, port: int) -> trio.SocketStream:
    """Connect to an IP address, which takes half as long as connecting by name. Raises OSError on failure."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    sock = trio.socket.socket(family, socket.SOCK_STREAM)
    try:
        await sock.connect((address, port))
    except BaseException:
        sock.close()
        raise
    return trio.SocketStream(sock)
