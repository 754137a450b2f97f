"""HTTP/1.1 between a connection and the API's application: its requests one after the other. Knows no routes.

A general server costs more than most requests do. The reader of heads and bodies is the request door's: strict, and
after anything that it refuses the connection ends.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractContextManager, suppress
from typing import TYPE_CHECKING
from urllib.parse import unquote

import trio

from node.base import logs
from node.base.errors import InvalidValue
from node.base.http.heads import Malformed, next_head, parse_raw_head
from node.base.http.streams import BufferedStream
from node.gateway.proxy.errors import Refused, refused_head
from node.gateway.proxy.framing import Body, body_of
from node.gateway.proxy.head import Request, read_request

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Scope

HEAD_BYTES_MAX = 32 * 1024
FIELDS_MAX = 200
WHOLE_BODY = "fofoca.body"
"""In a request's scope: its body, where all of it is there at once."""
REFUSED = b"HTTP/1.1 %d \r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
_NO_BODY = (204, 304)

Load = Callable[[], Awaitable["ASGIApp"]]
"""Returns the application, which the first request may have to wait for."""

log = logs.get("http")


class HttpServer:
    """Answers the requests that an application gets. A client may take nothing for `stall_s`."""

    def __init__(self, load: Load, stall_s: float) -> None:
        self._load = load
        self._stall_s = stall_s
        self._date = 0, b""

    async def serve(
        self,
        stream: BufferedStream,
        client: tuple[str, int] | None,
        state: Mapping[str, object],
        idle: Callable[[], AbstractContextManager[object]],
    ) -> None:
        """Answer what comes over a connection until it ends.

        `client`: its address, if it has one; `state`: what else is known of who calls. Waiting for the next request
        goes on within `idle()`, which cuts it short.
        """
        keep_alive = True
        while keep_alive:
            head = None
            try:
                with idle():
                    head = await next_head(stream.buffer, stream.receive_more, HEAD_BYTES_MAX)
                if head is None:
                    return
                # Some clients send an empty line after the previous request's body (RFC 9112, section 2.2).
                request = read_request(head.removeprefix(b"\r\n"), FIELDS_MAX, needs_host=False)
            except (Refused, Malformed) as error:
                refusal = refused_head(error) if isinstance(error, Malformed) else error
                await stream.send(REFUSED % refusal.status, self._stall_s)
                return
            exchange = _Exchange(stream, self._stall_s, request, self._date_now())
            await self._run_application(_scope(request, client, state, exchange), exchange)
            if not exchange.body.done:  # many clients read no answer before they have sent all
                with idle():
                    await exchange.discard_body()
            keep_alive = exchange.reusable

    async def _run_application(self, scope: Scope, exchange: _Exchange) -> None:
        try:
            app = await self._load()
            await app(scope, exchange.receive, exchange.send)
        except ImportError:
            raise
        except Exception:
            log.exception("request failed")
        if not exchange.response_started:
            await exchange.send({"type": "http.response.start", "status": 500, "headers": [(b"content-length", b"0")]})
            await exchange.send({"type": "http.response.body"})

    def _date_now(self) -> bytes:
        now = int(time.time())
        if self._date[0] != now:
            from email.utils import formatdate  # with half of `email`, which nodes that nobody asks need not have

            self._date = now, formatdate(now, usegmt=True).encode("ascii")
        return self._date[1]


def _scope(request: Request, client: tuple[str, int] | None, state: Mapping[str, object], exchange: _Exchange) -> Scope:
    path, _, query = request.target.partition("?")
    return {
        "type": "http",
        "http_version": f"1.{request.minor}",
        "asgi": {"spec_version": "2.1", "version": "3.0"},
        "method": request.method,
        "scheme": "http",
        "path": unquote(path),
        "raw_path": path.encode("ascii"),
        "query_string": query.encode("ascii"),
        "root_path": "",
        "headers": [(field.key.encode("ascii"), field.value.encode("latin-1")) for field in request.fields],
        "client": client,
        "server": None,
        "state": dict(state),
        "extensions": {},
        **({WHOLE_BODY: exchange.chunk} if exchange.body.done else {}),
    }


