"""Buffered TCP streams with send timeouts, and a pool that reuses idle streams.

This module is independent of the protocol and of the peer.
"""

import os
import select
import socket
import struct
from collections import deque
from collections.abc import Hashable
from math import inf

import trio

READ_BYTES = 64 * 1024
SEND_CHUNK_BYTES = 64 * 1024
READ_AHEAD_BYTES_MAX = 64 * 1024
ABANDONED_MS = 5000
_TCP_INFO = struct.Struct("B51xI")
"""The fields `tcpi_state` and `tcpi_last_data_recv` of Linux's `tcp_info`."""
_CLOSED_BY_PEER = (7, 8)


class BufferedStream:
    """A connection with a receive buffer. `buffer` holds the bytes that were received but not yet consumed.

    A broken connection and a closed connection both look like the end of the stream to readers. `transport` is the
    socket. `stream` carries the data: it is the TLS stream if there is one, and otherwise the socket.
    """

    def __init__(self, transport: trio.SocketStream, stream: trio.abc.Stream | None = None) -> None:
        self.transport = transport
        self.stream = stream or transport
        self.buffer = bytearray()
        self.received_bytes = 0
        self.sent_bytes = 0
        self.is_broken = False
        self.idle_since_s = 0.0

    async def receive_more(self, bytes_max: int = READ_BYTES) -> bool:
        """Receive more bytes into the buffer. Return False at the end of the stream."""
        try:
            received = await self.stream.receive_some(bytes_max)
        except trio.BrokenResourceError, trio.ClosedResourceError:
            self.is_broken = True
            return False
        self.buffer += received
        self.received_bytes += len(received)
        return bool(received)

    async def wait_for_eof(self) -> None:
        """Read ahead until the peer closes the connection. If the buffer fills up first, wait until cancelled."""
        while len(self.buffer) < READ_AHEAD_BYTES_MAX:
            if not await self.receive_more():
                return
        await trio.sleep_forever()

    async def send(self, data: bytes | memoryview, stall_s: float) -> None:
        """Send all of `data`.

        Raises trio.BrokenResourceError if the connection is closed, or the peer accepts no data for `stall_s` seconds.
        """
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
        """Send the last part of a response. It usually fits in the socket buffer, so try direct writes first."""
        view = memoryview(data)
        while True:
            if self.stream is self.transport and view:
                try:
                    written_bytes = os.write(self.fileno(), view)
                    view = view[written_bytes:]
                except BlockingIOError:
                    pass  # The socket buffer is full, and `send` waits for space.
                except OSError as error:
                    raise trio.BrokenResourceError(f"{error}") from None
            if not view:
                return
            await self.send(view[:SEND_CHUNK_BYTES], stall_s)
            view = view[SEND_CHUNK_BYTES:]

    def fileno(self) -> int:
        """Return the socket's file descriptor, or -1 if the socket is closed."""
        return self.transport.socket.fileno()

    def is_abandoned(self) -> bool:
        """Return whether the peer has stopped waiting for a response.

        A TCP client may close only its sending side, right after its request. A recent request therefore counts.
        """
        sock = self.transport.socket
        if not sock.is_readable():
            return False
        if sock.family == socket.AF_UNIX:
            poll = select.poll()
            poll.register(sock.fileno(), select.POLLIN)
            return any(events & select.POLLHUP for _, events in poll.poll(0))
        state, silent_ms = _TCP_INFO.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
        return bool(state in _CLOSED_BY_PEER and silent_ms >= ABANDONED_MS)

    def is_reusable(self) -> bool:
        """Return whether the connection has no unread data and has not been closed by either side."""
        if self.buffer or self.fileno() < 0:
            return False
        poll = select.poll()
        poll.register(self.fileno(), select.POLLIN)
        return not poll.poll(0)

    def close(self) -> None:
        """Close the socket immediately, without a protocol-level shutdown."""
        self.transport.socket.close()


class StreamPool[DestinationT: Hashable, StreamT: BufferedStream]:
    """A pool of idle connections, grouped by destination.

    The most recently used connection is reused first, so that surplus connections age and can be closed.
    """

    def __init__(self, per_destination_max: int = 1_000, count_max: int = 10_000) -> None:
        self._idle: dict[DestinationT, deque[StreamT]] = {}
        self._per_destination_max = per_destination_max
        self._count_max = count_max
        self._count = 0

    def take(self, destination: DestinationT) -> StreamT | None:
        """Remove and return a reusable connection to `destination`, or None if there is none."""
        while idle := self._idle.get(destination):
            stream = idle.pop()
            self._count -= 1
            if stream.is_reusable():
                return stream
            stream.close()
        return None

    def put(self, destination: DestinationT, stream: StreamT) -> None:
        """Add an idle connection to the pool, or close it if the pool is full."""
        idle = self._idle.setdefault(destination, deque())
        if len(idle) >= self._per_destination_max or self._count >= self._count_max:
            stream.close()
            return
        stream.idle_since_s = trio.current_time()
        idle.append(stream)
        self._count += 1

    def close(self, before_s: float = inf) -> None:
        """Close the connections that have been idle since `before_s` or earlier. By default, close all of them."""
        for destination, idle in list(self._idle.items()):
            while idle and idle[0].idle_since_s <= before_s:
                idle.popleft().close()
                self._count -= 1
            if not idle:
                del self._idle[destination]
