"""Finds the tasks on other nodes whose owners also have some here, for DNS names and for the firewall's rules.

Every node gossips a card: its pools, its address, and a version and short digests of its containers' owners. A node
that has an owner in common with a changed card asks the card's node for that owner's tasks, by a sealed call. So a node
keeps and hears only what concerns its own owners, and needs no home or leader for it. An answer holds for as long as
its node is a member. If two owners have the same digest, one question too many is asked; answers name the owner in
full. Without routes between the nodes' containers, a card has only pools and the address.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from math import inf
from typing import NamedTuple

import msgspec
import trio

from cluster import MemberChanged, StateChanged
from cluster.errors import InvalidState
from node.base import logs
from node.base.errors import Busy, PeerError
from node.containers.network.bridges import NetworkError
from node.containers.network.container_network import ContainerNetwork
from node.containers.network.dns.names import NameQuery, TaskAddresses
from node.containers.network.routes import Routes, follow, leads_to, usable
from node.containers.network.rules import RemoteContainer
from node.peers.rpc import Peers
from scheduler.model.task import AllocationId

KEY = "net"
METHOD = "network.tasks"
DIGESTS_MAX = 24
"""Bounded because a node may gossip only a thousand bytes in all."""
POOLS_MAX = 8
TASKS_MAX = 100_000
OWNERS_REMEMBERED = 4096
CALL_TIMEOUT_S = 5.0
AT_ONCE = 200
ANSWERS_MAX = 5_000
"""More addresses than fit into any DNS answer."""
SETTLE_S = 0.1
RETRY_S = 1.0
FOLLOW_AGAIN_S = 10.0
"""The interval at which routes and rules are checked while no node's pools change."""

log = logs.get("neighbours")


class NetworkCard(msgspec.Struct, frozen=True, array_like=True):
    """What a node gossips about its containers' network. `many`: it has too many owners for `digests`, so ask it."""

    version: int
    address: str
    pools: tuple[str, ...]
    routed: bool
    digests: tuple[int, ...]
    many: bool = False


_decode_card = msgspec.msgpack.Decoder(NetworkCard).decode
_decode_owners = msgspec.msgpack.Decoder(tuple[str, ...]).decode
_decode_tasks = msgspec.msgpack.Decoder(tuple[TaskAddresses, ...]).decode
_encode = msgspec.msgpack.Encoder().encode


class _Way(NamedTuple):
    """How to reach a task of another node."""

    owner: str
    address: str
    address6: str


class _Node(msgspec.Struct):
    """Another node: its card, and its answer about the owners that it was asked for."""

    card: NetworkCard
    asked: tuple[int, frozenset[str]] | None = None
    tasks: tuple[TaskAddresses, ...] = ()
    named: tuple[TaskAddresses, ...] = ()
    """Of these tasks, only the addresses that can be reached: programs try the first one they get."""
    ways: tuple[_Way, ...] = ()
    """Of these tasks, only addresses in the node's own pools."""
    owners: frozenset[str] = frozenset()
    let_in: frozenset[RemoteContainer] = frozenset()
    """Of these tasks, those that the firewall lets in, or is about to."""
    moved: bool = False
    """Whether `let_in` has to be computed again."""


def pools_of(card: bytes) -> tuple[str, ...]:
    """Return the pools that a node's gossiped card names; none where it can't be understood."""
    try:
        return _decode_card(card).pools
    except msgspec.MsgspecError:
        return ()


