"""The state shared by all parts of the gossip state machine: identity, tables, queues, timers and outgoing packets.

`Core` tracks the state machine's time, assembles packets and runs the dissemination rounds. Probing, suspicion and
anti-entropy are separate parts that each hold a reference to it and are connected by `Gossip`.

The state machine's time stops while the node is starved. An input that arrives more than `lag_threshold_s` after the
next timer postpones all deadlines by that lag. A node that was paused for ten seconds therefore gives every peer its
remaining time, and reads the queued packets before it declares a failure.
"""

import heapq
import math
import random
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Any, Final

import msgspec

from cluster.gossip import wire
from cluster.gossip.config import GREETING_PROTOCOL, PACKET_BYTES_MAX, PROTOCOL_MIN, GossipConfig
from cluster.gossip.dissemination import RumourQueue
from cluster.gossip.effects import Effect, IdentityChanged, OpenStream, SendDatagram
from cluster.gossip.encryption import (
    ENCRYPTION_OVERHEAD_BYTES,
    HEADER_BYTES,
    SESSION_BYTES,
    Decryptor,
    Encryptor,
    KeyRing,
)
from cluster.gossip.membership import Address, Identity, MemberEntry, MemberTable, short_id
from cluster.gossip.state import Buckets, StateStore
from cluster.gossip.suspicion import LocalHealth

# The payload size of a datagram: the packet minus the encryption overhead and the array header. The shortest rumour is
# ten bytes, so a full packet stays below `wire.MESSAGES_MAX`.
PAYLOAD_BYTES_MAX: Final = PACKET_BYTES_MAX - ENCRYPTION_OVERHEAD_BYTES - 3
STARVED_INTERVAL_FACTOR: Final = 5
"""A starved node of a large cluster waits this many times as long between rounds that carry only state."""
STARVED_SENDS: Final = 5
"""How many times such a node forwards an update of another node's state."""


@dataclass(slots=True)
class Counters:
    """Statistics since the start. All are monotonic counters except `loop_lag_s` and `health`."""

    probes: int = 0
    probe_losses: int = 0  # direct pings that timed out
    probe_failures: int = 0  # probes with no ack on any path
    acks_by_stream: int = 0
    acks_by_others: int = 0
    refused: int = 0
    suspicions: int = 0
    suspicions_false: int = 0
    refutations: int = 0
    downs: int = 0
    failures: int = 0
    syncs: int = 0
    sync_failures: int = 0
    packets_in: int = 0
    packets_out: int = 0
    packets_bad: int = 0
    bytes_in: int = 0
    bytes_out_probes: int = 0
    bytes_out_rumours: int = 0
    bytes_out_state: int = 0
    bytes_out_streams: int = 0
    stalls: int = 0
    loop_lag_s: float = 0.0  # the last lag above the threshold
    health: int = 0  # the current Lifeguard score; 0 is healthy

    def as_dict(self) -> dict[str, float]:
        return asdict(self)


class Timer:
    __slots__ = ("_arguments", "_callback")

    def __init__(self, callback: Callable[..., None], arguments: tuple[Any, ...]) -> None:
        self._callback: Callable[..., None] | None = callback
        self._arguments = arguments

    def cancel(self) -> None:
        self._callback = None
        self._arguments = ()

    @property
    def cancelled(self) -> bool:
        return self._callback is None

    def run(self) -> None:
        if self._callback is not None:
            self._callback(*self._arguments)


class Timers:
    def __init__(self) -> None:
        self._heap: list[tuple[float, int, Timer]] = []
        self._count = 0

    def at(self, due_s: float, callback: Callable[..., None], *arguments: Any) -> Timer:
        self._count += 1
        timer = Timer(callback, arguments)
        heapq.heappush(self._heap, (due_s, self._count, timer))
        return timer

    def next_s(self) -> float | None:
        heap = self._heap
        while heap:
            due_s, _, timer = heap[0]
            if not timer.cancelled:
                return due_s
            heapq.heappop(heap)
        return None

    def run(self, now_s: float) -> None:
        heap = self._heap
        while heap and heap[0][0] <= now_s:
            _, _, timer = heapq.heappop(heap)
            timer.run()


