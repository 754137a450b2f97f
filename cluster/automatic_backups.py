"""The decisions of the backups that a volume gets without a schedule of its own: their times, space and expiry."""

import enum
import zlib
from collections.abc import Sequence

from cluster.volume_backups import (
    INTERVAL_S_MIN,
    LONG_PAUSE_CODE,
    RETRY_S,
    Backup,
    BackupPolicy,
    BackupStatus,
    is_recent,
    retained,
)

SINCE = 11
DAY_S = 86_400.0
FIRST_S = 60.0
"""How long a volume is in use before its first backup. A database initializes meanwhile, and scratch volumes vanish."""
KEEP = "24h,7d"
KEEP_LAST = 7
COPIES = 1
RETRY_S_MAX = 7_200.0
VERIFY_S = 7 * DAY_S
DELETED_S = 7 * DAY_S
DELETED_S_MIN = DAY_S
"""How long the last backup of a deleted volume is retained even if others need its space."""
DISK_SHARE = 0.25
FREE_SHARE_MIN = 0.05
THRESHOLD_MARGIN = 2


class Fate(enum.Enum):
    """What happens to a policy next."""

    UNCHANGED = enum.auto()
    START_EXPIRY = enum.auto()
    CANCEL_EXPIRY = enum.auto()
    REMOVE = enum.auto()


def is_due(policy: BackupPolicy, status: BackupStatus, unix_s: float, *, is_exposed: bool = False) -> bool:
    """Return whether to start a backup. Each volume has its own time of day, which spreads the load."""
    if status.error and status.failures:
        backoff_s = min(RETRY_S * 2 ** min(status.failures - 1, 16), RETRY_S_MAX)
        wait_s = DAY_S if status.error_code == LONG_PAUSE_CODE else backoff_s
        return not is_recent(status.attempt_unix_s, unix_s, wait_s)
    if is_exposed or status.latest is None:
        return not is_recent(status.attempt_unix_s, unix_s, INTERVAL_S_MIN)
    offset_s = zlib.crc32(policy.repository.encode()) % DAY_S
    return (unix_s - offset_s) // DAY_S != (status.attempt_unix_s - offset_s) // DAY_S


def retained_ids(backups: Sequence[Backup], *, is_short: bool = False) -> set[str]:
    """Return the IDs to retain among backups that are sorted by age. A shortage of space takes the older half.

    An unchanged volume gets no backups. By age alone, the first one after a quiet week would delete all others.
    """
    if is_short:
        return {backup.id for backup in backups[len(backups) // 2 :]}
    return retained(backups, KEEP) | {backup.id for backup in backups[-KEEP_LAST:]}


def free_bytes_min(capacity_bytes: int, threshold_bytes: int) -> int:
    """Return the space that backups leave free. The node stops or refuses tasks below `threshold_bytes`."""
    return max(int(capacity_bytes * FREE_SHARE_MIN), THRESHOLD_MARGIN * threshold_bytes)


def fate(policy: BackupPolicy, status: BackupStatus, unix_s: float, *, is_deleted: bool, is_short: bool) -> Fate:
    """Decide about an automatic policy. `is_short` means that the host of its repository lacks space."""
    if not is_deleted:
        return Fate.CANCEL_EXPIRY if policy.deleted_unix_s else Fate.UNCHANGED
    if not policy.deleted_unix_s:
        return Fate.START_EXPIRY
    is_needed_by_others = is_short and status.backup_count <= 1
    lifetime_s = DELETED_S_MIN if is_needed_by_others else DELETED_S
    return Fate.REMOVE if unix_s - policy.deleted_unix_s > lifetime_s else Fate.UNCHANGED


def former_name(name: str, policy: BackupPolicy) -> str:
    """Return the name under which backups remain after another volume or repository has taken theirs."""
    return f"{name[:180]}-earlier-{policy.repository[:6]}"
