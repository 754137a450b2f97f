"""Copy and repair a repository file by file.

restic never changes a file, and names each one after its SHA-256 digest. Copying therefore needs no password.
"""

import hashlib
from collections.abc import AsyncIterator

from node.base.errors import Conflict
from node.features.backup.volumes.repositories import CONFIG, RemoteRepository
from node.features.backup.volumes.restic import RepositoryDamaged

DIRECTORIES = ("keys/", "data/", "index/", "snapshots/")
"""A file refers only to files of earlier directories, so a copy in this order is consistent at any time."""


async def _list_files(repository: RemoteRepository) -> dict[str, int]:
    files = {}
    for directory in DIRECTORIES:
        for name, size_bytes in sorted((await repository.sizes(directory)).items()):
            files[directory + name] = size_bytes
    return files


async def _read_verified(source: RemoteRepository, name: str, size_bytes: int) -> AsyncIterator[bytes]:
    digest = hashlib.sha256()
    async for chunk in source.read(name, 0, size_bytes):
        digest.update(chunk)
        yield chunk
    if not name.endswith(digest.hexdigest()):
        raise RepositoryDamaged(f"the repository's file {name[:20]} on {source.node} is damaged")


async def copy_config(source: RemoteRepository, target: RemoteRepository) -> None:
    size_bytes = await source.size(CONFIG)
    if not size_bytes:
        raise RepositoryDamaged(f"the repository on {source.node} has lost its configuration")
    await target.write(CONFIG, source.read(CONFIG, 0, size_bytes))


async def synchronize(
    source: RemoteRepository, target: RemoteRepository, free_bytes: float, *, deletes: bool, verifies: bool
) -> None:
    """Copy the files that `target` lacks. Raises Conflict, PeerError or Busy.

    `deletes` also deletes the files that `source` lacks, so `source` must be known to be complete. `verifies` raises
    RepositoryDamaged instead of copying a damaged file.
    """
    source_sizes = await _list_files(source)
    target_sizes = await _list_files(target)
    if target_sizes and target_sizes.keys().isdisjoint(source_sizes):
        raise Conflict(f"{target.node} has a different repository of the same name")
    missing = [name for name in source_sizes if name not in target_sizes]
    obsolete = [name for name in reversed(target_sizes) if deletes and name not in source_sizes]
    needed_bytes = sum(source_sizes[name] for name in missing)
    if missing and needed_bytes > free_bytes:
        if needed_bytes > free_bytes + sum(target_sizes[name] for name in obsolete):
            raise Conflict(f"the disk of {target.node} is full")
        # The target is inconsistent until the new files have arrived, and a copy without this file is never used.
        for name in (CONFIG, *obsolete):
            await target.delete(name)
        obsolete = []
    for name in missing:
        if verifies:
            await target.write(name, _read_verified(source, name, source_sizes[name]))
        else:
            await target.write(name, source.read(name, 0, source_sizes[name]))
    for name in obsolete:
        await target.delete(name)
    if await target.size(CONFIG) is None:
        await copy_config(source, target)


async def require_snapshots(target: RemoteRepository, source: RemoteRepository) -> None:
    """Raise RepositoryDamaged if `target` lacks a snapshot of `source`, which restic's own check cannot notice."""
    present = await target.sizes("snapshots/")
    for name in await source.sizes("snapshots/"):
        if name not in present:
            raise RepositoryDamaged(f"the repository on {target.node} has lost the backup {name[:8]}")


async def repair(target: RemoteRepository, source: RemoteRepository) -> int:
    """Replace the damaged and missing files of `target` that are intact in `source`, and return their number."""
    count = 0
    for name, size_bytes in (await _list_files(source)).items():
        if not await target.is_intact(name) and await source.is_intact(name):
            await target.write(name, _read_verified(source, name, size_bytes))
            count += 1
    return count
