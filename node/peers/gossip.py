"""Drive the pure state machine `cluster.Gossip` with real sockets, timers and an identity file.

This module makes no decisions. It feeds packets and the time to the state machine and carries out the resulting
effects. Subscribers are notified in order.

    service = GossipService(GossipSettings(name="n1", host="10.0.0.1", port=7946, cluster_key=key, seeds=(...)))
    service.subscribe(on_member, on_state)      # the callbacks must not block or raise
    await nursery.start(service.run)            # returns the bound (host, port)
    service.set_state("report", data); service.members(); service.state_of("n2")
    await service.leave()                       # then cancel the nursery
"""

import contextlib
import ipaddress
import logging
import math
import random
import secrets
import socket
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
import trio

from cluster.gossip.config import PACKET_BYTES_MAX, GossipConfig, check_name
from cluster.gossip.effects import (
    Effect,
    IdentityChanged,
    MemberChanged,
    NameConflict,
    OpenStream,
    SendDatagram,
    StateChanged,
    StreamReply,
)
from cluster.gossip.encryption import KeyRing
from cluster.gossip.errors import InvalidConfig
from cluster.gossip.membership import Address, Identity, Member
from cluster.gossip.protocol import Gossip
from cluster.gossip.wire import Status
from node.base import logs
from node.base.http.connections import accept
from node.peers.gossip_identity import GossipIdentity
from node.peers.gossip_sockets import bind, connect, read_refusals, receive_frame, send_frame
from node.peers.name_check import NameCheck, NameInfo

DATAGRAMS_PER_WAKEUP: Final = 64
STREAMS_MAX: Final = 64
STATE_NAMES: Final = {state: state.name.lower() for state in Status}
SAVED_PEERS_MAX: Final = 64
PEERS_SAVE_INTERVAL_S: Final = 30.0
LEAVE_S: Final = 0.5
DISKLESS_KEY: Final = "diskless"
"""Published only by a host whose data directory does not survive a reboot."""
HOST_ID_KEY: Final = "host"
"""The key under which a node publishes the ID in its data directory."""
WAITING_KEY: Final = "waiting"
"""The key under which an agent that waits for its ledger publishes its API address."""
NAME_CHECK_BACKOFF_MIN_S = 0.2
NAME_CHECK_BACKOFF_MAX_S = 5.0

type Notification = MemberChanged | StateChanged | NameConflict

logger = logging.getLogger("fofoca.gossip")


class GossipSettings(msgspec.Struct, frozen=True):
    """The settings of a node's gossip service."""

    name: str
    host: str
    port: int
    """The UDP and TCP port. 0 lets the system choose."""
    cluster_key: bytes
    """The primary key."""
    seeds: tuple[Address, ...] = ()
    advertise: str = ""
    """The address that other nodes should use, if it differs from `host`."""
    other_keys: tuple[bytes, ...] = ()
    label: str = "fofoca"
    data_directory: Path | None = None
    """Where the identity is stored. Without it, only the wall clock orders this node's boots."""
    config: GossipConfig = msgspec.field(default_factory=GossipConfig)

    def __post_init__(self) -> None:
        check_name(self.name)
        host = _parse_ip("host", self.host)
        if self.advertise:
            _parse_ip("advertise", self.advertise)  # Raises if it is invalid.
        if not 0 <= self.port <= 65535:
            raise InvalidConfig("port", self.port, "Use a port between 0 and 65535.")
        if host.is_unspecified and not self.advertise:
            raise InvalidConfig(
                "advertise",
                self.advertise,
                f"Set the address at which other nodes reach this node, because it listens on {self.host}.",
            )


