"""Translate gossip's membership and state changes into scheduler events, and claim this node's number.

The number is chosen by `scheduler.model.node_numbers`. A member counts as up for the scheduler once gossip reports it
alive and its announcement, with its number and API address, has arrived.
"""

import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

import msgspec
import trio

from cluster import Member, MemberChanged, StateChanged, Status
from node.base import logs
from node.base.errors import Busy, PeerError
from node.driver.home_registry import HomeList, HomeRegistry
from node.peers.gossip import WAITING_KEY, GossipService
from node.peers.method import NOTHING, Method, msgpack
from node.peers.rpc import Peers
from scheduler.core.records import SERVICES
from scheduler.model.events import Event, MemberDown, MemberForgotten, MemberUp
from scheduler.model.gossip import to_gossip_event, to_member_event
from scheduler.model.node_numbers import NumberClaim, choose_number
from scheduler.model.timeline import Timeline, Timelines

ANNOUNCEMENT_KEY = "card"
JOIN_LOG_S = 10.0
HOMES_METHOD = Method("homes", NOTHING, msgpack(HomeList))
HOMES_TIMEOUT_S = 2.0
REGISTRY_SOURCES_MAX = 3
RETIRED_METHOD = Method("node.retired", msgpack(tuple[str, int]), NOTHING)
RETIRED_TIMEOUT_S = 5.0

log = logs.get("members")


class NodeAnnouncement(msgspec.Struct, frozen=True, array_like=True):
    """The identity that a node gossips during one boot.

    `number` is only a claim until `settled` is true. `timelines` are those that the node serves as a home node.
    `state_digest` is the digest of its replicated data at start-up.
    """

    number: int
    settled: bool
    boot_epoch: int
    api_address: str
    timelines: Timelines = ()
    state_digest: bytes = b""


decode_announcement = msgspec.msgpack.Decoder(NodeAnnouncement).decode


