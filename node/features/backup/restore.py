"""Write a backup into the data directory of a new host. The agent must be stopped, and all calls block.

The result is an ordinary SQLite ledger, even if the backup came from etcd. It moves to etcd like any other ledger when
the new cluster becomes highly available.
"""

import secrets
import time
from collections.abc import Collection
from pathlib import Path

import msgspec

from node.base.errors import InvalidValue
from node.driver import home_registry
from node.features.backup.archive import Archive, BackupError, BackupSummary, ClusterBackup
from node.features.backup.merge import merge, parts_of
from node.features.backup.missing import find_stranded
from node.features.backup.volumes.catalogue import with_missing_repositories
from node.host.durable_file import write_durably
from node.ledger import replacement
from node.ledger.home_record import LOCATION_TABLE
from node.ledger.origin import LedgerOrigin
from node.ledger.protocol import Content
from node.ledger.row_check import find_bad_rows
from node.store.cache_file import write_records
from scheduler.core.clock import format_time
from scheduler.core.records import JOBS, SCHEDULES, SERVICES, SITES
from scheduler.executor.clock_check import SKEW_MAX_S
from scheduler.home.archived import read_spans
from scheduler.model.formatting import abbreviate_list

NAMES_SHOWN_MAX = 5


def prepare_ledger(backup: ClusterBackup, part: int, number: int) -> Content:
    """Return the rows of the new ledger. Raises BackupError if the backup cannot be restored on this host."""
    ledgers = list(backup.ledgers.values())
    require_readable(backup)
    require_restorable(backup, part, len(parts_of(ledgers)))
    return merge(ledgers, part, number, secrets.token_hex(4))


def require_readable(backup: ClusterBackup) -> None:
    """Raise BackupError unless this release can decode every row."""
    for rows in backup.ledgers.values():
        for row in find_bad_rows(rows):
            raise BackupError(
                f"This version of Fofoca cannot read its row {row.table}/{row.key}. Install the version that wrote it."
            )


def require_restorable(backup: ClusterBackup, part: int, part_count: int) -> None:
    """Raise BackupError if the part does not exist, or if this host's clock is behind the backup."""
    if part > part_count:
        raise BackupError(f"It has no part {part}. The last part is {part_count}.")
    if time.time() < backup.unix_s - SKEW_MAX_S:
        raise BackupError(
            f"It was made at {format_time(backup.unix_s)}, which is in the future on this host. "
            "Set the clock first, because new job ids are derived from it."
        )


def require_complete_snapshot(backup: ClusterBackup, summary: BackupSummary, saved: Collection[Archive]) -> None:
    """Raise BackupError if jobs or their files are missing. Unlike with a backup, nobody has accepted that yet.

    Missing images only make workloads wait.
    """
    if backup.missing or backup.missing_archived_jobs:
        jobs = f"the jobs of {abbreviate_list(backup.missing, NAMES_SHOWN_MAX)}" if backup.missing else "archived jobs"
        raise BackupError(f"It lacks {jobs}. Use an earlier, complete snapshot, or add --partial to lose them.")
    stranded = find_stranded(summary.needs, saved)
    if labels := [*stranded.uploads, *stranded.artifacts]:
        raise BackupError(
            f"The files of {abbreviate_list(labels, NAMES_SHOWN_MAX)} are missing. Add --data-from with a backup or "
            "another old host's data directory, or add --partial to let these workloads fail."
        )


def require_unused(ledger: Path) -> None:
    """Raise BackupError if a restore would replace job records or definitions in an existing ledger."""
    if not ledger.exists():
        return
    advice = f"Use a new host, or move {ledger.parent} aside first."
    try:
        rows = replacement.read_backup(ledger).rows
    except InvalidValue:
        raise BackupError(f"This host already has a ledger, which cannot be read. {advice}") from None
    if read_spans(rows) or any(rows.get(table) for table in (JOBS, SERVICES, SCHEDULES, SITES, LOCATION_TABLE)):
        raise BackupError(f"This host already has jobs or services, or belongs to an HA cluster. {advice}")


def write(backup: ClusterBackup, rows: Content, ledger: Path, files: list[Path], homes: Path, objects: Path) -> None:
    """Write the cluster objects and the `files`, and then the ledger, so that an interrupted restore can be repeated.

    Raises OSError or LedgerError on failure.
    """
    objects.unlink(missing_ok=True)
    write_records(objects, with_missing_repositories(backup.objects, time.time()))
    for path in files:
        if path != homes and path.name in backup.files:
            write_durably(path, backup.files[path.name], 0o600)
    # Nodes may have joined after the backup. An incomplete list makes every new node skip ahead of their job IDs.
    if homes.name in backup.files:
        known_homes = home_registry.decode(backup.files[homes.name]).homes
    else:
        known_homes = ()
    write_durably(homes, msgspec.msgpack.encode(home_registry.HomeList(False, known_homes)), 0o600)
    replacement.create(ledger, rows, LedgerOrigin(why="backup", unix_s=backup.unix_s, cluster=backup.cluster))
