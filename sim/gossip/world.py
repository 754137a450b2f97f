"""A cluster of real gossip state machines, with the real codec and encryption, on a simulated network.

`SimNode` drives a state machine through `sim.network`, as node/peers/gossip.py does with sockets. These faults can be
injected:

- An agent is killed, and its host refuses packets.
- A host crashes and stops responding.
- A node is starved, as with SIGSTOP. Its code does not run, but its kernel still accepts connections and buffers
  packets.
- The network loses or delays packets, or is partitioned.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from cluster import (
    Effect,
    Gossip,
    GossipConfig,
    Identity,
    KeyRing,
    MemberChanged,
    NameConflict,
    OpenStream,
    SendDatagram,
    StateChanged,
    Status,
    StreamReply,
)
from cluster.gossip.membership import Address
from scheduler.model.events import Event, MemberUp
from scheduler.model.gossip import to_gossip_event, to_member_event
from sim.gossip.converged import converge
from sim.kernel import Handle, Kernel
from sim.network import Network, PendingRequest

RECEIVE_BUFFER_PACKETS: Final = 256  # Linux's default of 208 KiB, at about 800 bytes per packet.
DATAGRAM_HEADER_BYTES: Final = 28
STREAM_HEADER_BYTES: Final = 400  # Ten empty segments: handshake, ACKs and close.
CLUSTER_KEY: Final = bytes(range(32))

Observer = Callable[["SimNode", MemberChanged | StateChanged | NameConflict], None]


class SimNode:
    """A simulated node with its gossip state machine and timer. It can be running, starved or killed."""

    def __init__(self, world: GossipWorld, name: str, address: Address) -> None:
        self.world = world
        self.name = name
        self.address = address
        self.boot_epoch = 0
        self.machine: Gossip
        self.running = False
        self.bytes_sent = 0
        self.packets_sent = 0
        self._starved = False
        self._waiting: deque[tuple[Callable[..., list[Effect]], tuple[Any, ...]]] = deque()
        self._timer: Handle | None = None
        self._timer_due_s = 0.0
        self._requests: dict[int, PendingRequest] = {}

    def boot(self, seeds: Sequence[Address], known_peers: Sequence[Address] = ()) -> None:
        world = self.world
        self.boot_epoch += 1
        rng = world.kernel.random("node", self.name, self.boot_epoch)
        identity = Identity(self.name, self.address, self.boot_epoch)
        self.machine = Gossip(world.config, identity, world.key_ring, rng, seeds=seeds, known_peers=known_peers)
        self.running = True
        self._starved = False
        self._waiting.clear()
        world.network.attach(
            self.address, on_datagram=self._on_datagram, on_request=self._on_request, on_refused=self._on_refused
        )
        self.perform(self.machine.start(world.kernel.now))

    def kill(self) -> None:
        """Kill the agent without a leave message. The host stays up."""
        self.running = False
        self.world.network.detach(self.address)
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        for request in self._requests.values():
            request.cancel()
        self._requests.clear()

    def starve(self, duration_s: float) -> None:
        """Pause the node for `duration_s` seconds."""
        self._starved = True
        self.world.kernel.after(duration_s, self._wake)

    @property
    def healthy(self) -> bool:
        """Whether the node is running and not starved."""
        return self.running and not self._starved

    # --- Inputs

    def call(self, handler: Callable[..., list[Effect]], *arguments: Any) -> None:
        """Pass an input to the state machine, or buffer it while the node is starved."""
        if not self.running:
            return
        if self._starved:
            if len(self._waiting) < RECEIVE_BUFFER_PACKETS:
                self._waiting.append((handler, arguments))
            return
        self.perform(handler(self.world.kernel.now, *arguments))

    def set_state(self, key: str, value: bytes, often: bool = False) -> None:
        self.call(self.machine.set_state, key, value, often)

    def _on_datagram(self, source: Any, data: Any) -> None:
        self.call(self.machine.handle_datagram, data, source)

    def _on_refused(self, target: Any) -> None:
        self.call(self.machine.handle_refused, target)

    def _on_request(self, source: Any, data: Any, reply: Callable[[Any], None]) -> None:
        self.call(self._serve, data, source, reply)

    def _serve(self, now: float, data: bytes, source: Address, reply: Callable[[Any], None]) -> list[Effect]:
        effects = self.machine.handle_stream(now, data, source)
        for effect in effects:
            if isinstance(effect, StreamReply):
                self.bytes_sent += len(effect.data)
                reply(effect.data)
        return effects

    def _wake(self) -> None:
        self._starved = False
        waiting, self._waiting = self._waiting, deque()
        for handler, arguments in waiting:
            self.call(handler, *arguments)
        self._arm_timer()

    # --- Effects

    def perform(self, effects: list[Effect]) -> None:
        network = self.world.network
        for effect in effects:
            if isinstance(effect, SendDatagram):
                self.bytes_sent += len(effect.data) + DATAGRAM_HEADER_BYTES
                self.packets_sent += 1
                network.send(self.address, effect.address, effect.data)
            elif isinstance(effect, OpenStream):
                self._open(effect)
            elif isinstance(effect, MemberChanged | StateChanged | NameConflict) and self.world.observer is not None:
                self.world.observer(self, effect)
        self._arm_timer()

    def _open(self, effect: OpenStream) -> None:
        stream_id = effect.stream_id
        self.bytes_sent += len(effect.data) + STREAM_HEADER_BYTES

        def replied(data: Any) -> None:
            self._requests.pop(stream_id, None)
            self.call(self.machine.handle_reply, stream_id, data)

        def failed(reason: str) -> None:
            self._requests.pop(stream_id, None)
            self.call(self.machine.handle_stream_failed, stream_id, reason)

        self._requests[stream_id] = self.world.network.request(
            self.address, effect.address, effect.data, replied, failed, timeout_s=effect.timeout_s
        )

    def _arm_timer(self) -> None:
        due_s = self.machine.next_timer()
        if self._timer is not None and self._timer.pending:
            if due_s is not None and due_s >= self._timer_due_s:
                return
            self._timer.cancel()
        if due_s is not None:
            self._timer_due_s = due_s
            self._timer = self.world.kernel.at(due_s, self._run_timer)

    def _run_timer(self) -> None:
        if self.running and not self._starved:
            due_s = self.machine.next_timer()
            if due_s is not None and due_s <= self.world.kernel.now:
                self.perform(self.machine.handle_timer(self.world.kernel.now))
            else:
                self._arm_timer()


@dataclass
class GossipWorld:
    """A set of gossip nodes on one network. `observer` receives every notification from every node."""

    kernel: Kernel
    network: Network
    config: GossipConfig = field(default_factory=GossipConfig)
    observer: Observer | None = None
    nodes: dict[str, SimNode] = field(default_factory=dict)
    key_ring: KeyRing = field(default_factory=lambda: KeyRing(CLUSTER_KEY))

    def add(self, name: str) -> SimNode:
        number = len(self.nodes) + 1
        address = (f"10.0.{number // 250}.{number % 250 + 1}", 7946)
        node = self.nodes[name] = SimNode(self, name, address)
        return node

    def start_converged(self, count: int) -> list[SimNode]:
        """Boot `count` nodes as an already converged cluster."""
        nodes = [self.add(f"n{number}") for number in range(count)]
        for node in nodes:
            node.boot(seeds=())
        converge([node.machine for node in nodes])
        return nodes

    def has_converged(self) -> bool:
        """Return whether all running nodes have the same membership table."""
        return len({node.machine.digest for node in self.nodes.values() if node.running}) <= 1


def event_of(node: SimNode, effect: object, number_of: Callable[[str], int]) -> Event | None:
    """Convert a gossip effect about another node to a scheduler event, or return None if it is irrelevant."""
    if isinstance(effect, StateChanged) and effect.name != node.name:
        return to_gossip_event(effect.name, effect.key, effect.value)
    if not isinstance(effect, MemberChanged) or effect.member.name == node.name:
        return None
    change = effect
    member = effect.member
    number = number_of(effect.member.name)
    if change.new is Status.ALIVE:
        member_up = MemberUp(member.name, number, member.boot_epoch)
    else:
        member_up = None
    status_name = change.new.name if change.new is not None else "FORGOTTEN"
    return to_member_event(member.name, status_name, member_up)
