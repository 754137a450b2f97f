"""Forward one request to one backend and stream the response back, in both directions at once.

Bodies are not buffered. Each piece is read only after the previous one was sent, so the slower side applies
backpressure. This module handles the failures of a single exchange, and is independent of sites and waking.
"""

import enum
import math
from collections.abc import Awaitable, Callable

import msgspec
import trio

from node.base.http.framing import LAST_CHUNK, Body, body_of, chunk
from node.base.http.messages import CHUNKED, UNTIL_CLOSE, Request, Response, read_response
from node.base.http.refusals import BackendFailed, Refused
from node.config.gateway import GatewaySection
from node.gateway.proxy.errors import ClientGone
from node.gateway.proxy.headers import response_head
from node.gateway.proxy.stream import GatewayStream

RESPONSE_HEAD_BYTES_MAX = 64 * 1024
INTERIM_RESPONSES_MAX = 16
REPLACEMENT_CHECK_S = 1.0
"""The interval between checks that an unresponsive container is still the site's current one."""
REPLACED_GRACE_S = 15.0
"""How long a request waits for a container that is being stopped, or that was lost if it cannot be retried."""

IDEMPOTENT_METHODS = frozenset({"GET", "HEAD", "OPTIONS", "TRACE", "PUT", "DELETE"})
"""The idempotent methods, which are safe to retry (RFC 9110, section 9.2.2)."""


class BackendState(enum.Enum):
    """What is known about a backend that has not responded yet."""

    RUNNING = enum.auto()
    STOPPING = enum.auto()
    LOST = enum.auto()


