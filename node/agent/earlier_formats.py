"""Convert the ledger and the files of earlier releases when the agent starts. `scheduler/migrations/` converts rows."""

import os
import shutil
from itertools import batched
from pathlib import Path
from typing import Any

import msgspec
import trio

from node.agent.data_directory import DataDirectory
from node.base import logs
from node.host.durable_file import sync_directory, write_durably
from node.host.errors import HostError
from node.images.names import IMAGE_NAMES
from node.images.registry.allowed import REGISTRIES
from node.ledger.protocol import Content, Ledger
from node.network import known_cluster
from node.network.dns.snapshot import read_snapshot
from node.store.kinds import Kind
from node.store.store import Store
from node.store.stored_secrets import SECRETS
from node.store.suspensions import SUSPENSIONS
from node.volumes.quotas import VOLUME_QUOTAS
from node.volumes.registry import VOLUMES
from scheduler.migrations.rows import FORMAT, conversions, with_changes
from scheduler.model.cluster_version import ActiveVersion
from scheduler.model.messages import NodeInstances
from scheduler.model.service import service_key

ROWS_PER_COMMIT = 100

EARLIER_FILES: dict[str, Kind[Any]] = {
    "suspensions": SUSPENSIONS,
    "stored-secrets": SECRETS,
    "image_names": IMAGE_NAMES,
    "registries": REGISTRIES,
    "volume-nodes": VOLUMES,
    "volume-rooms": VOLUME_QUOTAS,
}


log = logs.get("agent")


async def convert_ledger(rows: Content, ledger: Ledger, version: ActiveVersion) -> Content:
    """Return a ledger's rows in the current form, and store them once a rollback is impossible. May raise LedgerError.

    The format is recorded last, so the next agent completes an interrupted conversion.
    """
    changes = await trio.to_thread.run_sync(conversions, rows)
    if version.allows(FORMAT):
        for batch in batched(changes, ROWS_PER_COMMIT, strict=False):
            await ledger.commit(batch)
    return with_changes(rows, changes)


def convert_files(root: Path) -> None:
    """Convert the files of releases up to 0.8 in a data directory. Release 0.10 reads the results. This call blocks.

    An old file goes only once its successor is complete, so the next agent repeats what has failed or was interrupted.
    """
    try:
        for path in root.glob("images/pulls/sha256-*"):  # Releases up to 0.8 stored blobs for each image.
            shutil.rmtree(path, ignore_errors=True)
        for path in root.glob("network/gone-*"):  # Release 0.5 was about to delete these records.
            path.unlink()
        _convert_instances(root)
        for path in (*root.glob("output/*.stdout"), *root.glob("output/*.stderr")):
            _convert_output(path)
    except OSError as error:
        log.error("cannot convert the files of an earlier release; the next start tries again", why=str(error))


def _convert_instances(root: Path) -> None:
    """Release 0.7 saved the instances of services only for its standby DNS resolver."""
    directory = root / "network"
    if not directory.exists() or (directory / known_cluster.INSTANCES_FILE).exists():
        return
    try:
        snapshot = read_snapshot(root / "dns")
    except FileNotFoundError, msgspec.DecodeError:
        return
    announcements = []
    for name, by_owner in snapshot.services.items():
        for owner, served in by_owner.items():
            for node in dict(served):
                instances = tuple(instance for host, instance in served if host == node)
                announcement = NodeInstances(service_key(owner, name), boot_epoch=0, sequence=0, instances=instances)
                announcements.append((node, announcement))
    known_cluster.write_instances(directory, announcements)


def _convert_output(path: Path) -> None:
    """Release 0.1 stored a stream as ATTEMPT.STREAM, with its first offset and its size on a line before the bytes."""
    header, _, content = path.read_bytes().partition(b"\n")
    offset, _, _ = header.partition(b" ")
    if offset.strip().isdigit():  # A power failure can have left the file empty.
        directory = path.with_suffix("")
        directory.mkdir(mode=0o700, exist_ok=True)
        write_durably(directory / f"{path.suffix[1:]}.{int(offset)}", content, 0o600)
        written_s = path.stat().st_mtime
        os.utime(directory, (written_s, written_s))  # The oldest output is evicted first.
        sync_directory(path.parent)
    path.unlink()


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
