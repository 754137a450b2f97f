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
from node.base.errors import DiskFull
from node.base.host.durable_file import write_durably
from node.base.host.set_aside import set_aside_if_damaged
from node.base.security.tokens import Claims
from node.peers.replication import Replication
from node.peers.rpc import Peers

METHOD = "tokens.revoked"
SEEN_MAX = 10_000
REVOKED_MAX = 100_000
RETRY_S = 10.0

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
        self._seen: dict[str, SeenToken] = {}
        self._revoked: dict[str, int] = {}
        self._changed = trio.Event()
        self._writing = trio.Lock()
        self._replication = Replication(
            METHOD, peers, alive, lambda: _encode(dict(sorted(self._revoked.items()))), self._on_revoked
        )
        self.sync_with = self._replication.sync_with
        self.retry_forever = self._replication.retry_forever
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
        responses = await self._replication.sync_with_all()
        if failed and not any(responses.values()):
            raise DiskFull(
                f"Token {id_} is revoked, but the revocation cannot be saved ({failed}). "
                "The token becomes valid again if this agent restarts before the write succeeds."
            )
        return sorted(node for node, responded in responses.items() if not responded)

    async def persist_forever(self) -> None:
        """Save changes until cancelled, retrying failed writes."""
        while True:
            await self._changed.wait()
            self._changed = trio.Event()
            if await self._write():
                self._changed.set()
                await trio.sleep(RETRY_S)

    async def _on_revoked(self, payload: bytes) -> None:
        self._merge(_decode_revoked(payload))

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
