"""Forward a request to an awake site over a pooled or new connection, and retry when that is safe.

A request that could take effect twice is never sent twice. A request is retried once, and only if all of these hold:

- Its method is idempotent and it has no body.
- No byte of a response arrived.
- Either a pooled connection was closed, or the container was replaced and has exited or was lost.

A request that crashes an application therefore cannot crash its workers one after another.
"""

from collections.abc import Callable
from dataclasses import dataclass

import msgspec
import trio

from node.base.errors import NodeError
from node.base.http.framing import Body
from node.base.http.messages import Request
from node.base.http.refusals import BackendFailed, Refused
from node.gateway.proxy.connection_pool import address_of, connect
from node.gateway.proxy.exchange import BackendState, HttpExchange
from node.gateway.proxy.headers import Sender, request_head
from node.gateway.proxy.metrics import AccessLogEntry
from node.gateway.proxy.responses import cold_start_headers, host_and_port
from node.gateway.proxy.site_waker import STARTING_RETRY_S, AwakeSite, RequestSite, not_awake_error
from node.gateway.proxy.state import GatewayState
from node.gateway.proxy.stream import GatewayStream
from scheduler.model.errors import SchedulerError
from scheduler.model.site import SitePhase, SiteView

CONNECT_PAUSE_S = 0.05
CONNECT_TRY_S = 1.0
"""The interval between checks for a relocated site while its host does not respond."""


class ForwardRequest(msgspec.Struct, frozen=True):
    """A request, its sender, and the part of its body that has been read so far."""

    request: Request
    sender: Sender
    body: Body
    first: bytes