class HttpExchange(msgspec.Struct):
    """One request and its response in transit, together with both connections and the outcome."""

    config: GatewaySection
    response_timeout_s: float
    client: GatewayStream
    backend: GatewayStream
    request: Request
    body: Body
    first: bytes
    """The start of the request body, which has already been read from the client."""
    head: bytes
    marks: list[str]
    """The header lines that the gateway adds to the response."""
    may_keep_alive: Callable[[], bool]
    backend_state: Callable[[], Awaitable[BackendState]]
    status: int = 0
    """The status code that was sent to the client, or 0 if no response head was sent."""
    closed_without_response: bool = False
    """Whether the backend closed the connection without sending anything, as idle connections do."""
    uploaded: bool = False
    tunnel: bool = False
    client_reusable: bool = False
    """Whether the client connection can be used for another exchange."""
    backend_reusable: bool = False
    """Whether the backend connection can be used for another exchange."""
    body_bytes: int = 0
    failure: Exception | None = None
    _scope: trio.CancelScope = msgspec.field(default_factory=trio.CancelScope)
    _waiting: trio.CancelScope = msgspec.field(default_factory=trio.CancelScope)
    _due_s: float = math.inf

    async def run(self) -> None:
        """Stream both directions until the response is complete or the connection becomes a tunnel.

        Raises ClientGone, BackendFailed or Refused.
        """
        async with trio.open_nursery() as nursery:
            self._scope = nursery.cancel_scope
            nursery.start_soon(self._guarded, self._upload)
            await self._guarded(self._download)
            nursery.cancel_scope.cancel()
        if self.failure is not None:
            raise self.failure

    async def _guarded(self, part: Callable[[], Awaitable[None]]) -> None:
        """Run one direction of the exchange, and cancel both directions if it fails.

        Only the first error is recorded.
        """
        try:
            await part()
        except (ClientGone, BackendFailed, Refused) as error:
            self.failure = self.failure or error
            self._scope.cancel()

    # --- Request to the backend

    async def _upload(self) -> None:
        chunked = self.request.length == CHUNKED
        # Held requests can overflow the application's listen queue. Linux then resets those with a second packet.
        first = self.first if chunked else self.body.take(self.client.buffer) or b""
        backend_is_reading = await self._to_backend(self.head + self._encoded(first, chunked))
        self.body_bytes = len(first)
        while backend_is_reading:
            piece = await self._next_piece()
            if not piece:
                break
            self.body_bytes += len(piece)
            if self.body_bytes > self.config.body_bytes_max:
                raise body_too_large(self.config)
            backend_is_reading = await self._to_backend(self._encoded(piece, chunked))
        if backend_is_reading and chunked:
            backend_is_reading = await self._to_backend(LAST_CHUNK)
        self.uploaded = backend_is_reading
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
            raise Refused(408, "slow", "The request body stalled for too long (gateway.stall_timeout_s).") from None

    async def _to_backend(self, data: bytes) -> bool:
        """Send data to the backend. Returns False if it stopped reading, which it may do after responding early."""
        try:
            await self.backend.send(data, self.config.stall_timeout_s)
        except trio.BrokenResourceError:
            return False
        return True

    @staticmethod
    def _encoded(piece: bytes, chunked: bool) -> bytes:
        return chunk(piece) if chunked and piece else piece

    # --- Response to the client

    async def _download(self) -> None:
        for _ in range(INTERIM_RESPONSES_MAX):
            response = read_response(await self._wait_for_response_head(), self.request.method)
            if response.status >= 200:
                await self._relay_response(response)
                return
            if response.status == 101:
                await self._switch_protocols(response)
                return
            if self.request.minor:  # HTTP/1.0 has no interim responses.
                await self._to_client(response_head(self.request, response, [], keep=True))
        raise BackendFailed(f"it sent {INTERIM_RESPONSES_MAX} interim responses without a final one")

    async def _wait_for_response_head(self) -> bytes:
        """Return the backend's next response head. The timeout starts once the whole request has been sent."""
        replaced_at_s = math.inf
        while True:
            next_check_s = min(self._due_s, trio.current_time() + REPLACEMENT_CHECK_S)
            with trio.CancelScope(deadline=next_check_s) as self._waiting:
                return await self._head()
            if trio.current_time() >= self._due_s:
                reason = (
                    "The application did not start its response in time (the application's answer_timeout, or "
                    "gateway.answer_timeout_s)."
                )
                raise Refused(504, "slow-backend", reason)
            state = await self.backend_state()
            if state is not BackendState.RUNNING:
                replaced_at_s = min(replaced_at_s, trio.current_time())
            grace_s = 0.0 if self.repeatable and state is BackendState.LOST else REPLACED_GRACE_S
            if trio.current_time() - replaced_at_s >= grace_s:
                self.closed_without_response = not self.backend.buffer and not self.status
                raise BackendFailed("its container was replaced")

    @property
    def repeatable(self) -> bool:
        """Whether the request is idempotent and has no body, so that it can be sent again."""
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
        has_length = response.length not in (CHUNKED, UNTIL_CLOSE)
        chunked = not has_length and request.minor != 0  # HTTP/1.0 has no chunked encoding.
        delimited = has_length or chunked
        keep_alive = request.keeps_alive and delimited and self._all_read() and self.may_keep_alive()
        unsent_head = response_head(request, response, self.marks, keep_alive)
        self.status = response.status
        body = body_of(response.length)
        while True:
            # The head is sent with the first piece of the body, unless it would have to wait for that.
            if unsent_head and not self.backend.buffer and not body.done:
                await self._to_client(unsent_head)
                unsent_head = b""
            piece = await self._backend_piece(body)
            tail = LAST_CHUNK if chunked and body.done else b""
            data = unsent_head + self._encoded(piece, chunked) + tail
            if data:
                await self._to_client(data)
            unsent_head = b""
            if body.done:
                break
        self.client_reusable = keep_alive and self._all_read()
        self.backend_reusable = response.keeps_alive and self.uploaded and not self.backend.buffer

    def _all_read(self) -> bool:
        """Return whether the whole request body has been read from the client."""
        return self.body.done

    async def _backend_piece(self, body: Body) -> bytes:
        try:
            return await self.backend.piece(body, self.response_timeout_s)
        except trio.TooSlowError:
            raise BackendFailed("its response stalled (answer_timeout, or gateway.answer_timeout_s)") from None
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
        f"The request body exceeds the limit of {config.body_bytes_max:,} bytes (gateway.body_bytes_max).",
    )