class Members:
    """Keeps the address book (`Peers`) and the scheduler in sync with the cluster's membership."""

    def __init__(
        self, me: str, gossip: GossipService, peers: Peers, api_address: str, homes: HomeRegistry | None = None
    ) -> None:
        self.homes = homes or HomeRegistry(None)
        self._me = me
        self._gossip = gossip
        self._peers = peers
        self._api_address = api_address
        self._announcements: dict[str, NodeAnnouncement] = {}
        self._up: dict[str, NodeAnnouncement] = {}
        self._number: int | None = None
        self._boot_epoch = 0
        self._timelines: tuple[Timeline, ...] = ()
        self._state_digest = b""
        self._claimants: set[str] = set()
        self._discovered = trio.Event()
        self._changed = trio.Event()
        self.number_conflict = trio.Event()
        """Set when this node must take a new number, because an older node has the same one."""
        self._post: Callable[[Event], None] | None = None
        self.remove_host: Callable[[str], Awaitable[None]] | None = None
        """Records the removal of a host that has retired."""
        peers.register(HOMES_METHOD, self._on_homes)
        peers.register(RETIRED_METHOD, self._on_retired)
        self._on_up: Callable[[str], None] = lambda name: None

    def alive(self) -> Sequence[str]:
        """Return the names of the other nodes whose agents are reachable."""
        return list(self._up)

    def started(self) -> Sequence[str]:
        """Return the other live nodes that have announced their start. Unlike `alive`, this works before `connect`."""
        settled = {name for name, announcement in self._announcements.items() if announcement.settled}
        return [member.name for member in self._others() if member.name in settled]

    def names(self) -> Sequence[str]:
        return [member.name for member in self._gossip.members() if member.name != self._me]

    def ever_seen(self) -> set[str]:
        """Return all nodes that gossip reports or that have ever been a home node, by their current names."""
        return {*self.names(), *map(self.current_name, self.homes.names())}

    def has_local_state(self, name: str) -> bool:
        """Return whether a reachable node already has all of this node's keys and replicated data."""
        announcement = self._up.get(name)
        return announcement is not None and announcement.state_digest == self._peers.replicated.current()

    def current_name(self, name: str) -> str:
        """Return the current name of a node that may have been renamed.

        The node is recognized by its timelines (spans of job IDs), which stay with its data directory.
        """
        if name in self._up or name == self._me:
            return name
        timelines_by_node = {self._me: self._timelines}
        for node, announcement in self._up.items():
            timelines_by_node[node] = announcement.timelines
        timeline_ids = self.homes.timelines(name)
        for node, timelines in timelines_by_node.items():
            if any(timeline.id in timeline_ids for timeline in timelines):
                return node
        return name

    # --- This node's number

    @property
    def number(self) -> int:
        """This node's number in job IDs, or 0 until it has claimed one."""
        return self._number or 0

    async def learn_homes(self, boot_epoch: int, timeout_s: float) -> bool:
        """Fetch the registry of home nodes from the peers, and return whether it is complete.

        This is for a node without stored state, which announces that fact. If no node has stored state, the cluster is
        new.
        """
        self.publish(number=0, boot_epoch=boot_epoch, settled=False)
        with trio.move_on_after(timeout_s):
            await self._discovered.wait()
            while not all(member.name in self._announcements for member in self._others()):
                await self._changed.wait()
        others = [member.name for member in self._others()]
        established_peers = [name for name in others if name not in self._claimants]
        if others and not established_peers:
            self.homes.complete = True
        for name in established_peers[:REGISTRY_SOURCES_MAX]:
            await self.fetch_homes(name)
        return self.homes.complete

    async def fetch_homes(self, name: str) -> None:
        """Merge a node's registry of home nodes into the local one."""
        with suppress(PeerError, Busy):
            self.homes.merge(await self._peers.call(name, HOMES_METHOD, None, HOMES_TIMEOUT_S))

    async def _on_homes(self, _sender: str, _request: None) -> HomeList:
        return self.homes.listing()

    async def claim_number(self, *, boot_epoch: int, seeds: bool, probe_interval_s: float, excluded: int = 0) -> int:
        """Claim a permanent node number other than `excluded`, and return it.

        With `seeds`, this first waits until another member has been discovered.
        """
        await self.wait_for_peer(seeds)
        claim = NumberClaim(unsettled=True, boot_epoch=boot_epoch, node=self._me, number=0)
        claimed_s = trio.current_time()
        while True:
            used_numbers = list(self.homes.numbers(self._me))
            if excluded:
                used_numbers.append(excluded)
            number = choose_number(claim, self._claims(), used_numbers)
            if number != claim.number:
                claim = NumberClaim(unsettled=True, boot_epoch=boot_epoch, node=self._me, number=number)
                claimed_s = trio.current_time()
                self.publish(number, boot_epoch, settled=False)
            settled_s = claimed_s + self._settle_s(probe_interval_s)
            if trio.current_time() >= settled_s:
                return number
            # A lost claim is replaced early, because the wait starts again with the next one.
            await trio.sleep_until(min(settled_s, trio.current_time() + probe_interval_s))

    async def wait_for_peer(self, seeds: bool) -> None:
        """If `seeds` is true, wait without a timeout until another member has been discovered."""
        while seeds and not self._discovered.is_set():
            log.info("waiting for a seed to respond before choosing a node number")
            with trio.move_on_after(JOIN_LOG_S):
                await self._discovered.wait()

    def _settle_s(self, probe_interval_s: float) -> float:
        """Return how long to wait after claiming a node number, so that every competing claim arrives here.

        That is twice the time that a rumour needs to reach all nodes, which is about one probe interval per doubling of
        the cluster.
        """
        peer_count = sum(member.name != self._me for member in self._gossip.members())
        return 2 * probe_interval_s * (1 + peer_count.bit_length()) if peer_count else 0.0

    def publish(self, number: int, boot_epoch: int, *, settled: bool) -> None:
        self._number = number if settled else None
        self._boot_epoch = boot_epoch
        if settled and not self._state_digest:
            self._state_digest = self._peers.replicated.current()
        announcement = NodeAnnouncement(
            number, settled, boot_epoch, self._api_address, self._timelines, self._state_digest
        )
        self._gossip.set_state(ANNOUNCEMENT_KEY, msgspec.msgpack.encode(announcement))
        if settled:
            self._peers.set_local_home(number, self._timelines, boot_epoch)
            self.homes.note(self._me, number, _newest(self._timelines), time.time())
            for member in self._others():
                self._compare_number(member.name)

    def set_timelines(self, timelines: tuple[Timeline, ...]) -> None:
        self._timelines = timelines
        if self._number is not None:
            self.publish(self._number, self._boot_epoch, settled=True)

    def _wake_waiters(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    def _others(self) -> list[Member]:
        live = (Status.ALIVE, Status.SUSPECT)
        return [member for member in self._gossip.members() if member.name != self._me and member.state in live]

    def _claims(self) -> dict[str, NumberClaim]:
        return {
            name: NumberClaim(not announcement.settled, announcement.boot_epoch, name, announcement.number)
            for name, announcement in self._announcements.items()
        }

    # --- Other nodes

    def connect(self, post: Callable[[Event], None], on_up: Callable[[str], None]) -> None:
        """Start posting events to the scheduler, beginning with the current state.

        `on_up` is called when a node comes up.
        """
        self._post = post
        self._on_up = on_up
        for member in self._gossip.members():
            self._sync_member(member)
            for key, value in self._gossip.state_of(member.name).items():
                self._post_state(member.name, key, value)

    def on_member(self, change: MemberChanged) -> None:
        if change.member.name == self._me:
            return
        self._discovered.set()
        self._wake_waiters()
        if change.new is None:
            self._forget(change.member.name)
        else:
            self._sync_member(change.member)

    def on_state(self, change: StateChanged) -> None:
        if change.name == self._me:
            return
        if change.key == ANNOUNCEMENT_KEY:
            self._apply_announcement(change.name, change.value)
            member = self._gossip.member(change.name)
            if member is not None:
                self._sync_member(member)
        elif change.key == WAITING_KEY and change.value is not None:
            self._peers.set_address(change.name, change.value.decode(errors="replace"))
            if change.name in self._up:
                self._mark_absent(change.name, MemberDown(change.name))
        else:
            self._post_state(change.name, change.key, change.value)

    async def _on_retired(self, _sender: str, retired: tuple[str, int]) -> None:
        """Handle the notification of node/agent/departure.py by removing the host."""
        name, boot_epoch = retired
        member = self._gossip.member(name)
        if self.remove_host is None:
            raise Busy(f"Node {self._me} is still starting.")
        if name != self._me and (member is None or member.boot_epoch == boot_epoch):
            await self.remove_host(name)

    def _post_state(self, name: str, key: str, value: bytes | None) -> None:
        if name == self._me or not self._post:
            return
        event = to_gossip_event(name, key, value)
        if event is not None:
            self._post(event)

    def _apply_announcement(self, name: str, value: bytes | None) -> None:
        if value is None:
            self._announcements.pop(name, None)
            return
        try:
            announcement = decode_announcement(value)
            number = announcement.number if announcement.settled else None
            self._peers.set_member(
                name, number, announcement.api_address, announcement.timelines, announcement.boot_epoch
            )
        except (msgspec.MsgspecError, Busy) as error:
            log.warning("cannot apply the identity that another node gossiped", name=name, why=str(error))
            return
        self._announcements[name] = announcement
        if announcement.settled:
            self.homes.note(name, announcement.number, _newest(announcement.timelines), time.time())
        else:
            self._claimants.add(name)
        self._wake_waiters()

    def _compare_number(self, other: str) -> None:
        """Resolve a conflict if another live node has this node's number.

        This can happen if each considered the other permanently gone. The node that started last takes a new number.
        """
        announcement = self._announcements.get(other)
        if announcement is None or not announcement.settled or announcement.number != self._number:
            return
        if (announcement.boot_epoch, other) < (self._boot_epoch, self._me):
            log.warning(
                "another node has the same number; this node will take a new one",
                number=announcement.number,
                other=other,
            )
            self.number_conflict.set()
        else:
            log.warning(
                "another node has the same number; that node will take a new one",
                number=announcement.number,
                other=other,
            )

    def _sync_member(self, member: Member) -> None:
        name = member.name
        if name == self._me or self._post is None:
            return
        if name not in self._announcements:
            state = self._gossip.state_of(name)
            if ANNOUNCEMENT_KEY in state:
                self._apply_announcement(name, state[ANNOUNCEMENT_KEY])
        absence = to_member_event(name, member.state.name, None)
        if absence is None:
            self._mark_up(member)
        else:
            self._mark_absent(name, absence)

    def _mark_up(self, member: Member) -> None:
        announcement = self._announcements.get(member.name)
        if announcement is None or not announcement.settled or self._post is None:
            return
        self._compare_number(member.name)
        if self._up.get(member.name) != announcement:
            self._up[member.name] = announcement
            self._post(MemberUp(member.name, announcement.number, announcement.boot_epoch, announcement.timelines))
            # The scheduler discards the digest of a restarted node, but that of its new boot may have arrived first.
            self._post_state(member.name, SERVICES, self._gossip.state_of(member.name).get(SERVICES))
            self._on_up(member.name)

    def _mark_absent(self, name: str, event: Event) -> None:
        self._up.pop(name, None)
        if self._post is not None:
            self._post(event)

    def _forget(self, name: str) -> None:
        self._announcements.pop(name, None)
        self._claimants.discard(name)
        self._peers.remove_member(name)
        self._mark_absent(name, MemberForgotten(name))


def _newest(timelines: Sequence[Timeline]) -> str:
    return timelines[0].id if timelines else ""
