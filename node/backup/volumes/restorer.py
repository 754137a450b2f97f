"""Fetch the files of one backup from any copy of its repository."""

from __future__ import annotations

from pathlib import Path

import trio

from node.backup.volumes.catalogue import BackupCatalogue
from node.backup.volumes.restic import TOP, RepositoryDamaged, Restic
from node.base.errors import Conflict
from node.volumes import staging
from scheduler.model.formatting import abbreviate_list

NAMED_MAX = 50


async def fetch(catalogue: BackupCatalogue, key: str, backup: str, directory: Path, *, is_partial: bool) -> list[str]:
    """Restore a backup to `directory / TOP`, and return the warnings. Raises NodeError or OSError.

    `is_partial` accepts a result that lacks the damaged files.
    """
    repository, copies = await catalogue.find(key, backup)
    failure = Conflict("no reachable host has its backup repository")
    losses: dict[Restic, list[str]] = {}
    for restic in copies:
        try:
            lost = await _restore(restic, backup, directory)
        except Conflict as error:
            failure = error
            if not isinstance(error, RepositoryDamaged):
                continue
        else:
            if not lost:
                return []
            losses[restic] = lost
        await catalogue.suspect(key, repository, f"a restore found damage in the backup {backup}")
    if not losses:
        raise failure
    best = min(losses, key=lambda restic: len(losses[restic]))
    names = abbreviate_list(losses[best], NAMED_MAX)
    if not is_partial:
        raise Conflict(
            f"the backup is damaged, and these files are lost: {names}. To restore the other files, use "
            f"--backup {backup} --partial"
        )
    if best is not copies[-1]:
        await _restore(best, backup, directory)
    return [f"the backup is damaged, so these files are missing or incomplete: {names}"]


async def _restore(restic: Restic, backup: str, directory: Path) -> list[str]:
    await trio.to_thread.run_sync(staging.delete, directory / TOP)
    lost = await restic.restore(backup, directory)
    if not await trio.Path(directory / TOP).is_dir():
        if lost:
            raise RepositoryDamaged(f"the backup {backup} is damaged, and has no readable file. Choose another one")
        raise Conflict(f"the repository has no backup {backup}")
    return lost
