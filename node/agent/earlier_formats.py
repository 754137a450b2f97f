"""Convert the ledger and the files of earlier releases when the agent starts. `scheduler/migrations/` converts rows."""

from itertools import batched
from pathlib import Path
from typing import Any

import trio

from node.agent.data_directory import DataDirectory
from node.host.errors import HostError
from node.images.names import IMAGE_NAMES
from node.images.registry.allowed import REGISTRIES
from node.ledger.protocol import Content, Ledger
from node.store.kinds import Kind
from node.store.store import Store
from node.store.stored_secrets import SECRETS
from node.store.suspensions import SUSPENSIONS
from node.volumes.quotas import VOLUME_QUOTAS
from node.volumes.registry import VOLUMES
from scheduler.migrations.rows import FORMAT, conversions, with_changes
from scheduler.model.cluster_version import ActiveVersion

ROWS_PER_COMMIT = 100

EARLIER_FILES: dict[str, Kind[Any]] = {
    "suspensions": SUSPENSIONS,
    "stored-secrets": SECRETS,
    "image_names": IMAGE_NAMES,
    "registries": REGISTRIES,
    "volume-nodes": VOLUMES,
    "volume-rooms": VOLUME_QUOTAS,
}


async def convert_ledger(rows: Content, ledger: Ledger, version: ActiveVersion) -> Content:
    """Return a ledger's rows in the current form, and store them once a rollback is impossible. May raise LedgerError.

    The format is recorded last, so the next agent completes an interrupted conversion.
    """
    changes = await trio.to_thread.run_sync(conversions, rows)
    if version.allows(FORMAT):
        for batch in batched(changes, ROWS_PER_COMMIT, strict=False):
            await ledger.commit(batch)
    return with_changes(rows, changes)


def import_earlier_files(store: Store, directory: Path) -> None:
    """Merge the files into the store. This call blocks. Raises HostError if a file is damaged."""
    for name, kind in EARLIER_FILES.items():
        path = directory / name
        if not path.exists():
            continue
        try:
            store.cache.merge(kind.read_list(path.read_bytes()))
        except ValueError as error:
            raise HostError(f"{path} is damaged ({error}). Delete it; the other nodes have a copy.") from None


async def delete_earlier_files(store: Store, directory: Path) -> None:
    """Delete the imported files once the store is durable.

    Call this only after the agent has joined its cluster. A host that is refused must be able to run its old release.
    """
    failure = await store.cache.save()
    if failure:
        return
    for name in EARLIER_FILES:
        await trio.Path(directory, name).unlink(missing_ok=True)


def backed_up_files(directory: DataDirectory) -> list[Path]:
    """Return the files that a cluster backup includes if they exist. Image names are useless without the images."""
    earlier = (name for name, kind in EARLIER_FILES.items() if kind is not IMAGE_NAMES)
    return [directory.tokens, directory.homes, directory.strictness, *(directory.root / name for name in earlier)]