class _Exchange:
    """One request's body on its way in, and its answer's on the way out."""

    def __init__(self, stream: BufferedStream, stall_s: float, request: Request, date: bytes) -> None:
        self._stream = stream
        self._stall_s = stall_s
        self._date = date
        self._request = request
        self._expects_continue = request.expects_continue
        self._done = self._disconnected = self._chunked = self._bodiless = False
        self._close_after = not request.keeps_alive
        self._pending_head = b""
        self.body: Body = body_of(request.length)
        self.chunk: bytes | None = b"" if self.body.done else None
        if request.length > 0:
            self.chunk = self.body.take(stream.buffer)
        self.response_started = False

    @property
    def reusable(self) -> bool:
        """Whether another request may follow."""
        return self._done and self.body.done and not (self._close_after or self._disconnected)

    async def receive(self) -> Message:
        """Return the next piece of the body; after it, that the client has gone, once it has. InvalidValue."""
        if self.chunk is None and not self.body.done and not self._disconnected:
            if self._expects_continue:
                self._expects_continue = False
                await self._stream.send(b"HTTP/1.1 100 Continue\r\n\r\n", self._stall_s)
            await self._read_chunk()
        if self.chunk is not None:
            chunk, self.chunk = self.chunk, None
            return {"type": "http.request", "body": chunk, "more_body": not self.body.done}
        if not self._disconnected:
            await self._stream.wait_for_eof()
        self._disconnected = True
        return {"type": "http.disconnect"}

    async def _read_chunk(self) -> None:
        """Have the next piece of the body, or know that the client has gone."""
        try:
            while (chunk := self.body.take(self._stream.buffer)) is None and not self._disconnected:
                self._disconnected = not await self._stream.receive_more()
        except Refused as refusal:
            self._close_after = True
            raise InvalidValue("body", "", f"The body is not valid HTTP/1.1: {refusal.detail.rstrip('.')}.") from None
        self.chunk = chunk

    async def discard_body(self) -> None:
        """Take what is left of the body."""
        with suppress(InvalidValue):
            while not (self.body.done or self._disconnected or self._expects_continue):
                await self._read_chunk()

    async def send(self, message: Message) -> None:
        """Take the answer's head, or send a piece of its body, even an empty one, with what was held back: one packet
        and system call less. Who has gone is told of by `receive` alone."""
        if message["type"] == "http.response.start":
            self._pending_head = self._head(message["status"], message.get("headers", ()))
            return
        more = message.get("more_body", False)
        data, self._pending_head = self._pending_head + self._framed(message.get("body", b""), more), b""
        self.response_started = True
        try:
            if not more and not self._disconnected:
                await self._stream.send_last(data, self._stall_s)
            elif data and not self._disconnected:
                await self._stream.send(data, self._stall_s)
        except trio.BrokenResourceError:
            self._disconnected = True
            self._stream.close()  # whoever waits for its next word has waited long enough
        self._done = not more

    def _head(self, status: int, headers: Iterable[tuple[bytes, bytes]]) -> bytes:
        fields = [*headers, (b"date", self._date)]
        self._bodiless = status in _NO_BODY or self._request.method == "HEAD"
        if not self._bodiless and all(name != b"content-length" for name, _ in fields):
            self._chunked = self._request.minor == 1
            self._close_after |= not self._chunked  # an older client knows the end by that of the connection
        if self._chunked:
            fields.append((b"transfer-encoding", b"chunked"))
        if self._close_after:
            fields.append((b"connection", b"close"))
        elif self._request.minor == 0:  # An HTTP/1.0 client otherwise waits for the connection to close.
            fields.append((b"connection", b"keep-alive"))
        head = b"\r\n".join([b"HTTP/1.1 %d " % status, *[b"%b: %b" % field for field in fields]])
        if len(parse_raw_head(head)[1]) != len(fields):  # a value with a line of its own
            raise ValueError(f"The response has an invalid header: {fields}")
        return head + b"\r\n\r\n"

    def _framed(self, body: bytes, more: bool) -> bytes:
        if self._bodiless:
            return b""
        if not self._chunked:
            return body
        return (b"%x\r\n%b\r\n" % (len(body), body) if body else b"") + (b"" if more else b"0\r\n\r\n")
