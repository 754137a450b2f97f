"""Exchange replicated state with other nodes, and repeat the exchanges that failed.

All file-backed replicated data uses this protocol: the maps of `shared_map.py` and the revoked tokens. A node sends
some or all of its state, and the receiver merges it and responds with its whole state. Each kind of data has its own
RPC method and encoding, which released nodes depend on.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable

from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.base.errors import Busy, PeerError
from node.peers.rpc import Peers, call_all

SYNC_TIMEOUT_S = 2.0
RETRY_S = 10.0
NO_METHOD = "there is no method"
"""The error text from a node whose release lacks this kind of data. Retrying such a node is pointless."""

log = logs.get("peers")


class Replication:
    """Replicates one kind of data through the RPC method `method`.

    `alive` returns the other reachable nodes.
    `encode` returns this node's whole state.
    `merge` applies encoded state from another node. It raises ValueError if the data is malformed.
    """

    def __init__(
        self,
        method: str,
        peers: Peers,
        alive: Callable[[], Iterable[str]],
        encode: Callable[[], bytes],
        merge: Callable[[bytes], Awaitable[None]],
    ) -> None:
        self._method = method
        self._peers = peers
        self._alive = alive
        self._encode = encode
        self._merge = merge
        self._unconfirmed: set[str] = set()
        peers.register(method, self._on_call)
        peers.replicated.include(method, encode)

    async def sync_with(self, node: str) -> bool:
        """Exchange the whole state with a node, and return whether it responded."""
        self._unconfirmed.discard(node)
        return await self._exchange(node, self._encode())

    async def sync_with_all(self) -> dict[str, bool]:
        """Exchange the whole state with all reachable nodes, and return whether each one responded."""
        return await call_all(self._alive(), self.sync_with)

    async def send_to_all(self, changes: bytes) -> None:
        """Send encoded changes to all reachable nodes, and merge the state that they return."""
        await call_all(self._alive(), lambda node: self._exchange(node, changes))

    async def retry_forever(self) -> None:
        """Repeat failed exchanges periodically, until cancelled.

        Unreachable nodes are skipped, because they are synchronized when they come up again.
        """
        while True:
            await aligned_sleep(RETRY_S)
            if self._unconfirmed:
                self._unconfirmed.intersection_update(self._alive())
                await call_all(tuple(self._unconfirmed), self.sync_with)

    async def _exchange(self, node: str, payload: bytes) -> bool:
        try:
            await self._merge(await self._peers.call(node, self._method, payload, SYNC_TIMEOUT_S))
        except (PeerError, Busy, ValueError) as error:
            if NO_METHOD not in str(error) and node not in self._unconfirmed:
                log.info("cannot synchronize replicated data with a node", data=self._method, node=node, why=str(error))
                self._unconfirmed.add(node)
            return False
        return True

    async def _on_call(self, _sender: str, payload: bytes) -> bytes:
        await self._merge(payload)
        return self._encode()
