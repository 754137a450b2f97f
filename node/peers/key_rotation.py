"""Key rotation: changes the cluster's keys on all running nodes, by an order to any of them.

Owns this node's keys: the ring that gossip, calls and tokens share, and its file. A change makes the next version of
the whole ring, and nodes keep the higher version. It is saved before it takes effect and is sent sealed. Nodes compare
their versions when one of them appears. An answer is sealed under the key of its call, so a node that missed a rotation
catches up as long as the others still have its old key.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec
import trio

from cluster import InvalidKey, KeyRing
from cluster.encryption import KEY_BYTES
from node.base import logs
from node.base.errors import Busy, InvalidValue, KeysNotInSync, PeerError
from node.base.security.keys import ClusterKeys, write_keys
from node.peers.rpc import Peers, call_all

METHOD = "keys"
CALL_TIMEOUT_S = 5.0
RETRIES_S = (0.5, 1.0, 2.0, 4.0, 8.0)
ROUNDS_MAX = 3
SYNC_INTERVAL_S = 1.0

log = logs.get("keys")

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(ClusterKeys).decode


class NodeKeys(msgspec.Struct, frozen=True):
    """The ids of the keys that one node holds, the one that seals first; empty if `why` says why they are unknown."""

    node: str
    ids: tuple[str, ...]
    why: str = ""


class KeyTable(msgspec.Struct, frozen=True):
    """The keys that the live nodes hold; `lacking`: the nodes whose keys differ from this node's."""

    version: int
    nodes: tuple[NodeKeys, ...]
    lacking: tuple[str, ...]


class KeyRotation:
    """This node's keys, kept the same as everybody's. `alive` names the other nodes that can be asked."""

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
        self.changed: Callable[[], None] = lambda: None
        """Called after the keys have changed."""
        peers.register(METHOD, self._on_keys)

    # --- orders

    async def table(self) -> KeyTable:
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
        """Have every node open what is sealed under one more key (None: a new one); return its id. InvalidValue."""
        key = key or secrets.token_bytes(KEY_BYTES)
        async with self._command_lock:
            await self.table()
            scratch = self._copy_ring()
            try:
                key_id = scratch.add(key)
            except InvalidKey as error:
                raise InvalidValue("add", "(not shown)", str(error)) from None
            return key_id, await self._distribute(scratch)

    async def use(self, key_id: str) -> KeyTable:
        """Have every node seal with this key. Raises KeysNotSettled unless all live nodes have it, InvalidValue."""
        async with self._command_lock:
            before = await self.table()
            scratch = self._copy_ring()
            try:
                scratch.use(key_id)
            except InvalidKey as error:
                raise InvalidValue("use", key_id, str(error)) from None
            without = [row for row in before.nodes if key_id not in row.ids]
            if without:
                reason = ", ".join(f"{row.node} ({row.why})" if row.why else row.node for row in without)
                raise KeysNotInSync(
                    f"Cannot switch to key {key_id} yet, because these nodes may not have it: {reason}."
                )
            return await self._distribute(scratch)

    async def remove(self, key_id: str) -> KeyTable:
        """Have every node forget a key. It may be gone already, so that the order can be repeated."""
        async with self._command_lock:
            await self.table()
            scratch = self._copy_ring()
            if key_id in [each for each, _ in scratch.list()]:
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
            raise KeysNotInSync("A concurrent key change took precedence. Run `fofoca keys list`, then try again.")
        return table

    # --- between nodes

    async def run(self) -> None:
        """Ask the others for their keys when one uses a key that is not known here: this node missed an order."""
        while True:
            await self._peers.unknown_key.wait()
            self._peers.unknown_key = trio.Event()
            await call_all(self._alive(), self._compare)
            await trio.sleep(SYNC_INTERVAL_S)

    async def sync_with(self, node: str) -> None:
        """Compare keys with a node that appeared, until it answers or is gone."""
        for pause_s in RETRIES_S:
            if not isinstance(await self._compare(node), str) or node not in self._alive():
                return
            await trio.sleep(pause_s)
        log.warning("cannot synchronize keys with a node that came up", node=node)

    async def _compare(self, node: str) -> ClusterKeys | str:
        """Tell a node this node's keys; return the keys it holds then, or why they are not known."""
        try:
            theirs = _decode(await self._peers.call(node, METHOD, _encode(self._keys), CALL_TIMEOUT_S))
            await self._apply(theirs)
        except PeerError as error:
            return error.why
        except (Busy, KeysNotInSync) as error:
            return str(error)
        except msgspec.DecodeError:
            return "cannot decode its response; it may run a different version"
        return theirs

    async def _on_keys(self, sender: str, payload: bytes) -> bytes:
        theirs = _decode(payload)
        await self._apply(theirs)
        return _encode(self._keys)

    async def _apply(self, keys: ClusterKeys) -> None:
        """Use these keys if they are newer. They are saved first; KeysNotSettled if that fails."""
        async with self._apply_lock:
            if keys <= self._keys:
                return
            try:
                KeyRing(*keys.keys)
                await trio.to_thread.run_sync(write_keys, self._path, keys)
            except InvalidKey as error:
                raise KeysNotInSync(f"Node {self._peers.name} cannot use these keys. {error}") from None
            except OSError as error:
                reason = f"Node {self._peers.name} cannot write {self._path}: {error.strerror}."
                log.error("cannot apply the new cluster keys", why=reason)
                raise KeysNotInSync(reason) from None
            self._keys = keys
            self._ring.replace(*keys.keys)
        self.changed()
        primary, *others = _ids(keys)
        log.info("cluster keys changed", version=keys.version, seals=primary, others=" ".join(others))

    @staticmethod
    def _row(node: str, response: ClusterKeys | str) -> NodeKeys:
        return NodeKeys(node, (), response) if isinstance(response, str) else NodeKeys(node, _ids(response))


def _ids(keys: ClusterKeys) -> tuple[str, ...]:
    return tuple(key_id for key_id, _ in KeyRing(*keys.keys).list())
