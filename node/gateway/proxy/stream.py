"""A TCP connection to a client or a backend, and how heads and bodies of HTTP are taken out of it.

Knows only where heads and bodies end.
"""

from __future__ import annotations

import contextlib
import re
import socket
import struct

import trio

from node.base.http.heads import HeadTooLarge, Malformed, next_head
from node.base.http.streams import BufferedStream
from node.gateway.proxy.errors import BackendFailed, refused_head
from node.gateway.proxy.framing import Body

LINGER_S = 2.0
_LAX_END = re.compile(rb"\r?\n\r?\n")


class GatewayStream(BufferedStream):
    async def wait_for_head(self) -> bool:
        """Wait for the next head to begin; False at the end.

        One empty line before it is passed over: some clients send it after the body before (RFC 9112 2.2).
        """
        passed = False
        while True:
            if not passed and self.buffer.startswith(b"\r\n"):
                del self.buffer[:2]
                passed = True
            if self.buffer and (passed or self.buffer != b"\r"):
                return True
            if not await self.receive_more():
                return bool(self.buffer)

    async def head(self, bytes_max: int) -> bytes | None:
        """Take the next head, without its final empty line; None where the connection ends before it. Refused."""
        try:
            return await next_head(self.buffer, self.receive_more, bytes_max)
        except Malformed as error:
            raise refused_head(error) from None

    async def lax_head(self, bytes_max: int) -> bytes | None:
        """The same of an application, whose lines may end in a lone LF, as those of old CGI programs do (RFC 9112 2.2).

        What it says is written anew, so nobody in front could read it differently.
        """
        while (end := _LAX_END.search(self.buffer)) is None:
            if len(self.buffer) > bytes_max:
                raise refused_head(HeadTooLarge(bytes_max))
            if not await self.receive_more():
                return None
        head = bytes(self.buffer[: end.start()])
        del self.buffer[: end.end()]
        return head.replace(b"\r\n", b"\n").replace(b"\n", b"\r\n")

    async def piece(self, body: Body, stall_s: float) -> bytes:
        """Return the next content of a body, nothing when it is done; Refused, BackendFailed, trio.TooSlowError."""
        while not body.done:
            if (content := body.take(self.buffer)) is not None:
                return content
            with trio.fail_after(stall_s):
                received = await self.receive_more()
            if not received and (self.is_broken or not body.end()):
                raise BackendFailed("the connection was closed in the middle of a body")
        return b""

    async def end_sending(self) -> None:
        """Tell the other side that nothing more comes; it may still send."""
        try:
            await self.transport.send_eof()
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            return

    async def linger(self) -> None:
        """Close so that the last answer arrives even where the other side still sends: a reset would destroy it."""
        await self.end_sending()
        with trio.move_on_after(LINGER_S):
            while await self.receive_more():
                self.buffer.clear()

    def abort(self) -> None:
        """Close so that the other side sees that something is missing: by a reset."""
        with contextlib.suppress(OSError):
            self.transport.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.close()