class PeerNetworks:
    def __init__(
        self,
        network: ContainerNetwork,
        peers: Peers,
        publish: Callable[[str, bytes], None],
        address: str,
        *,
        routed: bool,
        boot_epoch: int,
    ) -> None:
        self._network = network
        self._peers = peers
        self._publish = publish
        self._address = address
        self._routed = routed
        self._version = boot_epoch << 20
        self._nodes: dict[str, _Node] = {}
        self._to_ask: dict[str, None] = {}
        """Nodes that may have news about this node's owners."""
        self._asked_for = frozenset[str]()
        self._named: dict[int, dict[int, tuple[TaskAddresses, ...]]] = {}
        """Tasks on other nodes, by job and index."""
        self._marks: dict[str, int] = {}
        self._moved_nodes: list[_Node] = []
        self._let_in: Counter[RemoteContainer] = Counter()
        """How many nodes report each container."""
        self._untold: set[RemoteContainer] = set()
        """Containers for which the firewall still has to be changed."""
        self._moved = True
        self._followed_s = -inf
        self._wake = trio.Event()
        self.routes = 0
        """How many routes to other nodes' containers there should be."""
        self._left_out = frozenset[str]()
        peers.register(METHOD, self._on_asked)

    # --- what others ask

    def tasks_of(self, query: NameQuery) -> Iterator[TaskAddresses]:
        """Yield a job's tasks with a network that run here, and those elsewhere if its owner has some here."""
        yield from (each for each in self._own() if each.job == query.job)
        named = self._named.get(query.job, {})
        for index in sorted(named)[:ANSWERS_MAX] if query.index is None else (query.index,):
            yield from named.get(index, ())

    def _take(self, node: _Node, tasks: tuple[TaskAddresses, ...]) -> None:
        if not tasks and not node.tasks:
            return
        reached = [pool for pool in node.card.pools[:POOLS_MAX] if leads_to(pool)] if tasks else []
        for each in node.named:
            self._forget_name(each)
        node.tasks = tasks
        node.named = tasks if len(reached) == len(node.card.pools) else tuple(_reached(tasks, reached))
        for each in node.named:
            indices = self._named.setdefault(each.job, {})
            indices[each.index] = (*indices.get(each.index, ()), each)
        node.owners = frozenset(each.owner for each in tasks)
        self._move(node)

    def _forget_name(self, task: TaskAddresses) -> None:
        indices = self._named[task.job]
        indices[task.index] = tuple(each for each in indices[task.index] if each is not task)
        if not indices[task.index]:
            del indices[task.index]
        if not indices:
            del self._named[task.job]

    def _move(self, node: _Node) -> None:
        node.ways = tuple(_ways(node))
        self._let_in_anew(node)

    def _let_in_anew(self, node: _Node) -> None:
        if not node.moved:
            node.moved = True
            self._moved_nodes.append(node)

    def changed(self) -> None:
        """Tell the other nodes soon that a container came or went, if they can reach containers here."""
        self._version += self._routed
        self._wake.set()

    # --- gossip

    def on_member(self, change: MemberChanged) -> None:
        if change.new is None:
            self._forget(change.member.name)

    def on_state(self, change: StateChanged) -> None:
        if change.key != KEY or change.name == self._peers.name:
            return
        if change.value is None:
            self._forget(change.name)
        else:
            self.heard(change.name, change.value)

    def _forget(self, name: str) -> None:
        node = self._nodes.pop(name, None)
        if node is not None:
            self._take(node, ())
            self._moved = True
            self._wake.set()

    def heard(self, name: str, value: bytes) -> None:
        try:
            card = _decode_card(value)
            usable(dict.fromkeys(card.pools, card.address))
        except (msgspec.MsgspecError, ValueError) as error:
            log.warning("cannot decode a node's network status", node=name, why=str(error))
            return
        node = self._nodes.setdefault(name, _Node(card))
        former, node.card = node.card, card
        self._to_ask[name] = None
        if former is card or _place(former) != _place(card):
            self._move(node)
            self._moved = True
            self._wake.set()
        elif node.asked is not None or self._common(self._owners(), card):
            self._wake.set()

    # --- the work

    async def run(self) -> None:
        """Publish this node's card and follow the others', until cancelled."""
        while True:
            self._wake = trio.Event()
            self._tell()
            if self._moved or trio.current_time() >= self._followed_s + FOLLOW_AGAIN_S:
                self._moved, self._followed_s = False, trio.current_time()
                await trio.to_thread.run_sync(self._follow_cluster)
            settled = not self._routed or await self._ask_all()
            if self._routed:
                await self._follow_remotes()
            with trio.move_on_after(inf if settled else RETRY_S):
                await self._wake.wait()
            await trio.sleep(SETTLE_S)

    def follow_again(self) -> None:
        self._moved = True
        self._wake.set()

    def _tell(self) -> None:
        try:
            self._publish(KEY, _encode(self.card()))
        except InvalidState as error:
            log.error("cannot gossip this node's network status, remove labels to free space", why=str(error))

    def card(self) -> NetworkCard:
        digests = sorted({_digest(owner) for owner in self._owners()}) if self._routed else []
        many = len(digests) > DIGESTS_MAX
        pools = tuple(self._network.own_pools)
        return NetworkCard(self._version, self._address, pools, self._routed, () if many else tuple(digests), many)

    def _owners(self) -> frozenset[str]:
        return frozenset(each.owner for each in self._network.attachments().values())

    def _own(self) -> Iterator[TaskAddresses]:
        for attachment in self._network.attachments().values():
            for id_ in map(AllocationId.parse, attachment.containers):
                yield TaskAddresses(attachment.owner, id_.job, id_.index, attachment.addresses)

    def _follow_cluster(self) -> None:
        cards = [node.card for node in list(self._nodes.values())]
        routed = [card for card in cards if card.routed and self._routed]
        pools = [pool for card in routed for pool in card.pools[:POOLS_MAX]]
        try:
            self._network.follow_cluster(pools, {self._address, *(card.address for card in cards)})
            if self._routed:
                self._follow_routes({pool: card.address for card in routed for pool in card.pools[:POOLS_MAX]})
        except NetworkError as error:
            self._moved = True
            log.error("cannot apply the cluster's network state", why=str(error))

    def _follow_routes(self, wanted: Routes) -> None:
        possible = follow(wanted)
        self.routes = len(possible)
        left_out = frozenset(usable(wanted).keys() - possible.keys())
        if left_out - self._left_out:
            log.warning("not routing to other nodes' pools that overlap this host's networks", pools=left_out)
        self._left_out = left_out

    async def _ask_all(self) -> bool:
        """Ask all nodes that have news of this node's owners; return whether all of them answered."""
        owners = self._owners()
        if owners != self._asked_for:
            self._asked_for, self._to_ask = owners, dict.fromkeys(self._nodes)
        names, self._to_ask = self._to_ask, {}

        async def ask(name: str, node: _Node, common: frozenset[str]) -> None:
            if not await self._ask(name, node, common):
                self._to_ask[name] = None
                unanswered.append(name)

        unanswered: list[str] = []
        async with trio.open_nursery() as nursery:
            for name in names:
                node = self._nodes.get(name)
                if node is None:
                    continue
                common = self._common(owners, node.card)
                if not common:
                    node.asked = None
                    self._take(node, ())
                elif node.asked != (node.card.version, common):
                    nursery.start_soon(ask, name, node, common)
        return not unanswered

    def _common(self, owners: frozenset[str], card: NetworkCard) -> frozenset[str]:
        """Return the owners with containers on both nodes; none if neither node can reach the other's containers."""
        if not (self._routed and card.routed):
            return frozenset()
        return frozenset(each for each in owners if card.many or _digest(each) in card.digests)

    async def _ask(self, name: str, node: _Node, owners: frozenset[str]) -> bool:
        version = node.card.version
        try:
            answer = await self._peers.call(name, METHOD, _encode(tuple(owners)), CALL_TIMEOUT_S)
            tasks = tuple(each for each in _decode_tasks(answer) if each.owner in owners)[:TASKS_MAX]
        except (PeerError, Busy, msgspec.MsgspecError) as error:
            log.debug("cannot fetch a node's tasks", node=name, why=str(error))
            return False
        if self._nodes.get(name) is node:  # it was not forgotten meanwhile
            self._take(node, tasks)
            node.asked = (version, owners)
        return True

    async def _follow_remotes(self) -> None:
        marks = {each.owner: each.owner_mark for each in self._network.attachments().values()}
        if marks != self._marks:
            changed = {owner for owner, _ in marks.items() ^ self._marks.items()}
            self._marks = marks
            for node in self._nodes.values():
                if not changed.isdisjoint(node.owners):
                    self._let_in_anew(node)
        # In parts, so that the agent's other tasks get their turn.
        while self._moved_nodes:
            self._count(self._moved_nodes.pop())
            if len(self._moved_nodes) % AT_ONCE == 0:
                await trio.lowlevel.checkpoint()
        # Old ones are removed first: a new one may have an address of theirs.
        untold = sorted(self._untold, key=self._let_in.__contains__)
        try:
            for first in range(0, len(untold), AT_ONCE):
                part = set(untold[first : first + AT_ONCE])
                come = part & self._let_in.keys()
                self._network.follow_remotes(part - come, come)
                self._untold -= part
                await trio.lowlevel.checkpoint()
        except NetworkError as error:
            log.error("cannot admit other nodes' containers to the firewall", why=str(error))

    def _count(self, node: _Node) -> None:
        former, node.moved = node.let_in, False
        node.let_in = frozenset(
            RemoteContainer(self._marks[way.owner], way.address, way.address6)
            for way in node.ways
            if way.owner in self._marks
        )
        for each in node.let_in - former:
            self._let_in[each] += 1
        for each in former - node.let_in:
            self._let_in[each] -= 1
            if not self._let_in[each]:
                del self._let_in[each]
        self._untold |= former ^ node.let_in

    async def _on_asked(self, sender: str, payload: bytes) -> bytes:
        owners = frozenset(_decode_owners(payload))
        return _encode([each for each in self._own() if each.owner in owners])


