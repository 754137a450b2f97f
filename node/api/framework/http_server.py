"""A minimal HTTP/1.1 server that passes a connection's requests to an ASGI application, one at a time.

With Hypercorn, a submission costs the agent 1.6 times as much, and a read 2.5 times. The request parser is shared with
the gateway. It is strict, and the connection is closed after any request that it rejects.
"""

import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractContextManager, suppress
from urllib.parse import unquote
lazy from email.utils import formatdate

import trio
lazy from starlette.types import ASGIApp, Message, Scope

from node.base import logs
from node.base.errors import InvalidValue, NodeError
from node.base.http.framing import Body, body_of
from node.base.http.heads import Malformed, next_head, parse_raw_head
from node.base.http.messages import Request, read_request
from node.base.http.refusals import Refused, refused_head
from node.base.http.streams import BufferedStream

BODY_READ_BYTES = 256 * 1024
HEAD_BYTES_MAX = 32 * 1024
FIELDS_MAX = 200
WHOLE_BODY = "fofoca.body"
"""The ASGI scope key for the request body, set if the whole body has already arrived."""
REFUSED = b"HTTP/1.1 %d \r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
_NO_BODY = (204, 304)

Load = Callable[[], Awaitable["ASGIApp"]]
"""A function that returns the application. The first request may have to wait for it to load."""
Select = Callable[["Scope"], Awaitable["ASGIApp"]]
"""A function that returns the application for one request."""

log = logs.get("http")


class HttpServer:
    """Serves an ASGI application over HTTP/1.1. A send fails if the client reads nothing for `stall_s` seconds."""

    def __init__(self, stall_s: float) -> None:
        self._stall_s = stall_s
        self._date = 0, b""

    async def serve(
        self,
        stream: BufferedStream,
        select: Select,
        client: tuple[str, int] | None,
        state: Mapping[str, object],
        idle: Callable[[], AbstractContextManager[object]],
    ) -> None:
        """Serve requests on a connection until it closes.

        `client` is the peer address, if there is one. `state` holds other information about the caller. The wait for
        the next request runs inside `idle()`, which can cancel it.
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
            if request.method not in ("GET", "HEAD") and stream.is_abandoned():
                return  # The request has waited for a paused agent, and could undo a change that was made since.
            exchange = _Exchange(stream, self._stall_s, request, self._date_now())
            await self._run_application(select, _scope(request, client, state, exchange), exchange)
            if not exchange.body.done:  # many clients read the response only after they have sent the whole body
                with idle():
                    await exchange.discard_body()
            keep_alive = exchange.reusable

    async def _run_application(self, select: Select, scope: Scope, exchange: _Exchange) -> None:
        status = 500
        try:
            app = await select(scope)
            await app(scope, exchange.receive, exchange.send)
        except ImportError:
            raise
        except NodeError as error:  # The source of a streamed response has become unavailable.
            log.warning("cannot complete a response", path=scope["path"], why=str(error))
            status = 503
        except Exception:
            log.exception("request failed")
        if not exchange.response_started:
            headers = [(b"content-length", b"0")]
            await exchange.send({"type": "http.response.start", "status": status, "headers": headers})
            await exchange.send({"type": "http.response.body"})

    def _date_now(self) -> bytes:
        now = int(time.time())
        cached_unix_s, date = self._date
        if cached_unix_s != now:
            date = formatdate(now, usegmt=True).encode("ascii")
            self._date = now, date
        return date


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
    """One request and its response, exposed as ASGI `receive` and `send`."""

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
        """Whether the connection can be reused for another request."""
        return self._done and self.body.done and not (self._close_after or self._disconnected)

    async def receive(self) -> Message:
        """Return the next chunk of the body. After the body, wait for the client to disconnect and report that.

        Raises InvalidValue if the body is malformed.
        """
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
        """Read until the next body chunk is available or the client disconnects."""
        try:
            chunk = self.body.take(self._stream.buffer)
            while chunk is None and not self._disconnected:
                self._disconnected = not await self._stream.receive_more(BODY_READ_BYTES)
                chunk = self.body.take(self._stream.buffer)
        except Refused as refusal:
            self._close_after = True
            raise InvalidValue("body", "", f"The body is not valid HTTP/1.1: {refusal.detail.rstrip('.')}.") from None
        self.chunk = chunk

    async def discard_body(self) -> None:
        """Read and discard the rest of the body."""
        with suppress(InvalidValue):
            while not (self.body.done or self._disconnected or self._expects_continue):
                await self._read_chunk()

    async def send(self, message: Message) -> None:
        """Buffer the response head, or send a body chunk together with the buffered head.

        Combining them saves a packet and a system call. A disconnect is reported only by `receive`.
        """
        if message["type"] == "http.response.start":
            self._pending_head = self._head(message["status"], message.get("headers", ()))
            return
        more = message.get("more_body", False)
        data = self._pending_head + self._framed(message.get("body", b""), more)
        self._pending_head = b""
        self.response_started = True
        try:
            if not more and not self._disconnected:
                await self._stream.send_last(data, self._stall_s)
            elif data and not self._disconnected:
                await self._stream.send(data, self._stall_s)
        except trio.BrokenResourceError:
            self._disconnected = True
            self._stream.close()  # wake any task that is waiting to read
        self._done = not more

    def _head(self, status: int, headers: Iterable[tuple[bytes, bytes]]) -> bytes:
        fields = [*headers, (b"date", self._date)]
        self._chunked = False  # An error response can replace a head that was not sent yet.
        self._bodiless = status in _NO_BODY or self._request.method == "HEAD"
        if not self._bodiless and all(name != b"content-length" for name, _ in fields):
            self._chunked = self._request.minor == 1
            if not self._chunked:
                self._close_after = True  # HTTP/1.0 clients read until the connection closes
        if self._chunked:
            fields.append((b"transfer-encoding", b"chunked"))
        if self._close_after:
            fields.append((b"connection", b"close"))
        elif self._request.minor == 0:  # An HTTP/1.0 client otherwise waits for the connection to close.
            fields.append((b"connection", b"keep-alive"))
        head = b"\r\n".join([b"HTTP/1.1 %d " % status, *[b"%b: %b" % field for field in fields]])
        if len(parse_raw_head(head)[1]) != len(fields):  # a header value contains a line break
            raise ValueError(f"The response has an invalid header: {fields}")
        return head + b"\r\n\r\n"

    def _framed(self, body: bytes, more: bool) -> bytes:
        if self._bodiless:
            return b""
        if not self._chunked:
            return body
        chunk = b"%x\r\n%b\r\n" % (len(body), body) if body else b""
        terminator = b"" if more else b"0\r\n\r\n"
        return chunk + terminator