@dataclass(eq=False)
class Forwarding:
    """The forwarding of one request. `may_keep_alive` returns whether the client connection may stay open."""

    state: GatewayState
    client: GatewayStream
    forward_request: ForwardRequest
    entry: AccessLogEntry
    may_keep_alive: Callable[[], bool]

    def __post_init__(self) -> None:
        self._replacement: SiteView | None = None
        self._counted: SiteView | None = None

    async def run(self, awake: AwakeSite) -> bool:
        """Forward the request, and return whether the client connection stays open. Raises Refused or ClientGone."""
        with self.state.request_limits.slot(awake.view.key):
            try:
                self._count_for(awake.view)
                return await self._forward_with_retry(awake)
            finally:
                self._count_for(None)

    def _count_for(self, view: SiteView | None) -> None:
        """Count the request as open on the container of `view`, so that the container is not stopped while serving
        it.
        """
        previous = self._counted
        if view is previous:
            return
        self._counted = view
        if view is not None:
            self.state.sites.uses.request_started(view)
        if previous is not None:
            self.state.sites.uses.request_finished(previous)

    async def _forward_with_retry(self, awake: AwakeSite) -> bool:
        view = awake.view
        for is_retry in (False, True):
            backend, view = await self._connect(self._replacement or view, awake.request_site, fresh=is_retry)
            was_pooled = backend.sent_bytes > 0
            self._count_for(view)
            exchange = self._exchange(backend, view, awake.cold_ms)
            try:
                await exchange.run()
            except BackendFailed as error:
                can_repeat = exchange.closed_without_response and exchange.repeatable
                if not is_retry and can_repeat and await self._is_safe_to_retry(view, was_pooled=was_pooled):
                    self.state.metrics.retried += 1
                    continue
                if not exchange.status:
                    raise Refused(
                        502, "backend", f"The application at {host_and_port(view)} failed: {error}."
                    ) from None
                return self._abort_response()
            except Refused:
                if not exchange.status:
                    raise
                return self._abort_response()
            finally:
                self.entry.status = exchange.status
                if exchange.backend_reusable:
                    self.state.backends.put(address_of(view), backend)
                elif not exchange.tunnel:
                    backend.close()
            if exchange.tunnel:
                await self._tunnel(backend)
            return exchange.client_reusable
        raise AssertionError("the retry loop for a proxied request ended without a result")

    def _exchange(self, backend: GatewayStream, view: SiteView, cold_ms: float | None) -> HttpExchange:
        forward_request = self.forward_request
        config = self.state.config
        response_timeout_s = self.state.waker.catalogue.response_timeout_s(view.application, config.answer_timeout_s)
        return HttpExchange(
            config=config,
            response_timeout_s=response_timeout_s,
            client=self.client,
            backend=backend,
            request=forward_request.request,
            body=forward_request.body,
            first=forward_request.first,
            head=request_head(forward_request.request, forward_request.sender),
            marks=cold_start_headers(cold_ms),
            may_keep_alive=self.may_keep_alive,
            backend_state=lambda: self._backend_state(view),
        )

    async def _is_safe_to_retry(self, view: SiteView, *, was_pooled: bool) -> bool:
        """Return whether an unanswered request can be ruled out as the cause of an application crash.

        That is the case if the application still accepts connections and only closed an idle one. It is also the case
        if its container was replaced, as opposed to restarted.
        """
        if self._replacement is not None:
            return True
        await trio.sleep(CONNECT_PAUSE_S)
        try:
            probe = await connect(address_of(view), CONNECT_TRY_S)
            probe.close()
        except OSError:
            replacement = self._replacement = await self._find_replacement(view)
            return replacement is not None and replacement.job != view.job
        return was_pooled

    def _abort_response(self) -> bool:
        """Abort the client connection, so that the client can detect that the response is incomplete."""
        self.state.metrics.cut_short += 1
        self.client.abort()
        return False

    async def _tunnel(self, backend: GatewayStream) -> None:
        config = self.state.config
        self.state.metrics.tunnels += 1
        try:
            await tunnel(self.client, backend, config.tunnel_idle_s, config.stall_timeout_s)
        finally:
            self.state.metrics.tunnels -= 1
            backend.close()

    async def _backend_state(self, view: SiteView) -> BackendState:
        """Return the state of the container of `view`. This also thaws one that froze as the request arrived."""
        replacement = await self._find_replacement(view)
        if replacement is None or view.job in replacement.draining:
            return BackendState.RUNNING
        is_lost = replacement.job == view.job or not self.state.sites.is_reachable(view.node)
        if not is_lost and replacement.keeper != view.keeper:
            return BackendState.RUNNING  # The container of an unreachable controller continues.
        self._replacement = replacement
        return BackendState.LOST if is_lost else BackendState.STOPPING

    async def _find_replacement(self, view: SiteView) -> SiteView | None:
        try:
            current = await self.state.sites.wake(view.key, 0.0)
        except NodeError, SchedulerError:
            return None  # The exchange continues, and reports its own failure.
        if current.phase is SitePhase.AWAKE and address_of(current) != address_of(view):
            return current
        return None

    async def _connect(
        self, view: SiteView, request_site: RequestSite, *, fresh: bool
    ) -> tuple[GatewayStream, SiteView]:
        """Connect to the site, and return the connection with the site's current state.

        If the site restarts or moves, wait as for a starting site. Raises Refused on timeout.
        """
        config = self.state.config
        started_s = trio.current_time()
        connect_deadline_s = started_s + config.connect_timeout_s
        hold_deadline_s = started_s + config.hold_s
        while True:
            backend = None if fresh else self.state.backends.take(address_of(view))
            if backend is not None:
                return backend, view
            tried_address = address_of(view)
            try:
                left_s = max(CONNECT_PAUSE_S, connect_deadline_s - trio.current_time())
                return await connect(tried_address, min(CONNECT_TRY_S, left_s)), view
            except OSError as error:
                reason = f"{host_and_port(view)} does not accept connections: {error.strerror or error}"
            await trio.sleep(CONNECT_PAUSE_S)
            if trio.current_time() >= connect_deadline_s:
                view = await self.state.waker.report_unready(view, request_site, reason)
                connect_deadline_s = hold_deadline_s
            if not view.settled or view.phase is SitePhase.AWAKE:
                view = await self.state.waker.refresh(
                    view, request_site, max(0.0, hold_deadline_s - trio.current_time())
                )
            if view.phase is not SitePhase.AWAKE:
                raise not_awake_error(view)
            if address_of(view) != tried_address:
                connect_deadline_s = trio.current_time() + config.connect_timeout_s
            elif trio.current_time() >= hold_deadline_s:
                raise Refused(
                    503, "unreachable", f"Site {view.key} is unreachable: {reason}.", retry_s=STARTING_RETRY_S
                )


async def tunnel(client: GatewayStream, backend: GatewayStream, idle_s: float, stall_s: float) -> None:
    """Carry bytes until both directions ended, one side broke, or neither side sent anything for a while."""
    with trio.move_on_after(idle_s) as idle_timeout:

        async def relay(source: GatewayStream, target: GatewayStream) -> None:
            try:
                while source.buffer or await source.receive_more():
                    idle_timeout.deadline = trio.current_time() + idle_s
                    data = bytes(source.buffer)
                    source.buffer.clear()
                    await target.send(data, stall_s)
                await target.end_sending()
            except trio.BrokenResourceError:
                idle_timeout.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(relay, client, backend)
            nursery.start_soon(relay, backend, client)
