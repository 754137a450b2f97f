"""Failure detection: probe members directly, indirectly and over TCP, and detect hosts that refuse packets.

The prober chooses the probe order and tracks its own probes and those that it relays for others. It passes the evidence
to `MemberStateMachine`, which decides the consequences.

It follows SWIM (round-robin order, indirect probes) and Lifeguard (nacks, local health). Fofoca adds the ring,
refusals, and the TCP probe as evidence that a host still accepts connections.
"""

from typing import Final

from cluster.gossip import wire
from cluster.gossip.core import Core, Timer
from cluster.gossip.links import LinkWatcher
from cluster.gossip.member_state import MemberStateMachine
from cluster.gossip.membership import Address, MemberEntry
from cluster.gossip.wire import Status

DOWN_WATCHED_MAX: Final = 8
CONFIRM_SPREAD_S: Final = 0.05
RELAYS_MAX: Final = 256
STREAM_PROBES_MAX: Final = 32


class _Probe:
    __slots__ = ("entry", "helpers_contacted", "helpers_refused", "nacks", "refused", "sequence", "silent", "timer")

    def __init__(self, entry: MemberEntry, sequence: int) -> None:
        self.entry = entry
        self.sequence = sequence
        self.helpers_contacted = 0
        self.nacks = 0
        self.refused = False
        self.helpers_refused: list[str] = []
        self.silent = False
        self.timer: Timer | None = None


class _Relay:
    """A ping that this node sent on behalf of another node."""

    __slots__ = ("address", "for_sequence", "origin", "origin_address", "timer")

    timer: Timer

    def __init__(
        self, address: Address, origin: MemberEntry | None, origin_address: Address, for_sequence: int
    ) -> None:
        self.address = address
        self.origin = origin
        self.origin_address = origin_address
        self.for_sequence = for_sequence


