"""Serve the requests of one client connection in order.

This module decides whether a connection is kept alive. It is closed after any event that could make the client and the
gateway disagree about where the next request starts.
"""

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass

import trio

from node.base.errors import NodeError
from node.base.http.framing import Body, body_of
from node.base.http.messages import CHUNKED, Request, read_request
from node.base.http.refusals import BackendFailed, Refused
from node.gateway.proxy.errors import ClientGone, from_error
from node.gateway.proxy.exchange import body_too_large
from node.gateway.proxy.forwarding import Forwarding, ForwardRequest
from node.gateway.proxy.headers import Sender
from node.gateway.proxy.metrics import GONE_STATUS, AccessLogEntry, write_access_log
from node.gateway.proxy.responses import (
    GatewayResponse,
    address_response,
    certificate_for,
    certificate_response,
    refusal_response,
)
from node.gateway.proxy.site_waker import AwakeSite
from node.gateway.proxy.state import GatewayState
from node.gateway.proxy.stream import GatewayStream
from scheduler.model.errors import SchedulerError
from scheduler.model.site import SiteView

MODE = "x-fofoca-door"
MODES = ("answer", "forward")
RELAYED = ("x-forwarded-for", "x-forwarded-host", "x-forwarded-proto", "forwarded", "x-real-ip")


