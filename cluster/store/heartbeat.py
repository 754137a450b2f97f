"""Detect a replica that has missed removals whose tombstones have expired, in a highly available cluster.

A record that etcd lacks is either new to etcd or was removed long ago. The *heartbeat* distinguishes the two. It is a
record that a node renews about once a day, after it has written all of its other records to etcd. If etcd's heartbeat
is much newer than a replica's, the cluster has continued without that replica, and etcd is complete. A replica without
a heartbeat has never been compared with etcd, so it may have the only copy of an acknowledged change.

`horizon_s` must be well below the shortest life of a tombstone.
"""

from collections.abc import Mapping

from cluster.store.quorum import GUARDS
from cluster.store.replica import Record, Replica

KEY = f"{GUARDS}/heartbeat"
"""Backups omit guards, so a restored cluster begins a new heartbeat. `revision` is the version of its first record."""
RENEWALS_PER_HORIZON = 15


def _is_older(version: int, unix_s: float, age_s: float) -> bool:
    return version / 1000 < unix_s - age_s


def renewed(replica: Replica, unix_s: float, horizon_s: float) -> Record | None:
    """Return the next heartbeat, or None if it is not due. etcd must have all of the replica's records."""
    current = replica.get(KEY)
    if current is not None and not _is_older(current.version, unix_s, horizon_s / RENEWALS_PER_HORIZON):
        return None
    version = int(unix_s * 1000)
    return Record(KEY, version, current.revision if current else version, b"\x01")


def is_overdue(replica: Replica, unix_s: float, horizon_s: float) -> bool:
    """Return whether a replica must be compared with etcd before it passes records to anyone."""
    current = replica.get(KEY)
    return current is not None and _is_older(current.version, unix_s, horizon_s)


def is_established(replica: Replica, unix_s: float, horizon_s: float) -> bool:
    """Return whether etcd was filled so long ago that it has received every object of the ledgers in it."""
    current = replica.get(KEY)
    return current is not None and _is_older(current.revision, unix_s, horizon_s)


def removed_keys(replica: Replica, stored: Mapping[str, Record], horizon_s: float) -> list[str]:
    """Return the keys that were removed during a replica's absence, given all records that are `stored` in etcd."""
    if KEY not in stored:
        return []
    unix_s = stored[KEY].version / 1000
    if not is_overdue(replica, unix_s, horizon_s):
        return []
    lacking = (record for record in replica.records() if record.key not in stored and not record.has_expired(unix_s))
    return [record.key for record in lacking if _is_older(record.version, unix_s, horizon_s)]
