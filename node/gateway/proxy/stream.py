"""A buffered TCP connection to a client or a backend, with methods that read HTTP heads and bodies."""

import contextlib
import re
import socket
import struct

import trio

from node.base.http.framing import Body
from node.base.http.heads import HeadTooLarge, Malformed, next_head
from node.base.http.refusals import BackendFailed, refused_head
from node.base.http.streams import BufferedStream

LINGER_S = 2.0
_LAX_END = re.compile(rb"\r?\n\r?\n")


class GatewayStream(BufferedStream):
    async def wait_for_head(self) -> bool:
        """Wait for the first byte of the next head. Returns False if the connection closes first.

        One empty line before the head is skipped, because some clients send it after a body (RFC 9112, section 2.2).
        """
        skipped_empty_line = False
        while True:
            if not skipped_empty_line and self.buffer.startswith(b"\r\n"):
                del self.buffer[:2]
                skipped_empty_line = True
            if self.buffer and (skipped_empty_line or self.buffer != b"\r"):
                return True
            if not await self.receive_more():
                return bool(self.buffer)

    async def head(self, bytes_max: int) -> bytes | None:
        """Read the next head, without its final empty line.

        Returns None if the connection closes first. Raises Refused if the head is malformed or too large.
        """
        try:
            return await next_head(self.buffer, self.receive_more, bytes_max)
        except Malformed as error:
            raise refused_head(error) from None

    async def lax_head(self, bytes_max: int) -> bytes | None:
        """Read a backend's response head, allowing bare LF line endings as old CGI programs send them (RFC 9112,
        section 2.2).

        This is safe because the head is serialized again before it is forwarded.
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
        """Return the next piece of a body, or empty bytes at its end.

        Raises Refused for invalid framing, BackendFailed for a truncated body, and trio.TooSlowError after `stall_s`.
        """
        while not body.done:
            content = body.take(self.buffer)
            if content is not None:
                return content
            with trio.fail_after(stall_s):
                received = await self.receive_more()
            if not received and (self.is_broken or not body.end()):
                raise BackendFailed("the connection was closed in the middle of a body")
        return b""

    async def end_sending(self) -> None:
        """Shut down the sending side. The peer can still send."""
        try:
            await self.transport.send_eof()
        except trio.BrokenResourceError, trio.ClosedResourceError:
            return

    async def linger(self) -> None:
        """Close gracefully by discarding further input for a while.

        A reset could destroy the last response in transit.
        """
        await self.end_sending()
        with trio.move_on_after(LINGER_S):
            while await self.receive_more():
                self.buffer.clear()

    def abort(self) -> None:
        """Close the connection with a reset, so that the peer can detect that the response is incomplete."""
        with contextlib.suppress(OSError):
            # Lingering for zero seconds makes `close` send a reset.
            self.transport.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.close()
