"""Summarize a cluster backup, so that a client can report its contents without decoding the rows."""

from msgspec.structs import replace

from cluster.store.replica import Replica
from node.agent.earlier_formats import EARLIER_FILES
from node.features.backup.archive import BackupSummary, ClusterBackup
from node.features.backup.merge import count_records, parts_of
from node.features.backup.missing import find_needs
from node.store.host_settings import HOST_SETTINGS
from node.store.kinds import Kind
from node.store.maintenance import decodable
from node.store.stored_secrets import SECRETS
from node.volumes.quotas import VOLUME_QUOTAS
from node.volumes.registry import VOLUMES

COUNTED_TABLES = ("jobs", "services", "schedules", "sites", "settings")


def with_summary(backup: ClusterBackup) -> ClusterBackup:
    """This call blocks."""
    return replace(backup, summary=summarize(backup))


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
