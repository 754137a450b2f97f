"""Persist the tokens that were used on this node and all revoked tokens.

Tokens are signed, so any node can verify one without a registry. A token listing therefore contains only tokens that
were used, collected from all nodes. An unused token can still be revoked by its ID.

A revocation is sent to all live nodes at once and to other nodes when they come up, and is retried until they respond.
It is permanent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

import msgspec
import trio

from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.base.errors import Busy, DiskFull, PeerError
from node.base.host.durable_file import write_durably
from node.base.host.set_aside import set_aside_if_damaged
from node.base.security.tokens import Claims
from node.peers.rpc import Peers, call_all

METHOD = "tokens.revoked"
SYNC_TIMEOUT_S = 2.0
SEEN_MAX = 10_000
REVOKED_MAX = 100_000
RETRY_S = 10.0
NO_METHOD = "there is no method"
"""The error text from nodes on the first release, which do not support revocation."""

log = logs.get("tokens")


class SeenToken(Claims, frozen=True, array_like=True):
    """A token's claims without its signature. It grants no access."""


class _Register(msgspec.Struct, frozen=True, array_like=True):
    seen: tuple[SeenToken, ...] = ()
    revoked: dict[str, int] = {}


_decode = msgspec.msgpack.Decoder(_Register).decode
_decode_revoked = msgspec.msgpack.Decoder(dict[str, int]).decode
_encode = msgspec.msgpack.Encoder().encode


class TokenRegistry:
    """The used and revoked tokens of one node. If `path` is None, they are stored only in memory."""

    def __init__(self, path: Path | None, peers: Peers, alive: Callable[[], Sequence[str]]) -> None:
        self._path = path
        self._peers = peers
        self._alive = alive
        self._seen: dict[str, SeenToken] = {}
        self._revoked: dict[str, int] = {}
        self._changed = trio.Event()
        self._writing = trio.Lock()
        self._retry_nodes: set[str] = set()
        """Nodes that did not respond and need a retry."""
        self.revision = 0
        """A counter that increases whenever the set of revoked tokens changes."""
        if path is not None and path.exists():
            try:
                stored = _decode(path.read_bytes())
                self._seen, self._revoked = {each.id: each for each in stored.seen}, dict(stored.revoked)
            except (OSError, msgspec.MsgspecError) as error:
                log.error(
                    "cannot read the revoked tokens; recovering them from other nodes", path=str(path), why=str(error)
                )
                set_aside_if_damaged(path, error)
        peers.register(METHOD, self._on_revoked)

    def is_revoked(self, id_: str) -> bool:
        return id_ in self._revoked

    def record_use(self, claims: Claims) -> bool:
        """Record the use of a valid token, and return whether it is the first use."""
        if claims.id in self._seen:
            return False
        if len(self._seen) >= SEEN_MAX:
            del self._seen[min(self._seen, key=lambda each: self._seen[each].expires_unix_s)]
        self._seen[claims.id] = SeenToken(
            claims.id, claims.name, claims.role, claims.issued_unix_s, claims.expires_unix_s
        )
        self._changed.set()
        return True

    def seen(self, unix_s: float) -> list[SeenToken]:
        return [each for each in self._seen.values() if each.expires_unix_s > unix_s and each.id not in self._revoked]

    async def revoke(self, id_: str, expires_unix_s: int) -> list[str]:
        """Revoke a token on all nodes. Return the live nodes that did not respond, which are retried later.

        Raises DiskFull if the revocation could not be saved and no other node received it. Only this agent then rejects
        the token.
        """
        self._merge({id_: expires_unix_s})
        failed = await self._write()
        responses = await call_all(self._alive(), self.sync_with)
        if failed and not any(responses.values()):
            raise DiskFull(
                f"Token {id_} is revoked, but the revocation cannot be saved ({failed}). "
                "The token becomes valid again if this agent restarts before the write succeeds."
            )
        return sorted(node for node, responded in responses.items() if not responded)

    async def sync_with(self, node: str) -> bool:
        """Exchange revocations with a node, and return whether it responded.

        A failure is retried while the node is alive.
        """
        self._retry_nodes.discard(node)
        try:
            response = await self._peers.call(node, METHOD, _encode(self._revoked), SYNC_TIMEOUT_S)
            self._merge(_decode_revoked(response))
        except (PeerError, Busy, msgspec.DecodeError) as error:
            if NO_METHOD not in str(error):
                self._retry_nodes.add(node)
            return False
        return True

    async def retry_forever(self) -> None:
        """Periodically repeat failed exchanges of revoked tokens with live nodes, until cancelled.

        Unreachable nodes are skipped, because they are synchronized when they come up again.
        """
        while True:
            await aligned_sleep(RETRY_S)
            self._retry_nodes.intersection_update(self._alive())
            for node in tuple(self._retry_nodes):
                await self.sync_with(node)

    async def persist_forever(self) -> None:
        """Save changes until cancelled, retrying failed writes."""
        while True:
            await self._changed.wait()
            self._changed = trio.Event()
            if await self._write():
                self._changed.set()
                await trio.sleep(RETRY_S)

    async def _on_revoked(self, _sender: str, payload: bytes) -> bytes:
        self._merge(_decode_revoked(payload))
        return _encode(self._revoked)

    def _merge(self, is_revoked: dict[str, int]) -> None:
        new = {id_: expires for id_, expires in is_revoked.items() if id_ not in self._revoked}
        if new:
            self._revoked |= new
            for id_ in _first_to_expire(self._revoked, len(self._revoked) - REVOKED_MAX):
                del self._revoked[id_]
            self.revision += 1
            self._changed.set()

    async def _write(self) -> str:
        """Write the file, and return the error text, or "" on success."""
        if self._path is None:
            return ""
        async with self._writing:
            content = _encode(_Register(tuple(self._seen.values()), self._revoked))
            try:
                await trio.to_thread.run_sync(write_durably, self._path, content, 0o600)
            except OSError as error:
                log.error("cannot write the revoked tokens", path=str(self._path), why=str(error))
                return error.strerror or str(error)
        return ""


def _first_to_expire(revoked: dict[str, int], count: int) -> Iterable[str]:
    return sorted(revoked, key=revoked.__getitem__)[: max(0, count)]
