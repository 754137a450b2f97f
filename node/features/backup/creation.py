"""Create the file of a cluster backup on an agent, for a client or for an automatic snapshot."""

from collections.abc import AsyncIterator, Callable, Collection
from dataclasses import dataclass

from node.features.backup import history
from node.features.backup.archive import ClusterBackup, Recipient, Writer
from node.features.backup.collector import BackupCollector
from node.history.segments import Segments


@dataclass(frozen=True)
class BackupCreator:
    """`homes` returns the home nodes whose ledgers belong in a backup."""

    collector: BackupCollector
    homes: Callable[[], Collection[str]]
    ha_disabled: Callable[[], bool]
    segments: Segments

    async def collect(self, *, partial: bool) -> ClusterBackup:
        """Return the cluster's state. Raises Conflict if some of it cannot be read, unless `partial`."""
        backup = await self.collector.collect(self.homes(), partial=partial, ha_disabled=self.ha_disabled())
        return await history.with_archive(backup, self.segments, partial=partial)

    def stream(self, backup: ClusterBackup, recipient: Recipient) -> AsyncIterator[bytes]:
        """Return the pieces of the encrypted file. Raises ValueError for an invalid key."""
        return history.stream(backup, self.segments, Writer(recipient))
