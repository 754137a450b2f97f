"""Record the archives that users have removed, so that a host that missed a removal deletes its copy when it returns.

A record is a tombstone in the store for cluster objects. It lasts until any copy that predates it is obsolete.
"""

import time
from collections.abc import Sequence

from cluster.store.replica import Record, next_version
from node.files.store import FileStore
from node.store.store import Store

KIND = "file-removals"
STORED_AGAIN = b"\x01"
"""The value of a record that withdraws a removal."""


class Removals:
    """Applies the recorded removals to this node's `files`, now and whenever one arrives."""

    def __init__(self, objects: Store, files: FileStore) -> None:
        self._objects = objects
        self._files = files
        objects.cache.subscribe(KIND, self._apply)

    async def record(self, owner: str, digest: str) -> None:
        await self._objects.offer([self._successor(f"{KIND}/{owner}/{digest}", b"")])

    def is_removed(self, owner: str, digest: str) -> bool:
        current = self._objects.cache.replica.get(f"{KIND}/{owner}/{digest}")
        return current is not None and not current.value

    def withdraw(self, owner: str, digest: str) -> None:
        """Protect an archive that was stored again after its removal, even if the clocks of the hosts differ."""
        if self.is_removed(owner, digest):
            self._objects.offer_soon([self._successor(f"{KIND}/{owner}/{digest}", STORED_AGAIN)])

    def _successor(self, key: str, value: bytes) -> Record:
        current = self._objects.cache.replica.get(key)
        version = next_version(current.version if current else 0, time.time())
        return Record(key, version, 0, value, time.time() + self._files.keep_s + self._files.maintenance_interval_s)

    def _apply(self, records: Sequence[Record], _expired: Sequence[str]) -> None:
        for record in records:
            owner, _, digest = record.name.rpartition("/")
            used_unix_s = self._files.used_unix_s(owner, digest)
            if not record.value and used_unix_s <= record.version / 1000:
                self._files.remove(owner, digest)
