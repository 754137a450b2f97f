"""Perform the address book's exchanges with other nodes.

An exchange has one of these causes: a packet that the firewall does not allow yet, a DNS query, the start of a gang,
the reuse of an instance's address, the paced introduction of long-running containers, a peer's request to watch an
address, a saved listing without scopes, or the agent's shutdown.
"""

import time
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass, field
from math import inf

import trio

from cluster.address_book import INTRODUCTION_INTERVAL_S, Listing
from node.base import logs
from node.base.errors import Busy, PeerError
from node.network.bridges import NetworkError
from node.network.container_network import ContainerNetwork
from node.network.owner_accounts import OwnerAccounts
from node.network.packet_queue import HeldPacket, PacketQueue
from node.peers.method import Method, msgpack
from node.peers.rpc import Peers

EXCHANGE: Method[Listing, Listing | int] = Method("network.exchange", msgpack(Listing), msgpack(Listing | int))
WATCH = Method("network.watch", msgpack(str), msgpack(bool))
"""Returns once the caller has received a listing that describes the address."""
CALL_TIMEOUT_S = 5.0
HOLD_S = 2.0
"""The longest delay of a packet. It is shorter than the quarantine of an address."""
PAUSE_S = 0.05
TASKS_PER_S = 4000
"""With PAUSE_S, this limits the rate of exchanges with one peer, which forbidden packets also cause."""
RETRY_S = 0.5
CONCURRENT_CALLS_MAX = 128
WATCHES_PER_PEER_MAX = 8

log = logs.get("network")


@dataclass(slots=True)
class _Link:
    """The progress of this node's requests to one peer."""

    next_done: trio.Event | None = None
    """The completion of an exchange that was requested and has not begun."""
    current_done: trio.Event | None = None
    """The completion of the latest exchange, until the pause after it is over."""
    updated_s: float = -inf
    has_failed: bool = False
    watch_calls: trio.Semaphore = field(default_factory=lambda: trio.Semaphore(WATCHES_PER_PEER_MAX))


