"""The gossip state machine of one node. It performs no I/O.

Each input advances the time, is decrypted and decoded, and is dispatched to the prober, the membership state machine or
anti-entropy. The call returns the resulting effects. There are no sockets, clocks or trio here, so the agent and the
simulators drive the same object.

    gossip = Gossip(config, Identity("n1", ("10.0.0.1", 7946), boot_epoch=3), key_ring, rng, seeds=[("10.0.0.2", 7946)])
    effects = gossip.start(now)
    effects = gossip.handle_datagram(now, data, source)
    # Wake up at gossip.next_timer() and call gossip.handle_timer(now).
"""

import random
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from cluster.gossip import wire
from cluster.gossip.anti_entropy import AntiEntropy
from cluster.gossip.config import FRAME_BYTES_MAX, GREETING_PROTOCOL, PACKET_BYTES_MAX, GossipConfig, check_name
from cluster.gossip.core import Core, Counters
from cluster.gossip.effects import Effect, NameConflict, StreamReply
from cluster.gossip.encryption import HEADER_BYTES, Decryptor, KeyRing
from cluster.gossip.errors import BadPacket, InvalidConfig, NotRunning
from cluster.gossip.links import LinkReport
from cluster.gossip.member_state import MemberStateMachine
from cluster.gossip.membership import Address, Identity, Member, MemberEntry, member_of
from cluster.gossip.probe import Prober
from cluster.gossip.wire import Status

LEAVE_FANOUT: Final = 8
STARVED_S: Final = 5.0  # How long a node saves CPU after a timer was late.
# Tolerance for floating-point rounding. Without it, a timer that is due now might never fire.
ROUNDING_S: Final = 1e-6