class Core:
    """The shared gossip state of one node. `Gossip` sets `now_s` on every input."""

    def __init__(self, config: GossipConfig, identity: Identity, key_ring: KeyRing, rng: random.Random) -> None:
        self.config = config
        self.rng = rng
        self.now_s = 0.0
        self.identity = identity
        self.short_id = short_id(identity.name)
        self.session = rng.randbytes(SESSION_BYTES)
        self.datagram_encryptor = Encryptor(key_ring, self.session, "datagram")
        self.datagram_decryptor = Decryptor(key_ring, "datagram")
        self.stream_encryptor = Encryptor(key_ring, self.session, "stream")
        self.stream_decryptor = Decryptor(key_ring, "stream")
        self.table = MemberTable(identity.name)
        self.store = StateStore()
        self.buckets = Buckets()
        self.changed_s = 0.0
        self.rumours = RumourQueue()
        self.deltas = RumourQueue()
        self.health = LocalHealth(config.health_max)
        self.counters = Counters()
        self.timers = Timers()
        self.stream_nonces: dict[int, bytes] = {}
        self.effects: list[Effect] = []
        self._round_due_s: float | None = None
        self._round = 0
        self._first_fanout = 0
        self.starved_until_s = -math.inf
        self.protocol_min = config.protocol_min
        self.alive = self._local_alive()

    # -- Local identity

    def assert_identity(self, boot_epoch: int, incarnation: int) -> None:
        """Adopt a higher incarnation or boot epoch, have the driver persist it, and announce it."""
        if boot_epoch != self.identity.boot_epoch:
            self.store.rebase(self.identity.name, boot_epoch)
        self.identity = msgspec.structs.replace(self.identity, boot_epoch=boot_epoch, incarnation=incarnation)
        self.alive = self._local_alive()
        self.refresh_local_digest()
        self.effects.append(IdentityChanged(self.identity))
        self.spread(self.identity.name, self.alive)

    def _local_alive(self) -> wire.Alive:
        identity = self.identity
        return wire.Alive(
            identity.name,
            *identity.address,
            identity.boot_epoch,
            identity.incarnation,
            self.session,
            self.protocol_min,
            self.config.protocol_max,
        )

    def refresh_local_digest(self) -> None:
        digest = MemberEntry(self.alive, wire.Status.ALIVE, 0.0).compute_digest()
        self._set_digest(self.short_id, digest ^ self.store.digest(self.identity.name))

    def refresh_digest(self, entry: MemberEntry) -> None:
        self._set_digest(entry.short_id, entry.compute_digest() ^ self.store.digest(entry.name))

    def drop_digest(self, entry: MemberEntry) -> None:
        self._set_digest(entry.short_id, 0)

    def _set_digest(self, number: int, digest: int) -> None:
        if self.buckets.get(number) != digest:
            self.buckets.put(number, digest)
            self.changed_s = self.now_s

    # -- Packets

    def version_for(self, alive: wire.Alive | None) -> int:
        """Return the highest protocol version that both sides support, or the greeting's for an unknown peer."""
        if alive is None:
            return GREETING_PROTOCOL
        return min(self.config.protocol_max, alive.protocol_max)

    def supports(self, lowest: int, highest: int) -> bool:
        """Return whether this node supports any protocol version from `lowest` to `highest`."""
        return lowest <= self.config.protocol_max and highest >= max(self.protocol_min, PROTOCOL_MIN)

    def send(self, address: Address, parts: list[bytes], to: MemberEntry | None) -> None:
        """Send a datagram, piggybacking rumours and state that the receiver is not known to have."""
        size_bytes = sum(map(len, parts))
        self.counters.bytes_out_probes += size_bytes + ENCRYPTION_OVERHEAD_BYTES
        if to is not None and (self.rumours or self.deltas):
            parts = parts + self.gather(to.name, PAYLOAD_BYTES_MAX - size_bytes)
        self.emit(address, parts, to)

    def gather(self, peer: str, bytes_max: int) -> list[bytes]:
        """Return up to `bytes_max` bytes of rumours, followed by state deltas, for a peer."""
        sends_max = self.config.retransmissions(len(self.table.live) + 1)
        rumours = self.rumours.take(peer, bytes_max, sends_max) if self.rumours else []
        rumour_bytes = sum(map(len, rumours))
        self.counters.bytes_out_rumours += rumour_bytes
        if not self.deltas:
            return rumours
        deltas = self.deltas.take(peer, bytes_max - rumour_bytes, sends_max)
        self.counters.bytes_out_state += sum(map(len, deltas))
        return rumours + deltas

    def emit(self, address: Address, parts: list[bytes], to: MemberEntry | None) -> None:
        """Encrypt and send a datagram without piggybacking."""
        version = self.version_for(None if to is None else to.alive)
        data = self.datagram_encryptor.encrypt(version, wire.join(parts))
        self.counters.packets_out += 1
        self.effects.append(SendDatagram(address, data))

    def encrypt_frame(self, frame: wire.Frame, to: MemberEntry | None, request_nonce: bytes = b"") -> bytes:
        """Encode and encrypt a stream frame. A reply is bound to its request by `request_nonce`."""
        version = self.version_for(None if to is None else to.alive)
        data = self.stream_encryptor.encrypt(version, wire.encode(frame), request_nonce)
        self.counters.bytes_out_streams += len(data)
        return data

    def open_stream(
        self, stream_id: int, address: Address, frame: wire.Frame, to: MemberEntry | None, wait_s: float
    ) -> None:
        data = self.encrypt_frame(frame, to)
        self.stream_nonces[stream_id] = data[:HEADER_BYTES]
        self.effects.append(OpenStream(stream_id, address, data, wait_s))

    # -- Dissemination

    def spread(self, about: str, message: wire.Rumour, source: str = "") -> None:
        """Queue a rumour and schedule an early round."""
        self.rumours.add(about, wire.encode(message), source)
        self._schedule_early_round(is_local=not source)

    def spread_accusation(self, message: wire.Suspect, source: str = "") -> None:
        """Queue a suspicion without replacing those from other accusers, because each one counts."""
        self.rumours.add((message.name, message.by), wire.encode(message), source)
        self._schedule_early_round(is_local=not source)

    def drop_accusations(self, name: str, accusers: list[str]) -> None:
        """Stop spreading suspicions that a newer statement has resolved."""
        for by in accusers:
            self.rumours.drop((name, by))

    def spread_state(self, name: str, boot_epoch: int, changes: list[wire.Entry], source: str = "") -> None:
        """Queue changed keys of a node's state.

        Keys that change constantly wait for the next regular round, where they share packets. So does all forwarded
        state while this node is starved.
        """
        config = self.config
        is_forwarded = name != self.identity.name
        brief = [entry.key in config.brief_keys for entry in changes]
        saves_cpu = is_forwarded and self._saves_cpu
        for entry, is_brief in zip(changes, brief, strict=True):
            data = wire.encode(wire.Delta(name, boot_epoch, (entry,)))
            skipped = 0
            if is_forwarded and (is_brief or saves_cpu):
                skipped = self._skipped_sends(config.brief_sends if is_brief else STARVED_SENDS)
            self.deltas.add((name, entry.key), data, source, skipped)
        if not (all(brief) or saves_cpu):
            self._schedule_early_round(is_local=not source)
        elif changes:
            self._schedule_round(self.now_s + self._round_interval_s())

    def send_directly(self, change: wire.Entry) -> None:
        """Send a changed key of the local state directly to every member."""
        part = wire.encode(wire.Direct(self.identity.name, self.identity.boot_epoch, (change,)))
        for entry in self.table.live:
            self.counters.bytes_out_state += len(part)
            self.emit(entry.address, [part, *self.gather(entry.name, PAYLOAD_BYTES_MAX - len(part))], entry)

    @property
    def _saves_cpu(self) -> bool:
        return self.now_s < self.starved_until_s and len(self.table.live) > self.config.direct_peers

    def _round_interval_s(self) -> float:
        if self._saves_cpu and not self.rumours:
            return self.config.spread_interval_s * STARVED_INTERVAL_FACTOR
        return self.config.spread_interval_s

    def _skipped_sends(self, sends: int) -> int:
        """Return the send count at which an update must start so that it is sent only `sends` times."""
        return max(0, self.config.retransmissions(len(self.table.live) + 1) - sends)

    def _schedule_early_round(self, is_local: bool) -> None:
        self._round = 0
        config = self.config
        if is_local and config.forward_jitter_s:
            # No other node has this rumour yet, so send it without jitter and with a higher fanout.
            self._first_fanout = 2 * config.spread_fanout
            self._schedule_round(self.now_s)
            return
        delay_s = self.rng.random() * (config.forward_jitter_s or config.spread_interval_s)
        self._schedule_round(self.now_s + delay_s)

    def _schedule_round(self, due_s: float) -> None:
        if self._round_due_s is None or due_s < self._round_due_s:
            self._round_due_s = due_s
            self.timers.at(due_s, self._run_round, due_s)

    def _run_round(self, due_s: float) -> None:
        if due_s != self._round_due_s:
            return
        self._round_due_s = None
        if not self.spread_once(self._first_fanout or self.config.spread_fanout):
            # All members may have everything already. A small cluster has fewer members than a rumour has sends.
            live = {entry.name for entry in self.table.live}
            self.rumours.drop_known(live)
            self.deltas.drop_known(live)
        self._first_fanout = 0
        if self.rumours or self.deltas:
            self._round += 1
            repeats_early = self._round == 1 and self.config.forward_jitter_s > 0
            delay_s = self.config.forward_again_s if repeats_early else self._round_interval_s()
            self._schedule_round(self.now_s + delay_s)

    def spread_once(self, fanout: int) -> bool:
        """Send queued rumours to `fanout` random live members, and return whether anything was sent."""
        has_sent = False
        for entry in self.table.sample(self.rng, fanout):
            parts = self.gather(entry.name, PAYLOAD_BYTES_MAX)
            if parts:
                self.emit(entry.address, parts, entry)
                has_sent = True
        return has_sent
