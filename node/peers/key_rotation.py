"""Key rotation: change the cluster keys on all running nodes through a request to any one of them.

This module manages the node's key ring, which gossip, RPC and tokens share, and its file. Each change creates a new
version of the whole ring, and the higher version wins. A ring is sent encrypted, and is saved before it takes effect.

Nodes compare versions whenever one of them comes up. A response is encrypted with the key of its request, so a node
that missed a rotation catches up as long as the others still have its old key.
"""

import secrets
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec
import trio

from cluster import InvalidKey, KeyRing
from cluster.gossip.encryption import KEY_BYTES
from node.base import logs
from node.base.errors import Busy, InvalidValue, KeysNotInSync, PeerError
from node.peers.fan_out import call_all
from node.peers.method import Method, msgpack
from node.peers.rpc import Peers
from node.security.keys import ClusterKeys, write_keys

METHOD = Method("keys", msgpack(ClusterKeys), msgpack(ClusterKeys))
CALL_TIMEOUT_S = 5.0
RETRIES_S = (0.5, 1.0, 2.0, 4.0, 8.0)
ROUNDS_MAX = 3
SYNC_INTERVAL_S = 1.0
REPAIR_INTERVAL_S = 30.0

log = logs.get("keys")

_encode = msgspec.msgpack.Encoder().encode


class NodeKeys(msgspec.Struct, frozen=True):
    """The IDs of one node's keys, the primary first.

    If they could not be fetched, `ids` is empty and `why` is the reason.
    """

    node: str
    ids: tuple[str, ...]
    why: str = ""


class KeyTable(msgspec.Struct, frozen=True):
    """The keys of all live nodes. `lacking` lists the nodes whose keys differ from this node's."""

    version: int
    nodes: tuple[NodeKeys, ...]
    lacking: tuple[str, ...]


