"""Forwards one request to one backend and streams its answer back, both ways at once, without buffering bodies.

Owns the course of an exchange and what can go wrong in it. A piece is read only after the one before was taken, so that
the slower side sets the pace. Knows neither sites nor waiting.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable

import msgspec
import trio

from node.base.config.gateway import GatewaySection
from node.gateway.proxy.errors import BackendFailed, ClientGone, Refused
from node.gateway.proxy.framing import LAST_CHUNK, Body, body_of, chunk
from node.gateway.proxy.head import CHUNKED, UNTIL_CLOSE, Request, Response, read_response
from node.gateway.proxy.headers import response_head
from node.gateway.proxy.stream import GatewayStream

RESPONSE_HEAD_BYTES_MAX = 64 * 1024
INTERIM_RESPONSES_MAX = 16
REPLACEMENT_CHECK_S = 1.0
"""The interval at which the door checks whether a container that does not answer still runs."""
REPLACED_GRACE_S = 10.0
"""How long a container may run on after it was replaced. Requests that can't be repeated wait for its answer until
then.
"""

IDEMPOTENT_METHODS = frozenset({"GET", "HEAD", "OPTIONS", "TRACE", "PUT", "DELETE"})
"""Methods that may be repeated (RFC 9110 9.2.2)."""


class Exchange(msgspec.Struct):
    """One request and its response on their way, with both connections, and afterwards the outcome.

    `moved` tells whether the site has another container by now. `status`: of the answer whose head has gone to the
    client, 0 if none has. `nothing_came`: the backend closed without a word, which connections do that idled.
    `client_lasts`, `backend_lasts`: another exchange may follow there.
    """

    config: GatewaySection
    response_timeout_s: float
    client: GatewayStream
    backend: GatewayStream
    request: Request
    body: Body
    first: bytes
    head: bytes
    marks: list[str]
    may_keep_alive: Callable[[], bool]
    moved: Callable[[], Awaitable[bool]]
    status: int = 0
    closed_without_response: bool = False
    uploaded: bool = False
    tunnel: bool = False
    client_reusable: bool = False
    backend_reusable: bool = False
    body_bytes: int = 0
    failure: Exception | None = None
    _scope: trio.CancelScope = msgspec.field(default_factory=trio.CancelScope)
    _waiting: trio.CancelScope = msgspec.field(default_factory=trio.CancelScope)
    _due_s: float = math.inf

    async def run(self) -> None:
        """Carry both ways until the answer is whole, or a tunnel begins; Gone, BackendFailed, Refused."""
        async with trio.open_nursery() as nursery:
            self._scope = nursery.cancel_scope
            nursery.start_soon(self._guarded, self._upload)
            await self._guarded(self._download)
            nursery.cancel_scope.cancel()
        if self.failure is not None:
            raise self.failure

    async def _guarded(self, part: Callable[[], Awaitable[None]]) -> None:
        """Let what one direction meets end both; the first is what counts."""
        try:
            await part()
        except (ClientGone, BackendFailed, Refused) as error:
            self.failure = self.failure or error
            self._scope.cancel()

    # --- to the backend

    async def _upload(self) -> None:
        chunked = self.request.length == CHUNKED
        alive = await self._to_backend(self.head + self._encoded(self.first, chunked))
        self.body_bytes = len(self.first)
        while alive and (piece := await self._next_piece()):
            self.body_bytes += len(piece)
            if self.body_bytes > self.config.body_bytes_max:
                raise body_too_large(self.config)
            alive = await self._to_backend(self._encoded(piece, chunked))
        if alive and chunked:
            alive = await self._to_backend(LAST_CHUNK)
        self.uploaded = alive
        self._due_s = trio.current_time() + self.response_timeout_s
        self._waiting.deadline = min(self._waiting.deadline, self._due_s)
        await self.client.wait_for_eof()
        raise ClientGone

    async def _next_piece(self) -> bytes:
        try:
            return await self.client.piece(self.body, self.config.stall_timeout_s)
        except BackendFailed:
            raise ClientGone from None
        except trio.TooSlowError:
            raise Refused(408, "slow", "The request body stalled for too long (door.stall_timeout_s).") from None

    async def _to_backend(self, data: bytes) -> bool:
        """Send; False where the backend takes no more, which it may do after it answered."""
        try:
            await self.backend.send(data, self.config.stall_timeout_s)
        except trio.BrokenResourceError:
            return False
        return True

    @staticmethod
    def _encoded(piece: bytes, chunked: bool) -> bytes:
        return chunk(piece) if chunked and piece else piece

    # --- to the client

    async def _download(self) -> None:
        for _ in range(INTERIM_RESPONSES_MAX):
            response = await self._read_response()
            if response.status >= 200:
                await self._relay_response(response)
                return
            if response.status == 101:
                await self._switch_protocols(response)
                return
            if self.request.minor:
                await self._to_client(response_head(self.request, response, [], keep=True))
        raise BackendFailed(f"it sent {INTERIM_RESPONSES_MAX} interim responses without a final one")

    async def _read_response(self) -> Response:
        return read_response(await self._wait_for_response_head(), self.request.method)

    async def _wait_for_response_head(self) -> bytes:
        """Return the next head of the backend. Its time runs from when it has the whole request."""
        moved_s = math.inf
        while True:
            with trio.CancelScope(
                deadline=min(self._due_s, trio.current_time() + REPLACEMENT_CHECK_S)
            ) as self._waiting:
                return await self._head()
            if trio.current_time() >= self._due_s:
                reason = (
                    "The application did not start its response in time (the application's answer_timeout, or "
                    "door.answer_timeout_s)."
                )
                raise Refused(504, "slow-backend", reason)
            if await self.moved():
                moved_s = min(moved_s, trio.current_time())
            if trio.current_time() - moved_s >= (0.0 if self.repeatable else REPLACED_GRACE_S):
                self.closed_without_response = not self.backend.buffer and not self.status
                raise BackendFailed("its container was replaced")

    @property
    def repeatable(self) -> bool:
        """Whether the request does no harm if it is sent twice, and can be."""
        return self.request.length == 0 and self.request.method in IDEMPOTENT_METHODS

    async def _head(self) -> bytes:
        try:
            head = await self.backend.lax_head(RESPONSE_HEAD_BYTES_MAX)
        except Refused as error:
            raise BackendFailed(f"its response is not valid HTTP/1.1: {error.detail}") from None
        if head is None:
            self.closed_without_response = not self.backend.buffer and not self.status
            raise BackendFailed("it closed the connection without a response")
        return head

    async def _relay_response(self, response: Response) -> None:
        request = self.request
        delimited = bool(request.minor) or response.length not in (CHUNKED, UNTIL_CLOSE)
        keep = request.keeps_alive and delimited and self._all_read() and self.may_keep_alive()
        pending = response_head(request, response, self.marks, keep)
        self.status = response.status
        chunked = response.length in (CHUNKED, UNTIL_CLOSE) and bool(request.minor)
        body = body_of(response.length)
        while True:
            if pending and not self.backend.buffer and not body.done:
                await self._to_client(pending)
                pending = b""
            piece = await self._backend_piece(body)
            tail = LAST_CHUNK if chunked and body.done else b""
            if data := pending + self._encoded(piece, chunked) + tail:
                await self._to_client(data)
            pending = b""
            if body.done:
                break
        self.client_reusable = keep and self._all_read()
        self.backend_reusable = response.keeps_alive and self.uploaded and not self.backend.buffer

    def _all_read(self) -> bool:
        """Whether no byte of the request's body is still to come from the client."""
        return self.body.done

    async def _backend_piece(self, body: Body) -> bytes:
        try:
            return await self.backend.piece(body, self.response_timeout_s)
        except trio.TooSlowError:
            raise BackendFailed("its response stalled (answer_timeout, or door.answer_timeout_s)") from None
        except Refused as error:
            raise BackendFailed(f"its response is not valid HTTP/1.1: {error.detail}") from None

    async def _switch_protocols(self, response: Response) -> None:
        if not self.request.websocket:
            raise BackendFailed("it switched protocols without an upgrade request")
        await self._to_client(response_head(self.request, response, self.marks, keep=True))
        self.status = 101
        self.tunnel = True

    async def _to_client(self, data: bytes) -> None:
        try:
            await self.client.send(data, self.config.stall_timeout_s)
        except trio.BrokenResourceError:
            raise ClientGone from None


def body_too_large(config: GatewaySection) -> Refused:
    return Refused(
        413,
        "too-large",
        f"The request body exceeds the limit of {config.body_bytes_max:,} bytes (door.body_bytes_max).",
    )
