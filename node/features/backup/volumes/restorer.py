"""Fetch the files of one backup from any copy of its repository."""

from pathlib import Path

import trio

from node.base.errors import Conflict
from node.features.backup.volumes.catalogue import BackupCatalogue
from node.features.backup.volumes.restic import TOP, RepositoryDamaged, Restic
from node.volumes import staging
from scheduler.model.formatting import abbreviate_list

NAMED_MAX = 50


async def fetch(catalogue: BackupCatalogue, key: str, backup: str, directory: Path, *, is_partial: bool) -> list[str]:
    """Restore a backup to `directory / TOP`, and return the warnings. Raises NodeError or OSError.

    `is_partial` accepts a result that lacks the damaged files.
    """
    repository, copies = await catalogue.find(key, backup)
    failure = Conflict("no reachable host has its backup repository")
    suspicion = f"a restore found damage in the backup {backup}"
    losses: dict[Restic, list[str]] = {}
    restored_copy = None
    for copy in copies:
        try:
            restored_copy, lost_paths = await _restore_with_any_index(copy, backup, directory)
        except Conflict as error:
            restored_copy = None
            failure = error
            if isinstance(error, RepositoryDamaged):
                await catalogue.suspect(key, repository, suspicion)
            continue
        if lost_paths or restored_copy is not copy:
            await catalogue.suspect(key, repository, suspicion)
        if not lost_paths:
            return []
        losses[restored_copy] = lost_paths
    if not losses:
        raise failure
    best_copy = min(losses, key=lambda restic: len(losses[restic]))
    names = abbreviate_list(losses[best_copy], NAMED_MAX)
    if not is_partial:
        raise Conflict(
            f"the backup is damaged, and these files are lost: {names}. To restore the other files, use "
            f"--backup {backup} --partial"
        )
    if best_copy is not restored_copy:
        await _restore(best_copy, backup, directory)
    return [f"the backup is damaged, so these files are missing or incomplete: {names}"]


async def _restore_with_any_index(restic: Restic, backup: str, directory: Path) -> tuple[Restic, list[str]]:
    """Restore from one copy, with a rebuilt index if necessary. Return the repository that was read, and the losses."""
    try:
        return restic, await _restore(restic, backup, directory)
    except RepositoryDamaged as damage:
        try:
            rebuilt = await restic.with_rebuilt_index()
        except Conflict as error:
            raise RepositoryDamaged(f"{damage}. Its index cannot be rebuilt: {error}") from error
    return rebuilt, await _restore(rebuilt, backup, directory)


async def _restore(restic: Restic, backup: str, directory: Path) -> list[str]:
    await trio.to_thread.run_sync(staging.delete, directory / TOP)
    lost_paths = await restic.restore(backup, directory)
    if not await trio.Path(directory / TOP).is_dir():
        if lost_paths:
            raise RepositoryDamaged(f"the backup {backup} is damaged, and has no readable file. Choose another one")
        raise Conflict(f"the repository has no backup {backup}")
    return lost_paths
