"""Send cluster objects to other nodes, and repair the differences that remain (see cluster/store/repair.py)."""

from collections.abc import Awaitable, Callable, Iterable

import trio

from cluster import MemberChanged, StateChanged
from cluster.store.repair import REPAIR_INTERVAL_S, PeerDigests, Sync, reply_to, start_exchange
from node.base import logs
from node.base.errors import Busy, PeerError
from node.peers.method import Method, msgpack, optional
from node.peers.rpc import Peers
from node.store.cache import Cache

GOSSIP_KEY = "objects"
METHOD = Method("objects.sync", msgpack(Sync), optional(msgpack(Sync)))
SEND_TIMEOUT_S = 2.0
EXCHANGE_TIMEOUT_S = 10.0
PUBLISH_DELAY_S = 0.1
"""A digest that overtook the writer's messages would make all nodes request the change from the publisher."""
RELAY_DELAY_S = 0.3
"""The time that a relay gets to fetch a change itself."""
ROUNDS_MAX = 64
"""The limit on consecutive exchanges with one node. A large replica needs several."""

log = logs.get("store")


class Exchange:
    """One node's side of the replication. `alive` returns the other reachable nodes.

    `catch_up` returns False while the replica may have objects that were removed long ago.
    """

    def __init__(
        self, cache: Cache, peers: Peers, alive: Callable[[], Iterable[str]], catch_up: Callable[[], Awaitable[bool]]
    ) -> None:
        self._catch_up = catch_up
        self.digests = PeerDigests()
        self._cache = cache
        self._peers = peers
        self._alive = alive
        self._wake = trio.Event()
        peers.register(METHOD, self._on_call)

    def on_member(self, change: MemberChanged) -> None:
        if change.new is None:
            self.digests.on_gossip(change.member.name, None)
        self._wake.set()

    def on_state(self, change: StateChanged) -> None:
        if change.key == GOSSIP_KEY and change.name != self._peers.name:
            self.digests.on_gossip(change.name, change.value)
            self._wake.set()

    def on_peer_up(self) -> None:
        """Compare the digests again, because `alive` has gained a node."""
        self._wake.set()

    async def repair_with(self, node: str, timeout_s: float = EXCHANGE_TIMEOUT_S) -> bool:
        """Exchange all differing records with a node, and return whether it responded."""
        for _ in range(ROUNDS_MAX):
            before = self._cache.replica.digest
            if not await self.send(node, start_exchange(self._cache.replica), timeout_s):
                return False
            if self._cache.replica.digest == before:
                break
        return True

    async def run(self, publish: Callable[[str, bytes | None], None]) -> None:
        """Gossip the digest if necessary and repair differences, until cancelled. An idle cluster does no work."""
        published = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._wake_on_changes)
            while True:
                self._wake = trio.Event()
                digest = self._cache.replica.digest
                alive = list(self._alive())
                wanted = digest if self.digests.must_publish(self._peers.name, digest, alive) else None
                must_update = wanted != published
                if must_update:
                    publish(GOSSIP_KEY, wanted)
                    published = wanted
                if node := self.digests.choose(trio.current_time(), digest, alive):
                    # A node that has just failed must not delay the exchanges with the others.
                    nursery.start_soon(self._repair, node, self.digests.relay(self._peers.name, digest, alive))
                if must_update or self.digests.differing(digest, alive):
                    await trio.sleep(REPAIR_INTERVAL_S)
                else:
                    await self._wake.wait()
                    if published is not None:
                        await trio.sleep(PUBLISH_DELAY_S)

    async def _wake_on_changes(self) -> None:
        while True:
            self._wake.set()
            await self._cache.changed.wait()

    async def _repair(self, publisher: str, relay: str) -> None:
        if relay:
            await trio.sleep(RELAY_DELAY_S)
        node = relay or publisher
        replica = self._cache.replica
        before = replica.digest
        succeeded = await self.send(node, start_exchange(replica), EXCHANGE_TIMEOUT_S)
        may_lack_more = replica.digest != before and not self.digests.is_published(replica.digest)
        if succeeded and may_lack_more:
            succeeded = await self.repair_with(node)
        self.digests.on_exchanged(node, succeeded=succeeded)

    async def send(self, node: str, first: Sync, timeout_s: float = SEND_TIMEOUT_S) -> bool:
        """Send a message and all replies that follow, and return whether the node has written them to its disk."""
        if not await self._catch_up():
            return False
        message: Sync | None = first
        try:
            while message is not None:
                response = await self._peers.call(node, METHOD, message, timeout_s)
                message = self._receive(response) if response is not None else None
        except (PeerError, Busy) as error:
            log.info("cannot exchange cluster objects with a node", node=node, why=str(error))
            return False
        return True

    def _receive(self, message: Sync) -> Sync | None:
        before = self._cache.replica.digest
        if self._cache.merge(message.records):
            self.digests.on_received(trio.current_time(), before, self._cache.replica.digest)
        return reply_to(self._cache.replica, message)

    async def _on_call(self, _sender: str, message: Sync) -> Sync | None:
        if not await self._catch_up():
            raise Busy("its cluster objects are outdated, and it cannot reach a quorum of etcd")
        reply = self._receive(message)
        if reply is not None:
            return reply
        if reason := await self._cache.save():
            raise Busy(f"it cannot write cluster objects to its disk ({reason})")
        return None
