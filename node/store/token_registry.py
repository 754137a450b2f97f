"""Persist the issued and the revoked tokens, and those that were used on this node.

Tokens are signed, so any node can verify one without a registry. `fofoca token create` registers a token only so that
it can be listed. A token that was created without access to the cluster is listed from its first use.

Revocations are cluster objects. The file has a copy of them, for an agent that is still waiting for etcd.
"""

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import msgspec
import trio

from cluster.store.replica import TOMBSTONE_TTL_S, Record
from node.base import logs
from node.base.errors import DiskFull, OutcomeUnknown
from node.host.durable_file import write_durably
from node.host.set_aside import set_aside_if_damaged
from node.security.tokens import Claims
from node.store.store import Store

KIND = "revoked-tokens"
ISSUED_KIND = "issued-tokens"
SEEN_MAX = 10_000
RETRY_S = 10.0

log = logs.get("tokens")


class SeenToken(Claims, frozen=True, array_like=True):
    """A token's claims without its signature. It grants no access."""


class IssuedToken(Claims, frozen=True):
    """A new token's claims, and the ID of the cluster key that signed it. It grants no access."""

    key_id: str


class _Register(msgspec.Struct, frozen=True, array_like=True):
    seen: tuple[SeenToken, ...] = ()
    revoked: dict[str, int] = {}


_decode = msgspec.msgpack.Decoder(_Register).decode
_encode = msgspec.msgpack.Encoder().encode


def _records(revoked: Mapping[str, int]) -> list[Record]:
    """Return the records of revocations. They outlast their tokens, because a clock can be wrong."""
    return [Record(f"{KIND}/{id_}", end_s, 0, b"", end_s + TOMBSTONE_TTL_S) for id_, end_s in revoked.items()]


class TokenRegistry:
    """The used and revoked tokens of one node. If `path` is None, the used tokens are stored only in memory."""

    def __init__(self, path: Path | None, store: Store) -> None:
        self._store = store
        self._path = path
        self._seen: dict[str, SeenToken] = {}
        self._revoked: dict[str, int] = {}
        self._issued: dict[str, IssuedToken] = {}
        self._changed = trio.Event()
        self._writing = trio.Lock()
        self.revision = 0
        """A counter that increases whenever the set of revoked tokens changes."""
        if path is not None and path.exists():
            try:
                stored = _decode(path.read_bytes())
                self._seen = {token.id: token for token in stored.seen}
                self._revoked = dict(stored.revoked)
                store.cache.merge(_records(stored.revoked))
            except (OSError, msgspec.MsgspecError) as error:
                log.error(
                    "cannot read the revoked tokens; recovering them from other nodes", path=str(path), why=str(error)
                )
                set_aside_if_damaged(path, error)
        store.cache.subscribe(KIND, self._on_records)
        store.cache.subscribe(ISSUED_KIND, self._on_issued)

    def is_revoked(self, id_: str) -> bool:
        return id_ in self._revoked

    def record_use(self, claims: Claims) -> bool:
        """Record the use of a valid token, and return whether it is the first use."""
        if claims.id in self._seen:
            return False
        if len(self._seen) >= SEEN_MAX:
            first_to_expire = min(self._seen, key=lambda token_id: self._seen[token_id].expires_unix_s)
            del self._seen[first_to_expire]
        self._seen[claims.id] = SeenToken(
            claims.id, claims.name, claims.role, claims.issued_unix_s, claims.expires_unix_s
        )
        self._changed.set()
        return True

    async def record_issue(self, token: IssuedToken) -> None:
        """Store a new token's claims on all nodes until it expires."""
        key = f"{ISSUED_KIND}/{token.id}"
        await self._store.offer([Record(key, token.issued_unix_s, 0, _encode(token), token.expires_unix_s)])

    def seen(self, unix_s: float, key_ids: Collection[str] = ()) -> list[Claims]:
        """Return the valid tokens that were registered or were used on this node. `key_ids` are the cluster's keys."""
        tokens: dict[str, Claims] = {**self._issued, **self._seen}
        invalid = self._revoked.keys() | {token.id for token in self._issued.values() if token.key_id not in key_ids}
        return [token for token in tokens.values() if token.expires_unix_s > unix_s and token.id not in invalid]

    async def revoke(self, id_: str, expires_unix_s: int) -> Sequence[str]:
        """Revoke a token on all nodes. Return the live nodes that did not respond, which receive it later.

        The revocation takes effect on the reachable nodes in any case. Raises OutcomeUnknown if etcd has no quorum, and
        DiskFull if no node could save it.
        """
        receipt = await self._store.offer(_records({id_: expires_unix_s}))
        if receipt.not_durable and self._store.has_quorum_writes:
            raise OutcomeUnknown(
                f"Token {id_} is revoked on the reachable nodes, but the revocation is not durable yet: "
                f"{receipt.not_durable}. The nodes keep trying. Repeat the command until it succeeds."
            )
        if receipt.not_durable:
            raise DiskFull(
                f"Token {id_} is revoked, but the revocation is not durable yet: {receipt.not_durable}. "
                "The token becomes valid again if this agent restarts before the write succeeds."
            )
        return receipt.unconfirmed

    async def persist_forever(self) -> None:
        """Save changes until cancelled, retrying failed writes."""
        while True:
            await self._changed.wait()
            self._changed = trio.Event()
            failure = await self._write()
            if failure:
                self._changed.set()
                await trio.sleep(RETRY_S)

    def _on_issued(self, records: Sequence[Record], expired: Sequence[str]) -> None:
        for record in records:
            self._issued[record.name] = msgspec.msgpack.decode(record.value, type=IssuedToken)
        for id_ in expired:
            self._issued.pop(id_, None)

    def _on_records(self, records: Sequence[Record], expired: Sequence[str]) -> None:
        # The version of a revocation is the expiry time of its token.
        newly_revoked = {record.name: record.version for record in records if record.name not in self._revoked}
        if newly_revoked:
            self._revoked |= newly_revoked
            self.revision += 1
            self._changed.set()
        for id_ in expired:
            self._revoked.pop(id_, None)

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
