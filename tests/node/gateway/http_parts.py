"""Helpers for tests of the gateway's HTTP handling: in-memory sites, backends on loopback, and raw clients."""

import contextlib
import hashlib
import json
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial

import h11
import msgspec
import trio

from cluster import KeyRing
from node.api.framework.auth import Authenticator
from node.base.errors import NodeError
from node.config.gateway import GatewaySection
from node.gateway.proxy.catalogue import Catalogue
from node.gateway.proxy.metrics import GatewayMetrics
from node.gateway.proxy.server import serve
from node.gateway.proxy.trusted_proxies import Verify
from scheduler.model.site import Site, SitePhase, SiteView
from tests import waiting

HOST = "shop.example"
KEY = "b:u:shop:1"
PATIENCE_S = 30.0
until = partial(waiting.until, timeout_s=PATIENCE_S)
"""Fails before the gateway's own timeouts could make a condition true."""


@dataclass
class MemorySites:
    """The in-memory sites of one fake controller.

    Each site listens on its port in `ports`. A site without an entry does not listen.
    """

    start_gate: trio.Event | None = None
    """An event that each start waits for."""
    ports: dict[str, int] = field(default_factory=dict)
    views: dict[str, SiteView] = field(default_factory=dict)
    open: Counter[str] = field(default_factory=Counter)
    starts: Counter[str] = field(default_factory=Counter)
    used: int = 0
    wake_calls: list[str] = field(default_factory=list)
    unready_reasons: list[str] = field(default_factory=list)
    failing: NodeError | None = None
    failures: int = 1 << 30
    starting: dict[str, trio.Event] = field(default_factory=dict)

    def add(self, key: str = KEY, host: str = HOST, port: int = 0, phase: str = "awake", **more: object) -> None:
        """Add an existing site."""
        self.ports[key] = port or self.ports.get(key, 0)
        view = SiteView(key, "shop", SitePhase(phase), "n1", hosts=(host,), port=self.ports[key])
        self.views[key] = msgspec.structs.replace(view, address="127.0.0.1" if phase == "awake" else "", **more)

    async def ensure_awake(self, site: Site, wait_s: float) -> SiteView:
        if site.key not in self.views:
            self.add(site.key, site.hosts[0], phase="asleep")
        return await self.wake(site.key, wait_s)

    def _fail(self) -> None:
        """Raise `failing` if `failures` is not yet used up."""
        if self.failing is not None and self.failures:
            self.failures -= 1
            raise self.failing

    async def wake(self, key: str, wait_s: float) -> SiteView:
        self.wake_calls.append(key)
        self._fail()
        if self.views[key].phase in (SitePhase.ASLEEP, SitePhase.FROZEN):
            self.views[key] = msgspec.structs.replace(self.views[key], phase=SitePhase.STARTING)
            self.starting[key] = trio.Event()
            self.starts[key] += 1
            trio.lowlevel.spawn_system_task(self._start, key)
        if not self.views[key].settled:
            with trio.move_on_after(wait_s):
                await self.starting[key].wait()
        return self.views[key]

    async def _start(self, key: str) -> None:
        if self.start_gate is not None:
            await self.start_gate.wait()
        self.views[key] = msgspec.structs.replace(self.views[key], phase=SitePhase.AWAKE, address="127.0.0.1")
        self.starting[key].set()

    async def find(self, host: str) -> tuple[SiteView, ...]:
        return tuple(view for view in self.views.values() if host in view.hosts)

    def cached_phase(self, key: str) -> SitePhase | None:
        return self.views[key].phase if key in self.views else None

    def is_reachable(self, node: str) -> bool:
        return node != "failed"

    @property
    def uses(self) -> MemorySites:
        return self

    def request_started(self, view: SiteView) -> None:
        assert view.keeper == "n1"
        self.open[view.key] += 1

    def request_finished(self, view: SiteView) -> None:
        self.open[view.key] -= 1
        self.used += 1
        assert self.open[view.key] >= 0

    def address_given(self, view: SiteView) -> None:
        self.used += 1

    async def report_unready(self, key: str, controller: str, reason: str) -> SiteView:
        self.unready_reasons.append(reason)
        self.views[key] = msgspec.structs.replace(
            self.views[key], phase=SitePhase.BROKEN, address="", reason=reason, retry_s=7.0
        )
        return self.views[key]


Responder = Callable[["Backend", h11.Connection, trio.SocketStream], Awaitable[None]]


@dataclass
class Backend:
    """A server that records the raw bytes it receives, parses requests with h11, and echoes them as JSON."""

    port: int = 0
    raw: bytearray = field(default_factory=bytearray)
    connections: int = 0
    open: int = 0
    requests: list[dict[str, object]] = field(default_factory=list)
    responder: Responder | None = None

    def headers(self, number: int = -1) -> dict[str, str]:
        """Return the headers of a received request. For a repeated header, the last value is returned."""
        return dict(self.requests[number]["headers"])  # type: ignore[call-overload, no-any-return]

    async def serve(self, stream: trio.SocketStream) -> None:
        self.connections += 1
        self.open += 1
        try:
            await self._serve(stream)
        except trio.BrokenResourceError, trio.ClosedResourceError, h11.RemoteProtocolError:
            pass
        finally:
            self.open -= 1

    async def _serve(self, stream: trio.SocketStream) -> None:
        connection = h11.Connection(h11.SERVER, max_incomplete_event_size=1 << 20)
        while True:
            request = None
            digest = hashlib.sha256()
            size = 0
            while True:
                event = connection.next_event()
                if event is h11.NEED_DATA:
                    data = await stream.receive_some(65_536)
                    self.raw += data[: max(0, 65_536 - len(self.raw))]
                    connection.receive_data(data)
                    if not data and request is None:
                        return
                elif isinstance(event, h11.Request):
                    request = event
                    if connection.they_are_waiting_for_100_continue:
                        continue_response = h11.InformationalResponse(status_code=100, headers=[])
                        await stream.send_all(connection.send(continue_response) or b"")
                elif isinstance(event, h11.Data):
                    digest.update(event.data)
                    size += len(event.data)
                else:
                    break
            if request is None:
                return
            seen = {
                "method": request.method.decode(),
                "target": request.target.decode(),
                "headers": [(name.decode(), value.decode("latin-1")) for name, value in request.headers],
                "bytes": size,
                "sha256": digest.hexdigest(),
            }
            self.requests.append(seen)
            if self.responder is not None:
                await self.responder(self, connection, stream)
            else:
                await send_response(connection, stream, json.dumps(seen).encode())
            if connection.our_state is h11.MUST_CLOSE:
                await stream.aclose()
                return
            connection.start_next_cycle()