def _ways(node: _Node) -> Iterator[_Way]:
    """Accept only addresses in the pools of a node's own card: no node speaks for another's containers."""
    pools = [ip_network(pool) for pool in node.card.pools] if node.tasks else []
    for task in node.tasks:
        own = [each for each in task.addresses if _within(each, pools)]
        four = [each for each in own if ":" not in each]
        six = [each for each in own if ":" in each]
        if four:
            yield _Way(task.owner, four[0], six[0] if six else "")


def _reached(tasks: Iterable[TaskAddresses], reached_pools: Sequence[str]) -> Iterator[TaskAddresses]:
    pools = [ip_network(pool) for pool in reached_pools]
    for task in tasks:
        reached = tuple(each for each in task.addresses if _within(each, pools))
        yield msgspec.structs.replace(task, addresses=reached or task.addresses)


def _within(address: str, pools: Iterable[IPv4Network | IPv6Network]) -> bool:
    parsed = ip_address(address)
    return any(parsed in pool for pool in pools)


def _place(card: NetworkCard) -> tuple[object, ...]:
    """What routes and rules are made of."""
    return card.address, card.pools, card.routed


@lru_cache(OWNERS_REMEMBERED)
def _digest(owner: str) -> int:
    return int.from_bytes(hashlib.sha256(owner.encode()).digest()[:2], "big")
