"""Prepare a cluster backup for its client, so that a client of any release can verify it and report its contents."""


import msgspec
from msgspec.structs import replace

from cluster.store.replica import Replica
from node.agent.earlier_formats import EARLIER_FILES
from node.features.backup.archive import BackupSummary, ClusterBackup
from node.features.backup.merge import count_records, parts_of
from node.features.backup.missing import find_needs
from node.ledger.reduced_rows import reductions
from node.store.host_settings import HOST_SETTINGS
from node.store.kinds import Kind
from node.store.maintenance import decodable
from node.store.stored_secrets import SECRETS
from node.volumes.quotas import VOLUME_QUOTAS
from node.volumes.registry import VOLUMES
from scheduler.model.actions import Put

COUNTED_TABLES = ("jobs", "services", "schedules", "sites", "settings")
_RESTORE_GUARD = {"homes": msgspec.msgpack.encode("reduced")}
"""An invalid list of home nodes, which stops releases up to 0.7 before they write a ledger of reduced rows.

They decode this file only in a restore. An invalid row would also fail `fofoca cluster restore --check`.
"""


def for_clients(backup: ClusterBackup) -> ClusterBackup:
    """Return a backup with a summary, and with reduced rows for the clients that predate it. This call blocks."""
    backup = replace(backup, summary=summarize(backup))
    return _reduce(backup)


def summarize(backup: ClusterBackup) -> BackupSummary:
    """Return the summary that the agent has stored, or else compute it from the rows."""
    if backup.summary is not None:
        return backup.summary
    ledgers = list(backup.ledgers.values())
    counts = {table: count_records(ledgers, table) for table in COUNTED_TABLES}
    counts["settings"] += sum(entry.quota is not None for entry in _entries(backup, VOLUME_QUOTAS))
    counts["settings"] += len(decodable(HOST_SETTINGS, backup.objects))
    return BackupSummary(
        counts=counts,
        parts=len(parts_of(ledgers)),
        volumes=sorted(volume.key for volume in _entries(backup, VOLUMES) if volume.node),
        needs=find_needs(ledgers, backup.unix_s, backup.image_digests),
    )


def is_empty(backup: ClusterBackup) -> bool:
    """Return whether the cluster has no workloads, volumes or secrets."""
    ledgers = list(backup.ledgers.values())
    has_workloads = any(count_records(ledgers, table) for table in COUNTED_TABLES if table != "settings")
    has_objects = any(record.kind in (VOLUMES.name, SECRETS.name) for record in backup.objects)
    return not (has_workloads or has_objects or backup.archived_jobs)


def _entries[V](backup: ClusterBackup, kind: Kind[V]) -> list[V]:
    """Return the volumes or their quotas in a backup of any release, including tombstones."""
    replica = Replica()
    replica.merge((record for record in backup.objects if record.kind == kind.name), backup.unix_s)
    for name, stored_kind in EARLIER_FILES.items():
        if stored_kind is kind and name in backup.files:
            replica.merge(kind.read_list(backup.files[name]), backup.unix_s)
    return [entry for _, entry in decodable(kind, replica.records())]


def _reduce(backup: ClusterBackup) -> ClusterBackup:
    ledgers = {}
    originals = []
    for home, rows in backup.ledgers.items():
        ledgers[home] = {table: dict(rows[table]) for table in rows}
        for change in reductions(rows):
            table = ledgers[home][change.table]
            originals.append((home, change.table, change.key, table[change.key]))
            if isinstance(change, Put):
                table[change.key] = change.value
            else:
                del table[change.key]
    if not originals:
        return backup
    files = backup.files | _RESTORE_GUARD
    return replace(backup, ledgers=ledgers, files=files, original_rows=tuple(originals), original_files=backup.files)