@dataclass(eq=False)
class ClientConnection:
    """One client connection.

    `idle` returns a context that is held while no request is in progress. `stopping` returns whether the gateway is
    shutting down.
    """

    state: GatewayState
    stream: GatewayStream
    address: str
    idle: Callable[[], AbstractContextManager[object]]
    stopping: Callable[[], bool]

    def __post_init__(self) -> None:
        self._listed = self.state.trusted_proxies.has(self.address)

    async def run(self) -> None:
        try:
            while await self._serve_next():
                pass
            await self.stream.linger()
        except ClientGone:
            return

    async def _serve_next(self) -> bool:
        """Serve one request, and return whether the connection stays open."""
        has_request = False  # stays False if the idle wait is cancelled
        with self.idle():
            has_request = await self.stream.wait_for_head()
        if not has_request:
            raise ClientGone
        entry = AccessLogEntry(self.address, started_s=trio.current_time())
        received_before = self.stream.received_bytes - len(self.stream.buffer)
        sent_before = self.stream.sent_bytes
        try:
            return await self._serve_one(entry)
        except ClientGone:
            entry.status = entry.status or GONE_STATUS
            raise
        finally:
            entry.received_bytes = self.stream.received_bytes - len(self.stream.buffer) - received_before
            entry.sent_bytes = self.stream.sent_bytes - sent_before
            self.state.metrics.add(entry)
            if self.state.config.access_log:
                write_access_log(entry, trio.current_time())

    async def _serve_one(self, entry: AccessLogEntry) -> bool:
        try:
            head = await self._head()
            request = read_request(head, self.state.config.fields_max)
        except Refused as refusal:
            return await self._refuse(refusal, request=None, reusable=False, entry=entry)
        entry.method = request.method
        entry.host = request.host
        entry.target = request.target
        body = body_of(request.length)
        try:
            return await self._handle(request, body, entry)
        except Refused as refusal:
            return await self._refuse(refusal, request, body.done, entry)
        except (NodeError, SchedulerError) as error:
            return await self._refuse(from_error(error), request, body.done, entry)

    async def _head(self) -> bytes:
        config = self.state.config
        try:
            with trio.fail_after(config.head_timeout_s):
                head = await self.stream.head(config.head_bytes_max)
        except trio.TooSlowError:
            raise Refused(408, "slow", "The request headers did not arrive in time (gateway.head_timeout_s).") from None
        if head is None:
            raise ClientGone
        return head

    async def _handle(self, request: Request, body: Body, entry: AccessLogEntry) -> bool:
        config = self.state.config
        if request.length > config.body_bytes_max:
            raise body_too_large(config)
        sender = self.state.trusted_proxies.sender(self.address, self._listed, request.fields)
        domain = certificate_for(request) if sender.trusted_proxy else None
        if domain is not None:
            sites = await self.state.waker.sites_for_host(domain)
            return await self._send_response(certificate_response(domain, bool(sites)), request, body.done, entry)
        wants_address = self._wants_address(request, sender)
        body_start = await self._first_chunks(request, body)
        awake = await self.state.waker.wake_site(request, sender, self._while_connected)
        entry.site = awake.view.key
        entry.owner = awake.view.owner
        entry.cold_ms = awake.cold_ms
        if wants_address:
            return await self._send_address(request, body, awake, entry)
        forward_request = ForwardRequest(request, sender, body, body_start)
        forwarding = Forwarding(self.state, self.stream, forward_request, entry, lambda: not self.stopping())
        return await forwarding.run(awake)

    def _wants_address(self, request: Request, sender: Sender) -> bool:
        """Return whether the sender gets the site's address instead of a proxied response.

        Only trusted reverse proxies can get the address. Other clients could not reach it.
        """
        if not sender.trusted_proxy:
            return False
        mode = request.fields.get(MODE, self.state.config.mode).lower()
        if mode not in MODES:
            raise Refused(400, "invalid-value", f"X-Fofoca-Door: {mode!r} is not valid. Use answer or forward.")
        return mode == "answer"

    async def _first_chunks(self, request: Request, body: Body) -> bytes:
        """Read the first data of a chunked body, so that a malformed body is rejected before it reaches a backend."""
        if request.length != CHUNKED or request.expects_continue:
            return b""
        try:
            body_start = await self.stream.piece(body, self.state.config.stall_timeout_s)
        except trio.TooSlowError:
            raise Refused(408, "slow", "The request body stalled for too long (gateway.stall_timeout_s).") from None
        except BackendFailed:
            raise ClientGone from None
        if len(body_start) > self.state.config.body_bytes_max:
            raise body_too_large(self.state.config)
        return body_start

    async def _while_connected(self, work: Callable[[], Awaitable[SiteView]]) -> SiteView:
        """Await `work` while the client stays connected. Raises ClientGone if it disconnects."""
        views: list[SiteView] = []
        errors: list[Exception] = []
        async with trio.open_nursery() as nursery:

            async def watch() -> None:
                await self.stream.wait_for_eof()
                nursery.cancel_scope.cancel()

            nursery.start_soon(watch)
            self.state.metrics.waiting += 1
            try:
                views.append(await work())
            except (Refused, NodeError, SchedulerError) as error:
                errors.append(error)
            finally:
                self.state.metrics.waiting -= 1
            nursery.cancel_scope.cancel()
        if errors:
            raise errors[0]
        if not views:
            raise ClientGone
        return views[0]

    async def _send_address(self, request: Request, body: Body, awake: AwakeSite, entry: AccessLogEntry) -> bool:
        """Send the site's address to a reverse proxy. This counts as activity of the site."""
        view = awake.view
        self.state.sites.uses.address_given(view)
        self.state.metrics.answered += 1
        return await self._send_response(address_response(view, awake.cold_ms), request, body.done, entry)

    async def _refuse(self, refusal: Refused, request: Request | None, reusable: bool, entry: AccessLogEntry) -> bool:
        entry.refused = refusal.kind
        entry.why = refusal.detail
        response = refusal_response(refusal, request, explained=self._is_operator(request))
        return await self._send_response(response, request, reusable, entry)

    def _is_operator(self, request: Request | None) -> bool:
        """Return whether a trusted reverse proxy sent the request itself, as opposed to relaying a visitor's request.

        A request with an invalid token also counts, so that its sender gets the full error message.
        """
        if request is None or any(request.fields.get(name) for name in RELAYED):
            return False
        try:
            return self.state.trusted_proxies.sender(self.address, self._listed, request.fields).trusted_proxy
        except NodeError:
            return True

    async def _send_response(
        self, response: GatewayResponse, request: Request | None, reusable: bool, entry: AccessLogEntry
    ) -> bool:
        keep_alive = reusable and request is not None and request.keeps_alive and not self.stopping()
        entry.status = response.status
        try:
            await self.stream.send(response.encode(request, keep_alive), self.state.config.stall_timeout_s)
        except trio.BrokenResourceError:
            raise ClientGone from None
        return keep_alive
