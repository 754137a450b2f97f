"""Users' named secrets, which jobs and Compose files refer to. They are encrypted and replicated to all nodes.

A job receives a copy of a secret when it is accepted, so the nodes that run it do not need this store.
"""

import re

import msgspec

from node.base.errors import Conflict, InvalidValue, NotFound
from node.security.secret_box import SecretBox
from node.store.kinds import Kind, OwnVersion, tombstone_lifetime_s
from node.store.store import Store
from node.store.tables import Table
from scheduler.model.formatting import did_you_mean
from scheduler.model.spec.files import SECRET_BYTES_MAX

PURPOSE = "stored secrets"
OWNER_BYTES_MAX = 2 << 20
CLUSTER_BYTES_MAX = 32 << 20
"""The limits on the size of secrets. Every node holds all of them in memory."""
OVERHEAD_BYTES = 256
"""The size that each secret counts in addition to its content."""
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,62}")


class StoredSecret(msgspec.Struct, frozen=True, array_like=True):
    """A user's secret, or a tombstone if `sealed` is empty. `version` is the time of the change in milliseconds."""

    owner: str
    name: str
    sealed: bytes = b""
    version: int = 0

    @property
    def key(self) -> str:
        return f"{self.owner}/{self.name}"


SECRETS = Kind(
    "secrets",
    StoredSecret,
    OwnVersion(
        name_of=lambda secret: secret.key,
        decode_list=msgspec.msgpack.Decoder(list[StoredSecret]).decode,
        lifetime_s=lambda secret: tombstone_lifetime_s(is_tombstone=not secret.sealed),
    ),
    encrypted={"sealed": lambda secret: secret.key},
)


class EncryptedEntries:
    """Encrypted values by owner and name."""

    def __init__(self, store: Store, kind: Kind[StoredSecret], box: SecretBox) -> None:
        self._table = Table(store, kind, box)
        self._box = box

    def of(self, owner: str) -> list[StoredSecret]:
        """Return `owner`'s secrets, or all secrets if `owner` is empty."""
        existing = (secret for secret in self._table.entries() if secret.sealed and owner in ("", secret.owner))
        return sorted(existing, key=lambda secret: secret.key)

    def _find(self, owner: str, name: str) -> StoredSecret | None:
        entry = self._table.get(f"{owner}/{name}")
        return entry if entry is not None and entry.sealed else None


class StoredSecrets(EncryptedEntries):
    """The secrets of all users."""

    def __init__(self, store: Store, box: SecretBox) -> None:
        super().__init__(store, SECRETS, box)

    def content(self, owner: str, name: str) -> bytes:
        """Return a secret's plaintext. Raises InvalidValue if it does not exist or cannot be decrypted."""
        entry = self._find(owner, name)
        command = f"`fofoca secret create {name[:63]} FILE"
        if entry is None:
            raise InvalidValue("stored secret", name[:63], f"{self._not_found(owner, name)} Run {command}`.")
        content = self._box.decrypt(entry.sealed, entry.key)
        if content is None:
            raise InvalidValue("stored secret", name, f"Its cluster key was removed. Run {command} --replace`.")
        return content

    async def put(self, owner: str, name: str, content: bytes, *, replace: bool) -> StoredSecret:
        """Store a secret. Raises InvalidValue, Conflict, or an error of `Store.commit`."""
        if not _NAME.fullmatch(name):
            raise InvalidValue("name", name[:80], "Use 1 to 63 letters, digits, '.', '_' or '-'.")
        if not 0 < len(content) <= SECRET_BYTES_MAX:
            raise InvalidValue("content", f"{len(content)} bytes", f"A secret has 1 to {SECRET_BYTES_MAX:,} bytes.")
        entry = StoredSecret(owner, name, self._box.encrypt(content, f"{owner}/{name}"))

        def checked(_current: StoredSecret | None) -> StoredSecret:
            self._check_new(entry, replace=replace)
            return entry

        await self._table.store.commit(self._table.change(entry.key, checked, reads_kind=True))
        return self._table.get(entry.key) or entry

    async def remove(self, owner: str, name: str) -> StoredSecret:
        """Delete a secret, and return it. Raises NotFound, or an error of `Store.commit`."""
        removed = []

        def remove(_current: StoredSecret | None) -> StoredSecret:
            removed.append(self._require(owner, name))
            return StoredSecret(owner, name)

        await self._table.update(f"{owner}/{name}", remove)
        return removed[-1]  # The store may call `remove` more than once.

    def _require(self, owner: str, name: str) -> StoredSecret:
        entry = self._find(owner, name)
        if entry is None:
            raise NotFound(self._not_found(owner, name))
        return entry

    def _check_new(self, entry: StoredSecret, *, replace: bool) -> None:
        owner = entry.owner
        former = self._find(owner, entry.name)
        if former is not None and not replace:
            raise Conflict(f"The secret {entry.name} already exists. To change its content, add --replace.")
        for scope, label, limit in ((owner, f"user {owner}", OWNER_BYTES_MAX), ("", "all users", CLUSTER_BYTES_MAX)):
            after_change = [secret for secret in (*self.of(scope), entry) if secret != former]
            total_bytes = sum(len(secret.sealed) + OVERHEAD_BYTES for secret in after_change)
            if total_bytes > limit:
                raise Conflict(f"The secrets of {label} would exceed {limit >> 10} KiB. Run `fofoca secret rm`.")

    def _not_found(self, owner: str, name: str) -> str:
        suggestion = did_you_mean(name, (secret.name for secret in self.of(owner)))
        return f'User {owner} has no secret "{name[:63]}".{suggestion}'
