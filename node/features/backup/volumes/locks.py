"""Allow one operation at a time on a volume's repositories, and stop it if the backups are deleted."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

import trio

from cluster.volume_backups import BackupPolicy
from node.base.errors import Conflict
from node.features.backup.volumes.catalogue import BackupCatalogue


class RepositoryLocks:
    """This node's locks by OWNER/NAME. Any node can delete a volume's backups without a lock."""

    def __init__(self, catalogue: BackupCatalogue) -> None:
        self._catalogue = catalogue
        self._locks: dict[str, trio.Lock] = {}
        self._holders: dict[str, tuple[str, trio.CancelScope]] = {}
        """The repository and the cancel scope of each running operation."""
        catalogue.policies.subscribe(self._on_policies)

    def is_held(self, key: str) -> bool:
        return key in self._locks and self._locks[key].locked()

    @asynccontextmanager
    async def held(self, key: str) -> AsyncIterator[None]:
        """Hold a volume's lock. Raises NotFound if it has no backups, and Conflict if they are deleted meanwhile.

        An operation that continued would record its result for the volume's next repository.
        """
        async with self._locks.setdefault(key, trio.Lock()):
            with trio.CancelScope() as scope:
                self._holders[key] = (self._catalogue.require(key).repository, scope)
                try:
                    yield
                finally:
                    del self._holders[key]
        if scope.cancelled_caught:
            raise Conflict("the volume's backups were deleted meanwhile")

    def _on_policies(self, changes: Mapping[str, BackupPolicy | None]) -> None:
        for key in self._holders.keys() & changes.keys():
            repository, scope = self._holders[key]
            policy = changes[key]
            if policy is None or policy.repository != repository:
                scope.cancel()