async def send_response(connection: h11.Connection, stream: trio.SocketStream, body: bytes, **fields: str) -> None:
    """Send a complete response."""
    headers = [("Content-Type", "application/json"), ("Content-Length", str(len(body)))]
    headers += [(name.replace("_", "-"), value) for name, value in fields.items()]
    await stream.send_all(
        (connection.send(h11.Response(status_code=200, headers=headers)) or b"")
        + (connection.send(h11.Data(data=body)) or b"")
        + (connection.send(h11.EndOfMessage()) or b"")
    )


@asynccontextmanager
async def backend(responder: Responder | None = None) -> AsyncIterator[Backend]:
    """Run a `Backend` on a loopback port."""
    made = Backend(responder=responder)
    async with trio.open_nursery() as nursery:
        listeners = await nursery.start(
            trio.serve_tcp,
            made.serve,
            0,
        )
        made.port = listeners[0].socket.getsockname()[1]
        yield made
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def scripted(script: Callable[[trio.SocketStream], Awaitable[None]]) -> AsyncIterator[int]:
    """Handle each connection with `script`, and yield the port."""

    async def play(stream: trio.SocketStream) -> None:
        with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            await script(stream)

    async with trio.open_nursery() as nursery:
        listeners = await nursery.start(trio.serve_tcp, play, 0)
        yield listeners[0].socket.getsockname()[1]
        nursery.cancel_scope.cancel()


@dataclass
class RunningGateway:
    """A running gateway with its sites and metrics."""

    port: int
    sites: MemorySites
    counts: GatewayMetrics
    scope: trio.CancelScope

    async def connect(self) -> RawClient:
        """Open a raw connection."""
        return RawClient(await trio.open_tcp_stream("127.0.0.1", self.port))


AUTHENTICATOR = Authenticator(KeyRing(bytes(32)))


@asynccontextmanager
async def run_gateway(
    sites: MemorySites, verify: Verify = AUTHENTICATOR.verify, **settings: object
) -> AsyncIterator[RunningGateway]:
    """Run a gateway on a loopback port."""
    config = replace(GatewaySection(front_ends=(), hold_s=PATIENCE_S, stop_grace_s=1.0), **settings)
    counts = GatewayMetrics()
    async with trio.open_nursery() as nursery:
        scope = trio.CancelScope()

        async def run(task_status: trio.TaskStatus[int]) -> None:
            with scope:
                await serve(("127.0.0.1", 0), config, sites, Catalogue(), verify, counts, task_status=task_status)

        port = await nursery.start(run)
        try:
            yield RunningGateway(port, sites, counts, scope)
        finally:
            scope.cancel()


class RawClient:
    """An HTTP client that sends raw bytes."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self.stream = stream
        self.buffer = bytearray()

    async def send(self, data: bytes) -> None:
        """Send raw bytes, ignoring a connection that the gateway has already closed."""
        try:
            await self.stream.send_all(data)
        except trio.BrokenResourceError:
            return

    async def read_response(self, method: str = "GET") -> tuple[int, dict[str, str], bytes]:
        """Read one response with h11, and return its status, headers and body."""
        connection = h11.Connection(h11.CLIENT)
        connection.send(h11.Request(method=method, target="/", headers=[("Host", "x")]))
        connection.send(h11.EndOfMessage())
        if self.buffer:
            connection.receive_data(bytes(self.buffer))
            self.buffer.clear()
        head: h11.Response | None = None
        body = bytearray()
        with trio.fail_after(PATIENCE_S):
            while True:
                event = connection.next_event()
                if event is h11.NEED_DATA:
                    connection.receive_data(await self.stream.receive_some(65_536))
                elif isinstance(event, h11.Response):
                    head = event
                elif isinstance(event, h11.Data):
                    body += event.data
                elif isinstance(event, h11.EndOfMessage):
                    break
                elif isinstance(event, h11.ConnectionClosed):
                    raise EOFError
        assert head is not None
        self.buffer += connection.trailing_data[0]
        headers = {name.decode(): value.decode("latin-1") for name, value in head.headers}
        return head.status_code, headers, bytes(body)

    async def read_to_eof(self) -> bytes:
        """Read until the gateway closes the connection."""
        received = bytes(self.buffer)
        self.buffer.clear()
        with trio.fail_after(PATIENCE_S):
            try:
                while data := await self.stream.receive_some(65_536):
                    received += data
            except trio.BrokenResourceError:
                pass
        return received
