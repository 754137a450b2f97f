"""Users' named secrets, which jobs and Compose files refer to. They are encrypted and replicated to all nodes.

A job receives a copy of a secret when it is accepted, so the nodes that run it do not need this store.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec

from node.base import logs
from node.base.errors import Conflict, InvalidValue, NotFound
from node.base.security.secret_box import SecretBox
from node.peers.rpc import Peers
from node.peers.shared_map import MapExchange, SharedMap
from scheduler.model.formatting import did_you_mean
from scheduler.model.spec.files import SECRET_BYTES_MAX

PURPOSE, METHOD = "stored secrets", "secrets.sync"
OWNER_BYTES_MAX, CLUSTER_BYTES_MAX = 256 << 10, 4 << 20
"""The limits on the size of secrets. Nodes exchange the whole map in one message."""
OVERHEAD_BYTES = 256
"""The size that each secret counts in addition to its content."""
TOMBSTONES_MAX = 5_000
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,62}")

log = logs.get("secrets")


class StoredSecret(msgspec.Struct, frozen=True, array_like=True):
    """A user's secret, or a tombstone if `sealed` is empty. `version` is the time of the change in milliseconds."""

    owner: str
    name: str
    sealed: bytes = b""
    version: int = 0

    @property
    def key(self) -> str:
        return f"{self.owner}/{self.name}"


_decode = msgspec.msgpack.Decoder(list[StoredSecret]).decode


class _SecretMap(SharedMap[StoredSecret]):
    def find(self, owner: str, name: str) -> StoredSecret | None:
        entry = self._entries.get(f"{owner}/{name}")
        return entry if entry is not None and entry.sealed else None

    def merge(self, entries: Iterable[StoredSecret]) -> list[StoredSecret]:
        if (newer := super().merge(entries)) and len(self._entries) > TOMBSTONES_MAX:
            tombstones = sorted((each.version, key) for key, each in self._entries.items() if not each.sealed)
            for _, key in tombstones[:-TOMBSTONES_MAX]:
                self.discard(key)
        return newer


class StoredSecrets:
    """This node's replica of all users' secrets. `alive` returns the other reachable nodes."""

    def __init__(self, path: Path, box: SecretBox, peers: Peers, alive: Callable[[], Iterable[str]]) -> None:
        self._map = _SecretMap(
            path, _decode, lambda each: each.key, lambda each: (each.version, each.sealed), lambda each: not each.sealed
        )
        self._box = box
        self._exchange = MapExchange(self._map, METHOD, peers, alive)
        self.sync_with, self.retry_forever = self._exchange.sync_with, self._exchange.retry_forever

    def of(self, owner: str) -> list[StoredSecret]:
        """Return `owner`'s secrets, or all secrets if `owner` is empty."""
        existing = (each for each in self._map.entries() if each.sealed and owner in ("", each.owner))
        return sorted(existing, key=lambda each: each.key)

    def content(self, owner: str, name: str) -> bytes:
        """Return a secret's plaintext. Raises InvalidValue if it does not exist or cannot be decrypted."""
        entry, command = self._map.find(owner, name), f"`fofoca secret create {name[:63]} FILE"
        if entry is None:
            raise InvalidValue("stored secret", name[:63], f"{self._not_found(owner, name)} Run {command}`.")
        if (content := self._box.decrypt(entry.sealed, entry.key)) is None:
            raise InvalidValue("stored secret", name, f"Its cluster key was removed. Run {command} --replace`.")
        return content

    async def put(self, owner: str, name: str, content: bytes, *, replace: bool) -> StoredSecret:
        """Store a secret on all reachable nodes. Raises InvalidValue, Conflict or OSError."""
        if not _NAME.fullmatch(name):
            raise InvalidValue("name", name[:80], "Use 1 to 63 letters, digits, '.', '_' or '-'.")
        if not 0 < len(content) <= SECRET_BYTES_MAX:
            raise InvalidValue("content", f"{len(content)} bytes", f"A secret has 1 to {SECRET_BYTES_MAX:,} bytes.")
        if not self._box.has_key:
            raise Conflict("Cannot store a secret, because the cluster has no key. Set cluster.key_file.")
        if (former := self._map.find(owner, name)) is not None and not replace:
            raise Conflict(f"The secret {name} already exists. To change its content, add --replace.")
        entry = StoredSecret(owner, name, self._box.encrypt(content, f"{owner}/{name}"))
        for scope, label, limit in ((owner, f"user {owner}", OWNER_BYTES_MAX), ("", "all users", CLUSTER_BYTES_MAX)):
            if sum(len(each.sealed) + OVERHEAD_BYTES for each in (*self.of(scope), entry) if each != former) > limit:
                raise Conflict(f"The secrets of {label} would exceed {limit >> 10} KiB. Run `fofoca secret rm`.")
        entry = await self._map.put(entry)
        await self._exchange.broadcast(entry)
        return entry

    async def remove(self, owner: str, name: str) -> StoredSecret:
        """Delete a secret on all nodes, and return it. Raises NotFound or OSError."""
        if (entry := self._map.find(owner, name)) is None:
            raise NotFound(self._not_found(owner, name))
        await self._exchange.broadcast(await self._map.put(StoredSecret(owner, name)))
        return entry

    async def reencrypt(self) -> None:
        """Encrypt all secrets with the current key, so that the previous key can be removed."""
        self._map.merge(
            [
                StoredSecret(each.owner, each.name, self._box.encrypt(content, each.key), each.version + 1)
                for each in self.of("")
                if (content := self._box.decrypt(each.sealed, each.key)) is not None
            ]
        )
        try:
            await self._map.persist()
        except OSError as error:
            log.error("cannot store secrets under the new key", why=str(error))

    def _not_found(self, owner: str, name: str) -> str:
        return f'User {owner} has no secret "{name[:63]}".{did_you_mean(name, (each.name for each in self.of(owner)))}'
