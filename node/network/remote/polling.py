"""Follow the tasks of nodes that cannot exchange listings, because they run release 0.10 without a packet queue.

While there is such a node, every node gossips a version and short digests of its containers' owners. When they change,
a node that shares an owner requests that owner's tasks. A digest collision only causes an unnecessary request.
"""

import hashlib
from functools import lru_cache

import trio
from msgspec.structs import replace

from cluster.address_book import TaskAddresses
from node.base import logs
from node.base.errors import Busy, PeerError
from node.network.bridges import NetworkError
from node.network.container_network import ContainerNetwork
from node.network.remote.status import NetworkStatus
from node.peers.method import Method, msgpack
from node.peers.rpc import Peers

TASKS = Method("network.tasks", msgpack(frozenset[str]), msgpack(list[TaskAddresses]))
DIGESTS_MAX = 24
"""Limited because a node may gossip only about a thousand bytes in total."""
DIGEST_CACHE_SIZE = 4096
CALL_TIMEOUT_S = 5.0

log = logs.get("network")


class Polling:
    def __init__(self, network: ContainerNetwork, peers: Peers) -> None:
        self._network = network
        self._book = network.book
        self._peers = peers
        self.statuses: dict[str, NetworkStatus] = {}
        """The nodes to follow."""
        self._fetched: dict[str, tuple[int, frozenset[str]]] = {}
        """The version and the owners of each node's latest response."""
        peers.register(TASKS, self._on_request)

    def forget(self, node: str) -> None:
        self.statuses.pop(node, None)
        self._fetched.pop(node, None)

    def with_owners(self, status: NetworkStatus) -> NetworkStatus:
        digests = sorted(set(map(_digest, self._book.local_owners())))
        if len(digests) > DIGESTS_MAX:
            return replace(status, many=True)
        return replace(status, digests=tuple(digests))

    async def poll(self) -> bool:
        """Fetch the tasks that may have changed. Return whether all nodes have responded."""
        owners = self._book.local_owners()
        failed: list[str] = []
        async with trio.open_nursery() as nursery:
            for node, status in self.statuses.items():
                common_owners = frozenset(owner for owner in owners if status.many or _digest(owner) in status.digests)
                version = status.version if common_owners else 0
                if self._fetched.get(node) != (version, common_owners):
                    nursery.start_soon(self._fetch, node, version, common_owners, failed)
        return not failed

    async def _fetch(self, node: str, version: int, owners: frozenset[str], failed: list[str]) -> None:
        try:
            tasks = await self._peers.call(node, TASKS, owners, CALL_TIMEOUT_S) if owners else []
            if node in self.statuses:
                self._book.on_polled(node, tuple(tasks))
                self._network.commit_peers([])
                self._fetched[node] = (version, owners)
        except (PeerError, Busy, NetworkError) as error:
            log.debug("cannot fetch a node's tasks", node=node, why=str(error))
            failed.append(node)

    async def _on_request(self, sender: str, owners: frozenset[str]) -> list[TaskAddresses]:
        peer = self._book.peers.get(sender)
        if peer is not None and not peer.is_polled:  # The sender has not received this node's latest status.
            self._book.reset_disclosures(sender)
            self._network.commit_peers([sender])
        return [task for task in self._book.local_tasks() if task.owner in owners]


@lru_cache(DIGEST_CACHE_SIZE)
def _digest(owner: str) -> int:
    return int.from_bytes(hashlib.sha256(owner.encode()).digest()[:2], "big")