def _parse_ip(name: str, value: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    try:
        return ipaddress.ip_address(value)
    except ValueError:
        raise InvalidConfig(name, value, "Use an IPv4 or IPv6 address.") from None


class GossipService:
    """The running gossip of one node. `run` raises OSError if the port is in use."""

    def __init__(self, settings: GossipSettings) -> None:
        self.settings = settings
        # The node has a single key ring, so a key change also affects RPC and tokens.
        self.key_ring = KeyRing(settings.cluster_key, *settings.other_keys, label=settings.label)
        self.send_errors = 0
        self._on_member: list[Callable[[MemberChanged], None]] = []
        self._on_state: list[Callable[[StateChanged], None]] = []
        self._host = settings.advertise or settings.host
        """The address at which other nodes reach this node."""
        self._identity = GossipIdentity(settings.name, settings.data_directory)
        self._machine: Gossip | None = None
        self._udp: socket.socket | None = None
        self._nursery: trio.Nursery | None = None
        self._timer_scope = trio.CancelScope()
        """The cancel scope of the wait for the next timer. Moving its deadline does not wake the task."""
        self._streams = 0
        self._save_due = trio.Event()
        self._knows_peers = False
        self._since: dict[str, float] = {}
        self._resolving_conflict = False
        self._known_boot = 0
        self._name_checked = False
        self._check_name_first = False
        self.name_taken = trio.Event()
        """Set when another live node has the same name and the cluster recognizes that node."""
        self.taken_at: Address | None = None

    # -- Interface for the agent

    def subscribe(self, on_member: Callable[[MemberChanged], None], on_state: Callable[[StateChanged], None]) -> None:
        """Register callbacks for every member and state change. They must be fast and must not raise."""
        self._on_member.append(on_member)
        self._on_state.append(on_state)

    def set_state(self, key: str, value: bytes | None, often: bool = False) -> None:
        """Publish a value about this node to all nodes.

        Set `often` if the value will change again soon. Raises InvalidState if a size limit is exceeded.
        """
        self._perform(self.machine.set_state(trio.current_time(), key, value, often))

    def remove(self, name: str, *, has_stopped: bool = False) -> None:
        """Make all nodes forget a node that has failed permanently. See `Gossip.remove`."""
        self._perform(self.machine.remove(trio.current_time(), name, has_stopped=has_stopped))

    def require_protocol(self, version: int) -> None:
        """Stop admitting agents that lack a protocol version. See `Gossip.require_protocol`."""
        self._perform(self.machine.require_protocol(trio.current_time(), version))

    def members(self) -> Sequence[Member]:
        """Return all members, with this node first. `since_s` is the trio time of the last state change."""
        return self.machine.members()

    def member(self, name: str) -> Member | None:
        return self.machine.member(name)

    def state_of(self, name: str) -> Mapping[str, bytes]:
        return self.machine.state_of(name)

    @property
    def counters(self) -> Mapping[str, float]:
        return {
            **self.machine.counters.as_dict(),
            "send_errors": self.send_errors,
        }

    @property
    def boot_epoch(self) -> int:
        """The number of this agent start, which is higher than that of every earlier start."""
        return self.machine.identity.boot_epoch

    def states(self) -> dict[str, str]:
        """Return the state of each node. An agent that waits for its ledger counts as down."""
        return {member.name: self._state_name(member) for member in self.members()}

    def state(self, name: str) -> str:
        member = self.member(name)
        return self._state_name(member) if member is not None else ""

    def _state_name(self, member: Member) -> str:
        return STATE_NAMES[Status.DOWN if self._is_waiting(member) else member.state]

    def is_waiting(self, name: str) -> bool:
        """Return whether a node's agent is reachable, but waits for its ledger."""
        member = self.member(name)
        return member is not None and self._is_waiting(member)

    def _is_waiting(self, member: Member) -> bool:
        return member.state <= Status.SUSPECT and WAITING_KEY in self.state_of(member.name)

    def document(self) -> list[dict[str, Any]]:
        """Return the members as JSON-compatible dictionaries for the API."""
        now_s = time.time()
        return [self._member_document(member, now_s) for member in self.members()]

    def _member_document(self, member: Member, now_s: float) -> dict[str, Any]:
        host, port = member.address
        return {
            "name": member.name,
            "host": host,
            "port": port,
            "state": STATE_NAMES[member.state],
            "host_id": self.state_of(member.name).get(HOST_ID_KEY, b"").decode(errors="replace"),
            "incarnation": member.incarnation,
            "boot_epoch": member.boot_epoch,
            "since_s": round(now_s - self._since.get(member.name, now_s), 1),
        }

    async def leave(self) -> None:
        """Announce that this node is leaving, and wait briefly for the announcement to spread."""
        self._perform(self.machine.leave(trio.current_time()))
        await trio.sleep(LEAVE_S)

    @property
    def machine(self) -> Gossip:
        """The gossip state machine. Use it only from the event loop's thread."""
        if self._machine is None:
            raise RuntimeError("The gossip service is not running yet.")
        return self._machine

    @property
    def address(self) -> Address:
        """The address that other nodes use for this node."""
        return self.machine.identity.address

    # -- Before startup

    async def query_name(self, name: str) -> NameInfo:
        """Query the seeds and known peers about a node name, before this node publishes anything.

        This start then gets a higher boot epoch than any they have seen. That matters if the data directory was lost
        and the clock was ahead at the last start. Only the peers remember that epoch, and they ignore messages with a
        lower one.
        """
        peers = self._identity.last().peers
        name_info = await self._name_check().query(name, [*self.settings.seeds, *peers])
        if name == self.settings.name:
            self._known_boot = max(self._known_boot, name_info.boot_epoch)
            self._name_checked = name_info.response_count > 0
        return name_info

    @property
    def peer_responded(self) -> bool:
        """Whether a peer responded to the last `query_name` for this node's own name."""
        return self._name_checked

    def require_name_check(self) -> None:
        """Delay joining until a peer has reported whether a node with this name is alive, because this node may be a
        clone.

        This has no effect if a peer has already responded.
        """
        self._check_name_first = not self._name_checked

    def _name_check(self) -> NameCheck:
        return NameCheck(self.key_ring, (self._host, self.settings.port))

    def last_start(self) -> tuple[str, int]:
        """Return the node name and boot epoch of the data directory's last use, or ("", 0) if it is unused."""
        saved = self._identity.last()
        return saved.name, saved.boot_epoch

    @property
    def moved(self) -> bool:
        """Whether this node may have had a different address at its last start."""
        return self._identity.last().host != self._host

    # -- Running

    async def run(self, *, task_status: trio.TaskStatus[Address] = trio.TASK_STATUS_IGNORED) -> None:
        """Bind, join and gossip until cancelled.

        `task_status` receives the address. Raises OSError if binding fails.
        """
        settings = self.settings
        udp, listener = bind(settings.host, settings.port)
        with udp, listener:
            self._udp = udp
            self._since[settings.name] = time.time()
            port = udp.getsockname()[1]
            boot_epoch, peers = self._identity.load(int(time.time()))
            boot_epoch = max(boot_epoch, self._known_boot + 1)
            identity = Identity(settings.name, (self._host, port), boot_epoch)
            await self._save(identity, peers)
            rng = random.Random(secrets.randbits(256))
            contacts = (*settings.seeds, *peers)
            self._machine = Gossip(
                settings.config, identity, self.key_ring, rng, seeds=() if self._check_name_first else contacts
            )
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                nursery.start_soon(self._read_datagrams)
                streams = trio.SocketListener(trio.socket.from_stdlib_socket(listener))
                slots = trio.Semaphore(STREAMS_MAX)
                nursery.start_soon(accept, streams, slots, nursery, self._serve, logs.get("gossip"))
                nursery.start_soon(self._run_timers)
                nursery.start_soon(self._persist_identity, peers)
                self._perform(self._machine.start(trio.current_time()))
                if self._check_name_first and contacts:
                    nursery.start_soon(self._join_after_name_check, contacts)
                task_status.started(identity.address)

    async def _join_after_name_check(self, contacts: Sequence[Address]) -> None:
        backoff_s = NAME_CHECK_BACKOFF_MIN_S
        while True:
            name_info = await self._name_check().query(self.settings.name, contacts)
            if name_info.response_count:
                break
            await trio.sleep(backoff_s)
            backoff_s = min(2 * backoff_s, NAME_CHECK_BACKOFF_MAX_S)
        if name_info.alive_at is None:
            self._perform(self.machine.join(trio.current_time(), contacts))
        else:
            self._report_name_taken(name_info.alive_at)

    async def _run_timers(self) -> None:
        machine = self.machine
        while True:
            with trio.CancelScope(deadline=self._due_s()) as self._timer_scope:
                await trio.sleep_forever()
            now_s = trio.current_time()
            if self._due_s() <= now_s:
                self._perform(machine.handle_timer(now_s))

    def _due_s(self) -> float:
        due_s = self.machine.next_timer()
        return math.inf if due_s is None else due_s

    async def _read_datagrams(self) -> None:
        udp = self._udp
        assert udp is not None
        machine = self.machine
        while True:
            await trio.lowlevel.wait_readable(udp)
            for turn in range(DATAGRAMS_PER_WAKEUP):
                try:
                    data, source = udp.recvfrom(PACKET_BYTES_MAX + 1)
                except BlockingIOError:
                    if turn == 0:
                        # No datagram is waiting, so the error queue caused the wakeup. It would keep waking this task
                        # until drained.
                        self._perform(self._refusals())
                    break
                except OSError:
                    self._perform(self._refusals())
                    continue
                self._perform(machine.handle_datagram(trio.current_time(), data, source[:2]))

    def _refusals(self) -> list[Effect]:
        """Pass the addresses that refused a packet to the state machine, and return the effects."""
        udp = self._udp
        assert udp is not None
        effects: list[Effect] = []
        for address in read_refusals(udp):
            effects += self.machine.handle_refused(trio.current_time(), address)
        return effects

    # -- Effects

    def _perform(self, effects: list[Effect]) -> None:
        todo = deque(effects)
        while todo:
            effect = todo.popleft()
            if isinstance(effect, SendDatagram):
                todo.extend(self._send(effect))
            elif isinstance(effect, OpenStream):
                self._open_stream(effect, todo)
            elif isinstance(effect, IdentityChanged):
                self._save_due.set()
            elif not isinstance(effect, StreamReply):
                self._notify(effect)
            if isinstance(effect, MemberChanged) and not self._knows_peers:
                # A founder has no seeds. If it misses a key rotation, it can rejoin only through a saved peer.
                self._save_due.set()
        self._timer_scope.deadline = self._due_s()

    def _send(self, effect: SendDatagram) -> list[Effect]:
        udp = self._udp
        assert udp is not None
        refusals: list[Effect] = []
        for _ in range(2):
            try:
                udp.sendto(effect.data, effect.address)
            except BlockingIOError:
                self.send_errors += 1
            except OSError:
                # The error belongs to an earlier packet, and this packet was not sent.
                refusals += self._refusals()
                self.send_errors += 1
                continue
            break
        return refusals

    def _notify(self, notification: Notification) -> None:
        if isinstance(notification, MemberChanged):
            self._log(notification)
            self._since[notification.member.name] = time.time()
            if notification.new is None:
                self._since.pop(notification.member.name, None)
            for on_member in self._on_member:
                on_member(notification)
        elif isinstance(notification, NameConflict):
            if self._nursery is not None and not self._resolving_conflict:
                self._resolving_conflict = True
                self._nursery.start_soon(self._resolve_conflict, notification)
        elif isinstance(notification, StateChanged):
            for on_state in self._on_state:
                on_state(notification)

    async def _resolve_conflict(self, conflict: NameConflict) -> None:
        """Resolve a name conflict, which is either another live node or a trace of an earlier start of this node."""
        if await self._name_check().find(self.settings.name, [conflict.address]) is None:
            self._perform(self.machine.reclaim_name(trio.current_time(), conflict))
        else:
            self._report_name_taken(conflict.address)
        self._resolving_conflict = False

    def _report_name_taken(self, taken_at: Address) -> None:
        logger.error("node name %s is already in use at %s:%s", self.settings.name, *taken_at)
        self.taken_at = taken_at
        self.name_taken.set()

    @staticmethod
    def _log(change: MemberChanged) -> None:
        new = "forgotten" if change.new is None else change.new.name.lower()
        old = "unknown" if change.old is None else change.old.name.lower()
        level = logging.WARNING if change.new in (Status.DOWN, Status.FAILED) else logging.INFO
        logger.log(level, "%s: %s -> %s, by %s: %s", change.member.name, old, new, change.by, change.why)

    # -- Streams

    def _open_stream(self, effect: OpenStream, todo: deque[Effect]) -> None:
        if self._nursery is None or self._streams >= STREAMS_MAX:
            todo.extend(self.machine.handle_stream_failed(trio.current_time(), effect.stream_id, "unreachable"))
            return
        self._streams += 1
        self._nursery.start_soon(self._request, effect)

    async def _request(self, effect: OpenStream) -> None:
        reason = "unreachable"
        reply = b""
        try:
            with trio.move_on_after(effect.timeout_s):
                async with await connect(effect.address) as stream:
                    reason = "silent"
                    await send_frame(stream, effect.data)
                    reply = await receive_frame(stream)
        except ConnectionRefusedError:
            reason = "refused"
        except OSError, trio.BrokenResourceError:
            pass
        finally:
            self._streams -= 1
        now_s = trio.current_time()
        if reply:
            self._perform(self.machine.handle_reply(now_s, effect.stream_id, reply))
        else:
            self._perform(self.machine.handle_stream_failed(now_s, effect.stream_id, reason))

    async def _serve(self, stream: trio.SocketStream) -> None:
        with (
            trio.move_on_after(self.settings.config.stream_timeout_s),
            contextlib.suppress(OSError, trio.BrokenResourceError),
        ):
            await self._respond(stream, stream.socket.getpeername()[:2])

    async def _respond(self, stream: trio.SocketStream, source: Address) -> None:
        frame = await receive_frame(stream)
        if not frame:
            return
        effects = self.machine.handle_stream(trio.current_time(), frame, source)
        self._perform(effects)
        for effect in effects:
            if isinstance(effect, StreamReply):
                await send_frame(stream, effect.data)

    # -- Persistence

    async def _persist_identity(self, peers: tuple[Address, ...]) -> None:
        saved: tuple[Identity, tuple[Address, ...]] | None = None
        while True:
            self._knows_peers = bool(peers)
            with trio.move_on_after(PEERS_SAVE_INTERVAL_S):
                await self._save_due.wait()
            self._save_due = trio.Event()
            live = [member.address for member in self.members()[1:] if member.state <= Status.SUSPECT]
            peers = tuple(live[:SAVED_PEERS_MAX]) or peers
            current = self.machine.identity, peers
            if current != saved and await self._save(*current):
                saved = current

    async def _save(self, identity: Identity, peers: tuple[Address, ...]) -> bool:
        """Save the identity, and return whether that succeeded.

        Failure is not fatal, because the clock also orders boots.
        """
        try:
            await trio.to_thread.run_sync(self._identity.save, identity, peers)
        except OSError as error:
            logger.warning("cannot write %s: %s", self._identity.path, error)
            return False
        return True
