"""Connections as all use them that speak over TCP here: read ahead, sent to within a bound, kept open between uses.

Knows neither what is said over a connection nor with whom.
"""

from __future__ import annotations

import os
import select
from collections import deque
from collections.abc import Hashable
from math import inf
from typing import Generic, TypeVar

import trio

READ_BYTES = 64 * 1024
SEND_CHUNK_BYTES = 64 * 1024
READ_AHEAD_BYTES_MAX = 64 * 1024


class BufferedStream:
    """A connection; `buffer` has what came over it and nobody has taken yet.

    A side that breaks off and one that closes look the same to readers: the end. `stream`: what is spoken over the
    socket, which is another one with TLS.
    """

    def __init__(self, transport: trio.SocketStream, stream: trio.abc.Stream | None = None) -> None:
        self.transport = transport
        self.stream = stream or transport
        self.buffer = bytearray()
        self.received_bytes = 0
        self.sent_bytes = 0
        self.is_broken = False
        self.idle_since_s = 0.0

    async def receive_more(self) -> bool:
        """Read what comes next into the buffer; False at the end."""
        try:
            received = await self.stream.receive_some(READ_BYTES)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            self.is_broken = True
            return False
        self.buffer += received
        self.received_bytes += len(received)
        return bool(received)

    async def wait_for_eof(self) -> None:
        """Read ahead, within a bound, until the other side closes."""
        while len(self.buffer) < READ_AHEAD_BYTES_MAX:
            if not await self.receive_more():
                return
        await trio.sleep_forever()

    async def send(self, data: bytes | memoryview, stall_s: float) -> None:
        """Send; trio.BrokenResourceError if the other side is gone, or takes nothing for `stall_s`."""
        view = memoryview(data)
        for start in range(0, len(view), SEND_CHUNK_BYTES):
            try:
                with trio.fail_after(stall_s):
                    await self.stream.send_all(view[start : start + SEND_CHUNK_BYTES])
            except trio.TooSlowError:
                raise trio.BrokenResourceError("the peer stopped reading") from None
            except trio.ClosedResourceError as error:
                raise trio.BrokenResourceError("the connection was closed locally") from error
        self.sent_bytes += len(view)

    async def send_last(self, data: bytes, stall_s: float) -> None:
        """Send the end of an answer: as nearly all fit into the socket, with no wait."""
        view = memoryview(data)
        if self.stream is self.transport and view:
            try:
                view = view[os.write(self.fileno(), view) :]
            except BlockingIOError:
                pass
            except OSError as error:
                raise trio.BrokenResourceError(f"{error}") from None
        await self.send(view, stall_s)

    def fileno(self) -> int:
        """Return its descriptor, -1 once closed."""
        return self.transport.socket.fileno()

    def is_reusable(self) -> bool:
        """Whether it can be used again: nothing is left to read, and the other side has not closed it."""
        if self.buffer or self.fileno() < 0:
            return False
        poll = select.poll()
        poll.register(self.fileno(), select.POLLIN)
        return not poll.poll(0)

    def close(self) -> None:
        """End it without a word."""
        self.transport.socket.close()


DestinationT = TypeVar("DestinationT", bound=Hashable)
StreamT = TypeVar("StreamT", bound=BufferedStream)


class StreamPool(Generic[DestinationT, StreamT]):
    """Connections that wait for their next use, by where they lead. The newest is taken first, so that surplus ones
    grow old."""

    def __init__(self, per_destination_max: int = 1_000, count_max: int = 10_000) -> None:
        self._idle: dict[DestinationT, deque[StreamT]] = {}
        self._per_destination_max = per_destination_max
        self._count_max = count_max
        self._count = 0

    def take(self, destination: DestinationT) -> StreamT | None:
        """Return one that is still good."""
        while idle := self._idle.get(destination):
            stream = idle.pop()
            self._count -= 1
            if stream.is_reusable():
                return stream
            stream.close()
        return None

    def put(self, destination: DestinationT, stream: StreamT) -> None:
        """Let a connection idle, or close it if enough do."""
        idle = self._idle.setdefault(destination, deque())
        if len(idle) >= self._per_destination_max or self._count >= self._count_max:
            stream.close()
            return
        stream.idle_since_s = trio.current_time()
        idle.append(stream)
        self._count += 1

    def close(self, before_s: float = inf) -> None:
        """End those that have idled since before that time."""
        for destination, idle in list(self._idle.items()):
            while idle and idle[0].idle_since_s <= before_s:
                idle.popleft().close()
                self._count -= 1
            if not idle:
                del self._idle[destination]