class Prober:
    """Probes one member per interval, as well as accused members and those whose host refused a packet."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self.links = LinkWatcher(core)
        self.membership: MemberStateMachine
        # Start at a random number. A restart clears the replay windows, and acks recorded before it must not match.
        self._sequence = core.rng.getrandbits(31)
        self._probes: dict[int, _Probe] = {}
        self._probed: dict[str, _Probe] = {}
        self._relays: dict[int, _Relay] = {}
        self._streams: dict[int, _Probe] = {}
        self._order: list[str] = []
        self._ring_turn = False
        self._ring_count = 0

    def start(self) -> None:
        """Start probing at a random point in the first interval."""
        self._core.timers.at(
            self._core.now_s + self._core.rng.random() * self._core.config.probe_interval_s, self._tick
        )

    # -- Target selection

    def _tick(self) -> None:
        core = self._core
        core.timers.at(core.now_s + core.config.probe_interval_s * core.health.factor, self._tick)
        self.links.ping_watched()
        self._ring_turn = not self._ring_turn
        target = self._next_on_ring() if self._ring_turn and core.config.ring_probes else None
        target = target or self._next_in_order()
        if target is not None:
            self.probe(target)

    def _next_on_ring(self) -> MemberEntry | None:
        targets = self._core.table.ring_targets(DOWN_WATCHED_MAX)
        if not targets:
            return None
        self._ring_count += 1
        return targets[self._ring_count % len(targets)]

    def _next_in_order(self) -> MemberEntry | None:
        table = self._core.table
        for _ in range(2):  # The second pass uses the newly shuffled order.
            while self._order:
                entry = table.get(self._order.pop())
                if entry is not None and entry.live:
                    return entry
            self._order = [entry.name for entry in table.live]
            self._core.rng.shuffle(self._order)
        return None

    def check_soon(self, entry: MemberEntry) -> None:
        """Probe a member that another node accused, with a probability that makes only some nodes verify it at once."""
        core = self._core
        confirmers = core.config.confirm_probes
        if confirmers and core.rng.random() * len(core.table.live) < confirmers:
            core.timers.at(core.now_s + core.rng.random() * CONFIRM_SPREAD_S, self._check, entry, entry.suspicion)

    def _check(self, entry: MemberEntry, suspicion: object) -> None:
        if entry.suspicion is suspicion:
            self.probe(entry)

    # -- Running a probe

    def probe(self, entry: MemberEntry) -> None:
        """Ping a member, unless a probe of it is in progress."""
        core = self._core
        if entry.name in self._probed:
            return
        self._sequence += 1
        sequence = self._sequence
        probe = self._probes[sequence] = self._probed[entry.name] = _Probe(entry, sequence)
        core.counters.probes += 1
        factor = core.health.factor
        probe.timer = core.timers.at(
            core.now_s + core.config.probe_timeout_s * factor, self._on_direct_timeout, probe, factor
        )
        self._ping(entry, sequence)

    def _ping(self, entry: MemberEntry, sequence: int) -> None:
        core = self._core
        parts = [wire.encode(wire.Ping(sequence, entry.short_id, core.buckets.root & 0xFFFFFFFF))]
        alive = entry.alive
        suspicion = entry.suspicion
        if suspicion is not None:
            # Include the accusation, so that the member can refute it as early as possible.
            by = suspicion.accusers[0]
            parts.append(
                wire.encode(wire.Suspect(alive.name, alive.boot_epoch, alive.incarnation, by, suspicion.silent))
            )
        elif entry.status == Status.DOWN:
            by = core.identity.name
            parts.append(wire.encode(wire.Down(alive.name, alive.boot_epoch, alive.incarnation, by)))
        core.send(entry.address, parts, entry)

    def _on_direct_timeout(self, probe: _Probe, factor: int) -> None:
        core = self._core
        sequence = probe.sequence
        remaining_s = (core.config.probe_interval_s - core.config.probe_timeout_s) * factor
        probe.timer = core.timers.at(core.now_s + remaining_s, self._on_probe_failed, probe)
        if probe.refused:
            return
        core.counters.probe_losses += 1
        self._probe_indirectly(probe, core.config.indirect_probes)
        if len(self._streams) < STREAM_PROBES_MAX:
            stream_id = self.next_stream_id()
            self._streams[stream_id] = probe
            entry = probe.entry
            ping = wire.Ping(sequence, entry.short_id, digest=0)
            # The stream times out before the probe, whose verdict uses the kind of the stream's failure.
            core.open_stream(stream_id, entry.address, ping, entry, wait_s=remaining_s * 0.9)

    def next_stream_id(self) -> int:
        """Return a new odd stream ID. Anti-entropy uses the even ones."""
        self._sequence += 1
        return self._sequence * 2 + 1

    def _probe_indirectly(self, probe: _Probe, count: int) -> None:
        entry = probe.entry
        request = [wire.encode(wire.PingRequest(probe.sequence, entry.name, *entry.address))]
        for helper in self._core.table.sample(self._core.rng, count, without=entry.name):
            probe.helpers_contacted += 1
            self._core.send(helper.address, request, helper)

    def _on_probe_failed(self, probe: _Probe) -> None:
        self._finish(probe)
        core = self._core
        missing_nacks = probe.helpers_contacted - probe.nacks
        core.health.change(missing_nacks if probe.helpers_contacted else 1)
        core.counters.probe_failures += 1
        if core.table.get(probe.entry.name) is probe.entry and probe.entry.status <= Status.DOWN:
            self.membership.accuse(probe.entry, probe.silent or probe.refused)

    def _finish(self, probe: _Probe) -> None:
        if probe.timer is not None:
            probe.timer.cancel()
        self._probes.pop(probe.sequence, None)
        self._probed.pop(probe.entry.name, None)

    def _on_probe_acked(self, probe: _Probe) -> None:
        self._finish(probe)
        self._core.health.change(-1)

    # -- Incoming messages

    def on_ping(self, ping: wire.Ping, sender: MemberEntry | None, source: Address) -> bool:
        """Acknowledge a ping if it is addressed to this node, and return whether it was."""
        if ping.target != self._core.short_id:
            return False
        self._core.send(source, [wire.encode(wire.Ack(ping.sequence))], sender)
        return True

    def on_ack(self, ack: wire.Ack, sender: MemberEntry | None) -> None:
        """Complete a probe, or forward the ack to the node that requested the ping."""
        self.links.on_ack(sender)
        relay = self._relays.pop(ack.sequence, None)
        if relay is not None:
            relay.timer.cancel()
            self._core.send(relay.origin_address, [wire.encode(wire.Ack(relay.for_sequence))], relay.origin)
            return
        probe = self._probes.get(ack.sequence)
        if probe is not None:
            if sender is not probe.entry:
                self._core.counters.acks_by_others += 1
                if sender is not None:
                    self.links.watch(probe.entry)
            self._on_probe_acked(probe)

    def on_nack(self, nack: wire.Nack, sender: MemberEntry | None) -> None:
        """Count a helper's nack, which shows that this node still receives packets."""
        probe = self._probes.get(nack.sequence)
        if probe is None:
            return
        probe.nacks += 1
        if nack.refused and probe.entry.status == Status.DOWN:
            # This node's own route may be broken, but a refusal that another node received shows that the host still
            # responds.
            self._finish(probe)
            self.membership.confirm_down(probe.entry)
        elif nack.refused and sender is not None and sender.name not in probe.helpers_refused:
            probe.helpers_refused.append(sender.name)
            self._conclude_refusal(probe)

    def on_ping_request(self, request: wire.PingRequest, sender: MemberEntry | None, source: Address) -> None:
        """Ping a member on behalf of another node."""
        core = self._core
        entry = core.table.get(request.name)
        if entry is None or len(self._relays) >= RELAYS_MAX:
            return
        self._sequence += 1
        address = (request.host, request.port)
        relay = self._relays[self._sequence] = _Relay(address, sender, source, request.sequence)
        due_s = core.now_s + core.config.probe_timeout_s * 0.8
        relay.timer = core.timers.at(due_s, self._on_relay_timeout, self._sequence)
        if address == entry.address:
            self._ping(entry, self._sequence)
        else:
            core.emit(address, [wire.encode(wire.Ping(self._sequence, entry.short_id, digest=0))], to=None)

    def _on_relay_timeout(self, sequence: int) -> None:
        self._nack_relay(sequence, refused=False)

    def _nack_relay(self, sequence: int, *, refused: bool) -> None:
        relay = self._relays.pop(sequence, None)
        if relay is not None:
            relay.timer.cancel()
            nack = [wire.encode(wire.Nack(relay.for_sequence, refused))]
            self._core.send(relay.origin_address, nack, relay.origin)

    # -- Refusals

    def on_refused(self, address: Address) -> None:
        """Handle a packet or connection that `address` refused, which means that the host is up but the agent is
        not.
        """
        core = self._core
        for sequence in [number for number, relay in self._relays.items() if relay.address == address]:
            self._nack_relay(sequence, refused=True)
        if not core.config.down_confirmations:
            return
        entry = core.table.by_address(address)
        if entry is None or entry.status > Status.DOWN:
            return
        core.counters.refused += 1
        probe = self._probed.get(entry.name)
        if entry.status == Status.DOWN:
            if probe is not None:
                self._finish(probe)
            self.membership.confirm_down(entry)
        elif probe is None:
            self.probe(entry)
        elif not probe.refused:
            probe.refused = True
            self._probe_indirectly(probe, core.config.down_confirmations + 2)
            self._conclude_refusal(probe)

    def _conclude_refusal(self, probe: _Probe) -> None:
        core = self._core
        # Suspects may be gone too. Waiting for them would delay the verdict when many nodes fail at once.
        possible_helpers = sum(entry.status == Status.ALIVE and entry is not probe.entry for entry in core.table.live)
        if probe.refused and len(probe.helpers_refused) >= min(core.config.down_confirmations, possible_helpers):
            self._finish(probe)
            self.membership.declare_down(probe.entry, [core.identity.name, *probe.helpers_refused])

    # -- TCP probes

    def owns_stream(self, stream_id: int) -> bool:
        return stream_id in self._streams

    def on_stream_reply(self, stream_id: int, ack: wire.Frame) -> None:
        """Handle an ack over TCP, which shows that the member is alive although datagrams are being lost."""
        probe = self._streams.pop(stream_id)
        if isinstance(ack, wire.Ack) and self._probes.get(ack.sequence) is probe:
            self._core.counters.acks_by_stream += 1
            self.links.watch(probe.entry)
            self._on_probe_acked(probe)

    def on_stream_failed(self, stream_id: int, reason: str) -> None:
        """Handle a TCP probe without a reply. The kind of failure shows whether the host is up."""
        probe = self._streams.pop(stream_id)
        if reason == "silent":
            probe.silent = True
        elif reason == "refused" and self._probes.get(probe.sequence) is probe:
            self.on_refused(probe.entry.address)