class KeyRotation:
    """Keeps this node's keys in sync with the cluster. `alive` returns the other reachable nodes."""

    def __init__(
        self, current: ClusterKeys, ring: KeyRing, path: Path, peers: Peers, alive: Callable[[], Sequence[str]]
    ) -> None:
        self._keys = current
        self._ring = ring
        self._path = path
        self._peers = peers
        self._alive = alive
        self._command_lock = trio.Lock()
        self._apply_lock = trio.Lock()
        self._subscribers: list[Callable[[], None]] = []
        peers.register(METHOD, self._on_keys)
        peers.replicated.include(METHOD.name, lambda: _encode((self._keys.version, _ids(self._keys))))

    def subscribe(self, callback: Callable[[], None]) -> None:
        """Call `callback` whenever the keys have changed."""
        self._subscribers.append(callback)

    def _notify_subscribers(self) -> None:
        for callback in self._subscribers:
            callback()

    def key_ids(self) -> tuple[str, ...]:
        return _ids(self._keys)

    def is_secondary(self, key_id: str) -> bool:
        """Return whether this node has a key, and it is not the primary key."""
        return key_id in _ids(self._keys)[1:]

    # --- Operator commands

    async def table(self) -> KeyTable:
        """Synchronize the keys with all live nodes, and return each node's keys."""
        responses: dict[str, ClusterKeys | str] = {}
        for _ in range(ROUNDS_MAX):
            current = self._keys
            responses = await call_all(self._alive(), self._compare)
            if self._keys == current:
                break
        responses[self._peers.name] = self._keys
        nodes = tuple(self._row(node, responses[node]) for node in sorted(responses))
        differing = tuple(node for node in sorted(responses) if responses[node] != self._keys)
        return KeyTable(self._keys.version, nodes, differing)

    async def add(self, key: bytes | None) -> tuple[str, KeyTable]:
        """Add a decryption key on every node, generating one if `key` is None. Return its ID and the key table.

        Raises InvalidValue if the key cannot be added.
        """
        key = key or secrets.token_bytes(KEY_BYTES)
        async with self._command_lock:
            await self.table()  # Adopt any newer keys first.
            scratch = self._copy_ring()
            try:
                key_id = scratch.add(key)
            except InvalidKey as error:
                raise InvalidValue("add", "(not shown)", str(error)) from None
            return key_id, await self._distribute(scratch)

    async def use(self, key_id: str) -> KeyTable:
        """Make a key the primary key on every node.

        Raises InvalidValue if the key is unknown, and KeysNotInSync unless all live nodes have it.
        """
        async with self._command_lock:
            before = await self.table()
            scratch = self._copy_ring()
            try:
                scratch.use(key_id)
            except InvalidKey as error:
                raise InvalidValue("use", key_id, str(error)) from None
            nodes_without_key = [row for row in before.nodes if key_id not in row.ids]
            if nodes_without_key:
                reason = ", ".join(f"{row.node} ({row.why})" if row.why else row.node for row in nodes_without_key)
                raise KeysNotInSync(
                    f"Cannot switch to key {key_id} yet, because these nodes may not have it: {reason}."
                )
            return await self._distribute(scratch)

    async def remove(self, key_id: str) -> KeyTable:
        """Remove a key from every node. This is idempotent, so the command can be repeated."""
        async with self._command_lock:
            await self.table()  # Adopt any newer keys first.
            scratch = self._copy_ring()
            if key_id in [known_id for known_id, _ in scratch.list()]:
                try:
                    scratch.remove(key_id)
                except InvalidKey as error:
                    raise InvalidValue("remove", key_id, str(error)) from None
            return await self._distribute(scratch)

    def _copy_ring(self) -> KeyRing:
        return KeyRing(*self._keys.keys, label=self._ring.label)

    async def _distribute(self, desired: KeyRing) -> KeyTable:
        if desired.keys != self._keys.keys:
            await self._apply(ClusterKeys(self._keys.version + 1, desired.keys))
        table = await self.table()
        if self._keys.keys != desired.keys:
            raise KeysNotInSync("A concurrent key change took precedence. Run `fofoca key ls`, then try again.")
        return table

    # --- Synchronization between nodes

    async def run(self) -> None:
        """Repair missed changes until cancelled.

        If a peer uses an unknown key, this node synchronizes with all nodes. A missed addition or removal causes no
        such error, so a node whose keys have ever changed also synchronizes with the next node by name periodically.
        """
        while True:
            with trio.move_on_after(REPAIR_INTERVAL_S):
                await self._peers.unknown_key.wait()
            if self._peers.unknown_key.is_set():
                self._peers.unknown_key = trio.Event()
                await call_all(self._alive(), self._compare)
            elif self._keys.version and (nodes := self._alive()):
                next_by_name = min(nodes, key=lambda node: (node < self._peers.name, node))
                await self._compare(next_by_name)
            await trio.sleep(SYNC_INTERVAL_S)

    async def sync_with(self, node: str) -> None:
        """Synchronize keys with a node that has come up, retrying while it is alive."""
        for pause_s in RETRIES_S:
            if not isinstance(await self._compare(node), str) or node not in self._alive():
                return
            await trio.sleep(pause_s)
        log.warning("cannot synchronize keys with a node that came up", node=node)

    async def _compare(self, node: str) -> ClusterKeys | str:
        """Exchange keys with a node. Return its resulting keys, or the reason for the failure."""
        try:
            peer_keys = await self._peers.call(node, METHOD, self._keys, CALL_TIMEOUT_S)
            await self._apply(peer_keys)
        except PeerError as error:
            return error.why
        except (Busy, KeysNotInSync) as error:
            return str(error)
        return peer_keys

    async def _on_keys(self, sender: str, peer_keys: ClusterKeys) -> ClusterKeys:
        await self._apply(peer_keys)
        return self._keys

    async def _apply(self, keys: ClusterKeys) -> None:
        """Save and apply `keys` if they are newer. Raises KeysNotInSync if they are invalid or cannot be saved."""
        async with self._apply_lock:
            if keys <= self._keys:
                return
            try:
                KeyRing(*keys.keys)  # Validate the keys before saving them.
                await trio.to_thread.run_sync(write_keys, self._path, keys)
            except InvalidKey as error:
                raise KeysNotInSync(f"Node {self._peers.name} cannot use these keys. {error}") from None
            except OSError as error:
                reason = f"Node {self._peers.name} cannot write {self._path}: {error.strerror}."
                log.error("cannot apply the new cluster keys", why=reason)
                raise KeysNotInSync(reason) from None
            self._keys = keys
            self._ring.replace(*keys.keys)
        self._notify_subscribers()
        primary, *others = _ids(keys)
        log.info("cluster keys changed", version=keys.version, seals=primary, others=" ".join(others))

    @staticmethod
    def _row(node: str, response: ClusterKeys | str) -> NodeKeys:
        if isinstance(response, str):
            return NodeKeys(node, ids=(), why=response)
        return NodeKeys(node, _ids(response))


def _ids(keys: ClusterKeys) -> tuple[str, ...]:
    return tuple(key_id for key_id, _ in KeyRing(*keys.keys).list())