class Gossip:
    """The membership and replicated state of one node.

    Every input method returns the effects to carry out, in order. Times are monotonic seconds. A bad packet from a peer
    is counted and otherwise ignored. Input methods raise NotRunning before `start`.
    """

    def __init__(
        self,
        config: GossipConfig,
        identity: Identity,
        key_ring: KeyRing,
        rng: random.Random,
        *,
        seeds: Iterable[Address] = (),
        known_peers: Iterable[Address] = (),
    ) -> None:
        check_name(identity.name)
        if identity.boot_epoch < 0 or identity.incarnation < 0:
            raise InvalidConfig("identity", identity, "The boot epoch and the incarnation must not be negative.")
        self._core = Core(config, identity, key_ring, rng)
        self._prober = Prober(self._core)
        self._membership = MemberStateMachine(self._core, self._prober.check_soon)
        self._prober.membership = self._membership
        self._anti_entropy = AntiEntropy(self._core, self._membership, seeds, known_peers)
        self._started = False
        self._stalled_s = 0.0

    # -- Inputs

    def start(self, now: float) -> list[Effect]:
        """Start probing and joining. Raises NotRunning if called twice."""
        if self._started:
            raise NotRunning("This gossip state machine has already been started. Create a new one.")
        self._started = True
        core = self._core
        core.now_s = now
        core.changed_s = now
        core.refresh_local_digest()
        self._prober.start()
        self._anti_entropy.start()
        return self._take_effects()

    def adopt(self, now: float, members: Iterable[wire.Alive]) -> list[Effect]:
        """Add live members without notifications, so that a simulated cluster starts fully formed."""
        self._advance_time(now)
        for alive in members:
            self._membership.adopt(alive)
        return self._take_effects()

    def handle_datagram(self, now: float, data: bytes, source: Address) -> list[Effect]:
        """Handle one UDP packet."""
        self._advance_time(now)
        core = self._core
        core.counters.packets_in += 1
        core.counters.bytes_in += len(data)
        try:
            session, content = self._decrypt(core.datagram_decryptor, data, PACKET_BYTES_MAX)
            messages = wire.decode_datagram(content)
        except BadPacket:
            core.counters.packets_bad += 1
            return self._take_effects()
        sender = core.table.by_session(session)
        self._prober.links.on_packet(sender)
        for message in messages:
            self._dispatch(message, sender, source)
        return self._take_effects()

    def _dispatch(self, message: wire.Datagram, sender: MemberEntry | None, source: Address) -> None:
        prober = self._prober
        if isinstance(message, wire.Ping):
            if prober.on_ping(message, sender, source):
                self._anti_entropy.on_digest_hint(message.digest, sender)
        elif isinstance(message, wire.Ack):
            prober.on_ack(message, sender)
        elif isinstance(message, wire.Delta):
            self._anti_entropy.on_delta(message, "" if sender is None else sender.name)
        elif isinstance(message, wire.Nack):
            prober.on_nack(message, sender)
        elif isinstance(message, wire.PingRequest):
            prober.on_ping_request(message, sender, source)
        else:
            self._membership.apply(message, "" if sender is None else sender.name)

    def handle_stream(self, now: float, data: bytes, source: Address) -> list[Effect]:
        """Handle the request frame of a stream that a peer opened. The response, if any, is a `StreamReply` effect."""
        self._advance_time(now)
        core = self._core
        core.counters.bytes_in += len(data)
        try:
            session, content = self._decrypt(core.stream_decryptor, data, FRAME_BYTES_MAX)
            reply = self._handle_request(wire.decode_frame(content))
        except BadPacket:
            core.counters.packets_bad += 1
            return self._take_effects()
        if reply is not None:
            sender = core.table.by_session(session)
            request_nonce = data[:HEADER_BYTES]
            encrypted_reply = core.encrypt_frame(reply, sender, request_nonce)
            core.effects.append(StreamReply(encrypted_reply))
        return self._take_effects()

    def _handle_request(self, frame: wire.Frame) -> wire.Frame | None:
        if isinstance(frame, wire.Ping):
            if frame.target != self._core.short_id:
                return None
            return wire.Ack(frame.sequence)
        if isinstance(frame, wire.Compare | wire.Exchange):
            return self._anti_entropy.handle_request(frame)
        raise BadPacket("malformed", "received a reply instead of a request")

    def handle_reply(self, now: float, stream_id: int, data: bytes) -> list[Effect]:
        """Handle the reply frame of a stream that this node opened."""
        self._advance_time(now)
        core = self._core
        core.counters.bytes_in += len(data)
        nonce = core.stream_nonces.pop(stream_id, None)
        if nonce is None:
            return self._take_effects()
        try:
            frame = self._decode_reply(data, nonce)
            owner = self._prober if self._prober.owns_stream(stream_id) else self._anti_entropy
            owner.on_stream_reply(stream_id, frame)
        except BadPacket:
            core.counters.packets_bad += 1
            self._fail_stream(stream_id, "silent")
        return self._take_effects()

    def handle_stream_failed(self, now: float, stream_id: int, reason: str) -> list[Effect]:
        """Handle a stream that got no reply.

        `reason` is "refused", "unreachable" (never connected) or "silent" (connected).
        """
        self._advance_time(now)
        self._core.stream_nonces.pop(stream_id, None)
        self._fail_stream(stream_id, reason)
        return self._take_effects()

    def _fail_stream(self, stream_id: int, reason: str) -> None:
        if self._prober.owns_stream(stream_id):
            self._prober.on_stream_failed(stream_id, reason)
        elif self._anti_entropy.owns_stream(stream_id):
            self._anti_entropy.on_stream_failed(stream_id)

    def handle_refused(self, now: float, address: Address) -> list[Effect]:
        """Handle an ICMP port unreachable error, which means that the host at `address` has no agent."""
        self._advance_time(now)
        self._prober.on_refused(address)
        return self._take_effects()

    def handle_timer(self, now: float) -> list[Effect]:
        """Run the timers that are due."""
        self._advance_time(now)
        self._core.timers.run(self._core.now_s + ROUNDING_S)
        return self._take_effects()

    def next_timer(self) -> float | None:
        """Return the time at which to call `handle_timer`, or None if no timer is set."""
        due_s = self._core.timers.next_s()
        return None if due_s is None else due_s + self._stalled_s

    def set_state(self, now: float, key: str, value: bytes | None, often: bool = False) -> list[Effect]:
        """Publish a key of this node's state, or delete it if `value` is None.

        Set `often` for a key that changes constantly, so that peers may miss individual values. Raises InvalidState
        without changing anything if a limit is exceeded.
        """
        self._advance_time(now)
        core = self._core
        identity = core.identity
        entry = core.store.write(identity.name, identity.boot_epoch, key, value)
        if entry is not None:
            core.refresh_local_digest()
            if often and len(core.table.live) <= core.config.direct_peers:
                core.send_directly(entry)
            else:
                core.spread_state(identity.name, identity.boot_epoch, [entry])
        return self._take_effects()

    def reclaim_name(self, now: float, conflict: NameConflict) -> list[Effect]:
        """Resolve a name conflict with a higher incarnation, after no node responded at the conflicting address."""
        self._advance_time(now)
        claimed = (conflict.boot_epoch, conflict.incarnation)
        if claimed > (self._core.identity.boot_epoch, self._core.identity.incarnation):
            self._core.assert_identity(conflict.boot_epoch, conflict.incarnation + 1)
        return self._take_effects()

    def join(self, now: float, contacts: Iterable[Address]) -> list[Effect]:
        """Contact the given members in order to join, if no seeds were passed at construction."""
        self._advance_time(now)
        self._anti_entropy.join(contacts)
        return self._take_effects()

    def leave(self, now: float) -> list[Effect]:
        """Announce that this node is leaving permanently.

        Keep driving the state machine briefly so that the rumour spreads.
        """
        self._advance_time(now)
        core = self._core
        if not self._membership.leaving:
            self._membership.leaving = True
            identity = core.identity
            core.spread(identity.name, wire.Left(identity.name, identity.boot_epoch, identity.incarnation))
            core.spread_once(LEAVE_FANOUT)
        return self._take_effects()

    def remove(self, now: float, name: str, *, has_stopped: bool = False) -> list[Effect]:
        """Mark a failed member as having left, so that all nodes forget it soon.

        With `has_stopped`, which means that its containers have stopped, a down member is also affected.
        """
        self._advance_time(now)
        self._membership.remove(name, has_stopped=has_stopped)
        return self._take_effects()

    def require_protocol(self, now: float, version: int) -> list[Effect]:
        """Raise this node's lowest protocol version and announce it. Older agents can then no longer be members."""
        self._advance_time(now)
        core = self._core
        if version > core.protocol_min:
            core.protocol_min = version
            core.assert_identity(core.identity.boot_epoch, core.identity.incarnation + 1)
        return self._take_effects()

    # -- Queries

    def members(self) -> Sequence[Member]:
        """Return all members, with this node first."""
        return [self.self_member(), *(entry.snapshot() for entry in self._core.table)]

    def member(self, name: str) -> Member | None:
        if name == self._core.identity.name:
            return self.self_member()
        entry = self._core.table.get(name)
        return None if entry is None else entry.snapshot()

    def self_member(self) -> Member:
        status = Status.LEFT if self._membership.leaving else Status.ALIVE
        return member_of(self._core.alive, status)

    def excluded(self) -> Mapping[str, wire.Alive]:
        """Return the agents that have tried to join but cannot be members because of their release, by name."""
        return self._membership.excluded

    def link_report(self) -> LinkReport:
        return self._prober.links.report()

    def state_of(self, name: str) -> Mapping[str, bytes]:
        return self._core.store.values(name)

    @property
    def identity(self) -> Identity:
        """This node's current identity, which must be persisted when it changes."""
        return self._core.identity

    @property
    def alive_message(self) -> wire.Alive:
        """This node's `Alive` message. Simulations pass it to other nodes' `adopt`."""
        return self._core.alive

    @property
    def counters(self) -> Counters:
        self._core.counters.health = self._core.health.score
        return self._core.counters

    @property
    def joined(self) -> bool:
        """Whether this node has synchronized with two members, or with all if there are fewer."""
        return self._anti_entropy.joined

    @property
    def has_synchronized(self) -> bool:
        """Whether this node has synchronized with any agent, and therefore has that agent's view of the cluster."""
        return self._anti_entropy.has_synchronized

    @property
    def digest(self) -> int:
        """A 64-bit digest that is equal on two nodes whose member tables and states are equal."""
        return self._core.buckets.root

    # -- Time

    def _advance_time(self, now: float) -> None:
        """Advance the protocol's clock. It omits this node's own stalls, which would make healthy peers time out."""
        if not self._started:
            raise NotRunning("The gossip state machine is not running. Call `start()` first.")
        core = self._core
        now_s = now - self._stalled_s
        due_s = core.timers.next_s()
        if due_s is not None and now_s - due_s > core.config.lag_threshold_s:
            late_s = now_s - due_s
            self._stalled_s += late_s
            now_s = due_s
            core.counters.stalls += 1
            self._note_lag(late_s)
        core.now_s = max(core.now_s, now_s)

    def _note_lag(self, lag_s: float) -> None:
        core = self._core
        core.counters.loop_lag_s = lag_s
        core.starved_until_s = core.now_s + STARVED_S
        core.health.change(1 + int(lag_s / core.config.probe_interval_s))

    # -- Packets and effects

    def _decrypt(self, decryptor: Decryptor, data: bytes, bytes_max: int) -> tuple[bytes, bytes]:
        if len(data) > bytes_max:
            raise BadPacket("too-long", f"{len(data)} bytes")
        version, session, content = decryptor.decrypt(data, b"")
        self._check_version(version)
        return session, content

    def _decode_reply(self, data: bytes, nonce: bytes) -> wire.Frame:
        if len(data) > FRAME_BYTES_MAX:
            raise BadPacket("too-long", f"{len(data)} bytes")
        version, _, content = self._core.stream_decryptor.decrypt(data, nonce)
        frame = wire.decode_frame(content)
        if isinstance(frame, wire.Differences) and not self._membership.accepts(frame.me):
            # Releases up to 0.4 reply to a former member in their own version. Only their identity is of use.
            return wire.Differences(frame.me, frame.count, buckets=(), members=())
        self._check_version(version)
        return frame

    def _check_version(self, version: int) -> None:
        if version != GREETING_PROTOCOL and not self._core.supports(version, version):
            raise BadPacket("version", f"this node does not support version {version}")

    def _take_effects(self) -> list[Effect]:
        effects = self._core.effects
        self._core.effects = []
        return effects