class Exchanges:
    """Runs one exchange at a time with each peer, and combines the requests that arrive meanwhile."""

    def __init__(self, network: ContainerNetwork, accounts: OwnerAccounts, peers: Peers, nursery: trio.Nursery) -> None:
        self._accounts = accounts
        self._network = network
        self._book = network.book
        self._peers = peers
        self._nursery = nursery
        self._links: dict[str, _Link] = {}
        self._calls = trio.Semaphore(CONCURRENT_CALLS_MAX)
        self._containers_changed = trio.Event()
        self._watches: dict[str, trio.Event] = {}
        """The completion of the running request to watch each address."""
        self._is_started = False
        network.subscribe(self._on_containers_changed)
        peers.register(EXCHANGE, self._on_request)
        peers.register(WATCH, self._on_watch)

    def start(self, queue: PacketQueue) -> None:
        self._is_started = True
        self._nursery.start_soon(self._serve_queue, queue)
        self._nursery.start_soon(self._introduce)
        for node in self.partners(self._book.peers_without_scopes()):
            self._schedule(node)

    def forget(self, node: str) -> None:
        self._links.pop(node, None)

    def partners(self, nodes: Iterable[str]) -> list[str]:
        """Return those of the nodes with which this node exchanges listings."""
        peers = self._book.peers
        return [node for node in nodes if node in peers and not peers[node].is_polled]

    async def refresh(self, nodes: Iterable[str], age_max_s: float = 0.0) -> None:
        """Update the listings that are older than `age_max_s`. Do not wait for a node whose last exchange failed."""
        pending = []
        for node in self.partners(nodes):
            link = self._links.setdefault(node, _Link())
            if trio.current_time() - link.updated_s >= age_max_s:
                done = self._schedule(node)
                if not link.has_failed:
                    pending.append(done)
        for done in pending:
            await done.wait()

    # --- Causes

    def _on_containers_changed(self) -> None:
        self._containers_changed.set()
        for node in self.partners([*self._network.take_gang_nodes(), *self._book.take_misrouting_peers()]):
            self._schedule(node)

    async def _introduce(self) -> None:
        while True:
            if not self._network.attachments():
                self._containers_changed = trio.Event()
                await self._containers_changed.wait()
            await trio.sleep(INTRODUCTION_INTERVAL_S)
            if node := self._book.next_introduction(time.monotonic()):
                self._schedule(node)

    async def _serve_queue(self, queue: PacketQueue) -> None:
        with closing(queue):
            async with trio.open_nursery() as nursery:
                while True:
                    nursery.start_soon(self._hold, queue, await queue.receive())

    async def _hold(self, queue: PacketQueue, packet: HeldPacket) -> None:
        with trio.move_on_after(HOLD_S):
            if node := self._book.peer_to_watch(packet.source, packet.destination):
                await self._watch(node, packet.destination)
            else:
                await self._exchange_for(packet)
        try:
            queue.release(packet)
        except OSError as error:
            log.warning("cannot release a held packet", why=str(error))

    async def _exchange_for(self, packet: HeldPacket) -> None:
        node = self._blocking_partner(packet)
        link = self._links.get(node) if node else None
        if link is not None and link.current_done is not None:
            await link.current_done.wait()
            node = self._blocking_partner(packet)
        if node:
            await self._schedule(node).wait()

    async def _watch(self, node: str, address: str) -> None:
        if address in self._watches:
            await self._watches[address].wait()
            return
        self._watches[address] = trio.Event()
        try:
            async with self._links.setdefault(node, _Link()).watch_calls:
                await self._peers.call(node, WATCH, address, CALL_TIMEOUT_S)
            await self._accounts.wait_for_lookups()
        except (PeerError, Busy) as error:
            log.debug("cannot request the owner of an address", node=node, address=address, why=str(error))
        finally:
            self._watches.pop(address).set()

    async def _on_watch(self, sender: str, address: str) -> bool:
        """Begin the exchange on this node, because only that lifts the fences before the held packet arrives."""
        if not (self._is_started and self.partners([sender])):
            raise Busy(f"This node does not exchange task addresses with {sender} yet.")
        self._book.watch(sender, address)
        await self._schedule(sender).wait()
        return True

    def _blocking_partner(self, packet: HeldPacket) -> str | None:
        node = self._network.blocking_peer(packet.source, packet.destination)
        return node if node and self.partners([node]) else None

    # --- Calls

    def _schedule(self, node: str) -> trio.Event:
        """Return the completion of an exchange that begins after this call."""
        link = self._links.setdefault(node, _Link())
        if link.next_done is None:
            link.next_done = trio.Event()
            if link.current_done is None:
                self._nursery.start_soon(self._run_scheduled_exchanges, node, link)
        return link.next_done

    async def _run_scheduled_exchanges(self, node: str, link: _Link) -> None:
        while link.next_done is not None:
            async with self._calls:
                link.current_done, link.next_done = link.next_done, None
                # A refusal means that requests have crossed or that a clock was set back. The next request succeeds.
                try:
                    link.has_failed = not (await self._exchange(node) or await self._exchange(node))
                except (PeerError, Busy, NetworkError, OSError) as error:
                    log.debug("cannot exchange task addresses with a node", node=node, why=str(error))
                    link.has_failed = True
            link.current_done.set()
            if link.has_failed:
                await trio.sleep(RETRY_S)
            else:
                link.updated_s = trio.current_time()
                await trio.sleep(PAUSE_S + len(self._network.attachments()) / TASKS_PER_S)
        link.current_done = None

    async def _exchange(self, node: str) -> bool:
        if not self.partners([node]):
            return False
        request = self._book.request(node)
        self._network.commit_peers([node])
        response = await self._peers.call(node, EXCHANGE, request, CALL_TIMEOUT_S)
        has_succeeded = self._book.on_response(node, request, response)
        self._network.commit_peers([node])
        return has_succeeded

    async def _on_request(self, sender: str, request: Listing) -> Listing | int:
        if not self._is_started:
            raise Busy("This node does not exchange task addresses yet.")
        if not self._book.accepts_pools(request.pools):
            raise Busy(f"The address pool of {sender} overlaps this node's.")
        changed = self._book.set_peer(sender, request.pools, is_polled=False)
        response = self._book.on_request(sender, request)
        try:
            self._network.commit_peers(changed or [sender])
        except (NetworkError, OSError) as error:
            log.error("cannot apply another node's task addresses", node=sender, why=str(error))
            raise Busy(f"This node cannot update its firewall: {error}") from error
        link = self._links.setdefault(sender, _Link())
        link.updated_s = trio.current_time()
        link.has_failed = False
        if not self._book.is_open(sender):  # Replies may follow, and the sender's agent may be about to stop.
            self._schedule(sender)
        return response
