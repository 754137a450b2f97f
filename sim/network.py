"""A simulated network that carries datagrams and requests between named endpoints.

The network models delay, loss, duplication, reordering, broken links and dead hosts. A payload can be any object and is
delivered unchanged. An endpoint's name can be any hashable value, such as a string or a (host, port) pair.

    network = Network(kernel, Link(delay_min_s=0.0002, delay_max_s=0.001, loss=0.01))
    network.attach(name, on_datagram=f, on_request=g, on_refused=h)
    network.send(source, target, payload)
    network.request(source, target, payload, on_reply, on_failure, timeout_s=2.0)

Inject faults with `detach`, `set_host`, `set_default`, `partition` and `cut`. Undo cuts and partitions with
`restore_link` and `heal`. `counters` has the number of datagrams that were sent, lost and blocked.

Requests use reliable streams. Each lost packet delays a stream by a retransmission timeout, and a cut in either
direction stalls it. Reachability is checked when a payload is sent and again when it arrives, so a cut also drops
payloads in flight. Each sender has its own random stream, which is derived from its name.
"""

import random
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field
from typing import Any

from sim.kernel import Handle, Kernel

REFUSED = "refused"
UNREACHABLE = "unreachable"
SILENT = "silent"
RETRANSMIT_S = 0.2

Endpoint = Hashable


@dataclass(frozen=True, slots=True)
class Link:
    """The behaviour of one direction of a link.

    Delays are in seconds and are drawn uniformly. `loss`, `duplicate` and `reorder` are probabilities per datagram.
    """

    delay_min_s: float = 0.0002
    delay_max_s: float = 0.001
    loss: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0
    reorder_delay_s: float = 0.05

    def __post_init__(self) -> None:
        if not 0 <= self.delay_min_s <= self.delay_max_s:
            raise ValueError(
                f"delay_max_s: {self.delay_max_s!r} is not valid. It must be at least delay_min_s, and both must be at "
                "least 0."
            )
        for name in ("loss", "duplicate", "reorder"):
            value = getattr(self, name)
            if not 0 <= value <= 1:
                raise ValueError(f"{name}: {value!r} is not valid. Use a probability from 0 to 1.")


@dataclass(slots=True)
class _Port:
    on_datagram: Callable[[Endpoint, Any], object] | None
    on_request: Callable[[Endpoint, Any, Callable[[Any], None]], object] | None
    on_refused: Callable[[Endpoint], object] | None


@dataclass(slots=True)
class NetworkCounters:
    datagrams_sent: int = 0
    datagrams_lost: int = 0
    datagrams_cut: int = 0


@dataclass(slots=True, eq=False)
class PendingRequest:
    """A request in flight. Exactly one of its two callbacks is called, unless the request is cancelled."""

    on_reply: Callable[[Any], object]
    on_failure: Callable[[str], object]
    connected: bool = False
    done: bool = False
    timer: Handle | None = field(default=None, repr=False)

    def cancel(self) -> None:
        self.done = True
        if self.timer is not None:
            self.timer.cancel()


