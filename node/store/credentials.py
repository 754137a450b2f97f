"""The cluster's own encrypted values, such as the passwords of backup repositories and the keys of certificates."""

from dataclasses import replace

from cluster.store.quorum import Change
from node.security.secret_box import SecretBox
from node.store.store import Store
from node.store.stored_secrets import SECRETS, EncryptedEntries, StoredSecret

CREDENTIALS = replace(SECRETS, name="credentials")


class Credentials(EncryptedEntries):
    """Encrypted values by group and name. No API returns them."""

    def __init__(self, store: Store, box: SecretBox) -> None:
        super().__init__(store, CREDENTIALS, box)

    def get(self, group: str, name: str) -> bytes | None:
        """Return a value, or None if it does not exist or its cluster key was removed."""
        entry = self._find(group, name)
        if entry is None:
            return None
        return self._box.decrypt(entry.sealed, entry.key)

    def group(self, group: str) -> dict[str, bytes]:
        values = {secret.name: self.get(group, secret.name) for secret in self.of(group)}
        return {name: value for name, value in values.items() if value is not None}

    async def put(self, group: str, name: str, value: bytes) -> None:
        """Store a value. Raises Conflict, or an error of `Store.commit`."""
        await self._table.store.commit(self.change(group, name, value))

    async def remove(self, group: str, name: str) -> None:
        await self._table.store.commit(self.change(group, name, None))

    def change(self, group: str, name: str, value: bytes | None) -> Change:
        """Return the change that stores a value, or removes it if `value` is None, for `Store.commit`."""
        key = f"{group}/{name}"

        def decide(current: StoredSecret | None) -> StoredSecret | None:
            if value is None:
                if self._find(group, name) is None:
                    return current
                return StoredSecret(group, name)
            return StoredSecret(group, name, self._box.encrypt(value, key))

        return self._table.change(key, decide)