class Network:
    def __init__(self, kernel: Kernel, default: Link | None = None) -> None:
        self.counters = NetworkCounters()
        self._kernel = kernel
        self._default = default or Link()
        self._ports: dict[Endpoint, _Port] = {}
        self._dead_hosts: set[Endpoint] = set()
        self._cuts: set[tuple[Endpoint, Endpoint]] = set()
        self._groups: dict[Endpoint, int] = {}
        self._streams: dict[Endpoint, random.Random] = {}

    def attach(
        self,
        name: Endpoint,
        *,
        on_datagram: Callable[[Endpoint, Any], object] | None = None,
        on_request: Callable[[Endpoint, Any, Callable[[Any], None]], object] | None = None,
        on_refused: Callable[[Endpoint], object] | None = None,
    ) -> None:
        """Register an endpoint with its callbacks.

        - `on_datagram(source, payload)` is called when a datagram arrives.
        - `on_request(source, payload, reply)` is called when a request arrives. The handler can call `reply(payload)`
          immediately, later or never.
        - `on_refused(target)` is called when a datagram from this endpoint reaches a host without the target endpoint
          (ICMP port unreachable).
        """
        self._ports[name] = _Port(on_datagram, on_request, on_refused)

    def detach(self, name: Endpoint) -> None:
        """Simulate the death of an endpoint's process. Its host stays up and refuses datagrams and requests."""
        self._ports.pop(name, None)

    def set_host(self, name: Endpoint, *, up: bool) -> None:
        """Take a host down or bring it back up. A host that is down silently drops traffic in both directions."""
        if up:
            self._dead_hosts.discard(name)
        else:
            self._dead_hosts.add(name)

    def set_default(self, link: Link) -> None:
        """Set the behaviour of all links from now on."""
        self._default = link

    def partition(self, *groups: Iterable[Endpoint]) -> None:
        """Isolate the groups from each other, replacing any previous partition.

        An endpoint that is in no group can reach all other endpoints.
        """
        self._groups = {name: number for number, group in enumerate(groups) for name in group}

    def cut(self, source: Endpoint, target: Endpoint) -> None:
        """Block traffic from `source` to `target`. The opposite direction is not affected."""
        self._cuts.add((source, target))

    def restore_link(self, source: Endpoint, target: Endpoint) -> None:
        self._cuts.discard((source, target))

    def heal(self) -> None:
        """Undo all partitions and cuts. Dead hosts stay down, and detached endpoints stay detached."""
        self._groups = {}
        self._cuts.clear()

    def reachable(self, source: Endpoint, target: Endpoint) -> bool:
        if self._dead_hosts and (source in self._dead_hosts or target in self._dead_hosts):
            return False
        if self._cuts and (source, target) in self._cuts:
            return False
        if self._groups:
            source_group = self._groups.get(source)
            target_group = self._groups.get(target)
            return source_group is None or target_group is None or source_group == target_group
        return True

    def send(self, source: Endpoint, target: Endpoint, payload: Any) -> None:
        """Send a datagram, subject to loss, duplication and reordering."""
        counters = self.counters
        counters.datagrams_sent += 1
        if not self.reachable(source, target):
            counters.datagrams_cut += 1
            return
        link = self._default
        stream = self._stream(source)
        if link.loss and stream.random() < link.loss:
            counters.datagrams_lost += 1
            return
        self._schedule_delivery(link, stream, source, target, payload)
        if link.duplicate and stream.random() < link.duplicate:
            self._schedule_delivery(link, stream, source, target, payload)

    def request(
        self,
        source: Endpoint,
        target: Endpoint,
        payload: Any,
        on_reply: Callable[[Any], object],
        on_failure: Callable[[str], object],
        *,
        timeout_s: float,
    ) -> PendingRequest:
        """Send a request, and later call either `on_reply(payload)` or `on_failure(reason)`.

        The reason is `REFUSED`, `UNREACHABLE` (no connection before the timeout) or `SILENT` (connected, but no reply
        before the timeout).
        """
        request = PendingRequest(on_reply, on_failure)
        request.timer = self._kernel.after(timeout_s, self._time_out, request)
        if self.reachable(source, target) and self.reachable(target, source):
            round_trip_s = self._stream_delay(source, target) + self._stream_delay(target, source)
            self._kernel.after(round_trip_s, self._connect, request, source, target, payload)
        return request

    def _stream(self, source: Endpoint) -> random.Random:
        stream = self._streams.get(source)
        if stream is None:
            stream = self._streams[source] = self._kernel.random("network", repr(source))
        return stream

    def _schedule_delivery(
        self, link: Link, stream: random.Random, source: Endpoint, target: Endpoint, payload: Any
    ) -> None:
        delay_s = link.delay_min_s + (link.delay_max_s - link.delay_min_s) * stream.random()
        if link.reorder and stream.random() < link.reorder:
            delay_s += link.reorder_delay_s * stream.random()
        self._kernel.after(delay_s, self._arrive, source, target, payload)

    def _arrive(self, source: Endpoint, target: Endpoint, payload: Any) -> None:
        if not self.reachable(source, target):
            self.counters.datagrams_cut += 1
            return
        port = self._ports.get(target)
        if port is None:
            self._kernel.after(self._default.delay_min_s, self._refuse, source, target)
        elif port.on_datagram is not None:
            port.on_datagram(source, payload)

    def _refuse(self, source: Endpoint, target: Endpoint) -> None:
        port = self._ports.get(source)
        if port is not None and port.on_refused is not None and self.reachable(target, source):
            port.on_refused(target)

    def _stream_delay(self, source: Endpoint, target: Endpoint) -> float:
        link = self._default
        stream = self._stream(source)
        delay_s = link.delay_min_s + (link.delay_max_s - link.delay_min_s) * stream.random()
        retransmit_s = RETRANSMIT_S
        while link.loss and stream.random() < link.loss and retransmit_s < 60:
            delay_s += retransmit_s
            retransmit_s *= 2
        return delay_s

    def _connect(self, request: PendingRequest, source: Endpoint, target: Endpoint, payload: Any) -> None:
        if request.done or not (self.reachable(source, target) and self.reachable(target, source)):
            return
        if target not in self._ports:
            self._fail(request, REFUSED)
            return
        request.connected = True
        self._kernel.after(self._stream_delay(source, target), self._serve, request, source, target, payload)

    def _serve(self, request: PendingRequest, source: Endpoint, target: Endpoint, payload: Any) -> None:
        port = self._ports.get(target)
        if port is None:
            if not request.done:
                self._fail(request, REFUSED)
            return
        if port.on_request is None or not self.reachable(source, target):
            return

        def reply(response: Any) -> None:
            if self.reachable(target, source):
                self._kernel.after(self._stream_delay(target, source), self._finish, request, source, response)

        port.on_request(source, payload, reply)

    def _finish(self, request: PendingRequest, source: Endpoint, response: Any) -> None:
        if request.done or source not in self._ports:
            return
        request.cancel()
        request.on_reply(response)

    def _time_out(self, request: PendingRequest) -> None:
        if not request.done:
            self._fail(request, SILENT if request.connected else UNREACHABLE)

    def _fail(self, request: PendingRequest, reason: str) -> None:
        request.cancel()
        request.on_failure(reason)
