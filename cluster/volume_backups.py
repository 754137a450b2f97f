"""The decisions of volume backups: when one is due, which ones are retained, and whether a volume is protected."""

import enum
import re
from collections.abc import Collection, Mapping, Sequence

import msgspec

INTERVAL_S_MIN = 10.0
INTERVAL_S_MAX = 366 * 86_400.0
RETRY_S = 60.0
MOVE_FAILED = "cannot move the repository"
LATE_S_MIN = 300.0
AUTO_RESTORE_S_MIN = 30.0
VERIFY_S = 86_400.0
VERIFY_RETRY_S = 600.0
LONG_PAUSE_CODE = "pause-too-long"
LONG_PAUSE_RETRY_S = 3_600.0
COPIES = 2
RETIRED_MAX = 32
AVOIDED_MAX = 8
RETIRED_S_MIN = 7 * 86_400.0
PERIOD_S = {"h": 3_600, "d": 86_400, "w": 7 * 86_400, "m": 30 * 86_400}
KEEP = re.compile(r"[1-9][0-9]{0,2}[hdwm](,[1-9][0-9]{0,2}[hdwm]){0,3}")


class BackupPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """How one volume is backed up. It outlives the volume, so that a deleted volume can be restored."""

    repository: str
    """The random name of the volume's restic repository."""
    volume_id: str
    """The volume that is backed up. A later, empty volume of the same name must not displace its backups."""
    every_s: float
    """The interval, or 0 for backups on request only."""
    keep: str
    since_unix_s: float
    before: str = ""
    s3_url: str = ""
    """The bucket that holds the repository, or "" if another node does."""
    auto_restore_s: float = 0.0
    """How long the volume's host must have failed before the volume is restored elsewhere, or 0 for never."""
    is_automatic: bool = False
    """Whether the cluster has created the policy, and no user has changed it. See `automatic_backups.py`."""
    deleted_unix_s: float = 0.0
    """When the volume of an automatic policy was found to be deleted, or 0 if it exists."""


class Backup(msgspec.Struct, frozen=True):
    """A complete backup. `unix_s` is the time of its data, and `pause_s` is how long the volume's tasks were frozen.

    `is_damaged` means that its repository is damaged beyond repair. Only a restore shows which files it has lost.
    """

    id: str
    unix_s: float
    pause_s: float
    is_damaged: bool = False


class BackupStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of a volume's latest attempt, which the volume's node records."""

    node: str = ""
    """The node that stores the repository, unless the volume has a `Layout`."""
    latest: Backup | None = None
    attempt_unix_s: float = 0.0
    error: str = ""
    lost_with: str = ""
    """The node with which an earlier repository was lost."""
    lost_unix_s: float = 0.0
    error_code: str = ""
    verified_unix_s: float = 0.0
    """When all data was last read and found intact."""
    check_unix_s: float = 0.0
    """When the last verification finished, with any outcome."""
    check_error: str = ""
    """Why that verification could not read the repository."""
    suspicion: str = ""
    """A sign of damage that no verification has examined yet."""
    damage: str = ""
    """The outcome of the last verification that found damage."""
    damage_unix_s: float = 0.0
    copy_error: str = ""
    """Why the repository has no second copy, although there is a host for it."""
    avoided: tuple[str, ...] = ()
    """The nodes whose disks were full or damaged the repository, with the most recent one last."""
    inexact: str = ""
    """A warning about the files that the latest backup could not store exactly."""
    failures: int = 0
    """The number of consecutive failed attempts."""
    listing_digest: str = ""
    """The state of the files before the latest automatic backup, or "" if it is unknown."""
    unchanged_unix_s: float = 0.0
    """When the volume was last found to equal its latest backup."""
    backup_count: int = 0
    """The number of backups in the current repository."""
    shortage_unix_s: float = 0.0
    """The last shortage of space for which old backups were deleted."""


class Repository(msgspec.Struct, frozen=True):
    """A restic repository."""

    name: str
    nodes: tuple[str, ...] = ()
    """The nodes whose copies are up to date. restic writes to the first one. A repository in S3 has none."""
    retired_unix_s: float = 0.0
    is_damaged: bool = False
    is_missing: bool = False
    """Whether its last node has reported that it lacks the files, or the cluster was restored without them."""


class Layout(msgspec.Struct, frozen=True):
    """The repositories of one volume, which share a password. Retired ones are only read.

    This is separate from `BackupStatus`, which a partitioned node continues to overwrite.
    """

    current: Repository
    retired: tuple[Repository, ...] = ()


class BackupState(enum.StrEnum):
    """Whether a volume's backups are up to date. `none` means that the volume has no backup schedule."""

    NONE = "none"
    PENDING = "pending"
    OK = "ok"
    LATE = "late"
    FAILING = "failing"


def is_recent(event_unix_s: float, unix_s: float, period_s: float) -> bool:
    """Return whether an event lies within the last `period_s`. An event in the future does not."""
    return 0 <= unix_s - event_unix_s < period_s


def is_due(policy: BackupPolicy, status: BackupStatus, unix_s: float, *, is_exposed: bool = False) -> bool:
    """Return whether to start a backup. An attempt in the future means that the clock was set back.

    `is_exposed` means that the loss of the volume's host would leave no backup. A backup then moves the repository or
    starts a new one.
    """
    if status.error_code == LONG_PAUSE_CODE and status.attempt_unix_s >= policy.since_unix_s:
        is_wanted = is_exposed or bool(policy.every_s)
        return is_wanted and not is_recent(status.attempt_unix_s, unix_s, LONG_PAUSE_RETRY_S)
    if is_exposed:
        wait_s = RETRY_S if status.error else INTERVAL_S_MIN
        return not is_recent(status.attempt_unix_s, unix_s, wait_s)
    if not policy.every_s:
        return False
    wait_s = min(RETRY_S, policy.every_s) if status.error else policy.every_s
    # Only an automatic backup records a digest. The schedule that replaces those begins with a backup of its own.
    is_new_policy = bool(status.error or status.listing_digest) and status.attempt_unix_s < policy.since_unix_s
    return is_new_policy or not is_recent(status.attempt_unix_s, unix_s, wait_s)


def state_of(
    policy: BackupPolicy | None, status: BackupStatus, unix_s: float, *, is_exposed: bool = False
) -> BackupState:
    if policy is None:
        return BackupState.NONE
    if status.error or status.suspicion or status.check_error:
        return BackupState.FAILING
    if is_exposed or status.copy_error:
        return BackupState.LATE
    since_unix_s = max(status.latest.unix_s, status.unchanged_unix_s) if status.latest else policy.since_unix_s
    if policy.every_s and unix_s - since_unix_s > policy.every_s + max(policy.every_s, LATE_S_MIN):
        return BackupState.LATE
    return BackupState.OK if status.latest else BackupState.PENDING


def retained(backups: Sequence[Backup], keep: str) -> set[str]:
    """Return the IDs of the backups that a rule such as `24h,7d` retains.

    Hours retain every backup, and the other units retain the last one of each period. Ages count from the newest
    backup, so a volume whose backups have stopped loses none.
    """
    ordered = sorted(backups, key=lambda backup: backup.unix_s)
    ids: set[str] = set()
    for rule in keep.split(","):
        period_s = PERIOD_S[rule[-1]]
        recent = [backup for backup in ordered if ordered[-1].unix_s - backup.unix_s < int(rule[:-1]) * period_s]
        if rule.endswith("h"):
            ids.update(backup.id for backup in recent)
        else:
            last_of_period = {backup.unix_s // period_s: backup.id for backup in recent}
            ids.update(last_of_period.values())
    return ids


def is_verification_due(status: BackupStatus, unix_s: float, every_s: float = VERIFY_S) -> bool:
    if status.latest is None and not status.suspicion:
        return False
    wait_s = VERIFY_RETRY_S if status.suspicion or status.check_error else every_s
    return not is_recent(status.check_unix_s, unix_s, wait_s)


def has_expired(retired: Repository, keep: str, newest: Backup) -> bool:
    """Return whether a retired repository can have no backup that the rule `keep` retains."""
    longest_s = max(int(rule[:-1]) * PERIOD_S[rule[-1]] for rule in keep.split(","))
    return newest.unix_s - retired.retired_unix_s > max(longest_s, RETIRED_S_MIN)


def family_of(repository: str) -> str:
    """Return the prefix that the names of all repositories of one volume share."""
    return repository[:24]


def rank_hosts(
    loads: Mapping[str, int],
    holders: Sequence[str],
    volume_node: str,
    cordoned: Collection[str],
    avoided: Sequence[str],
) -> list[str]:
    """Return the hosts for a repository's copies, best first. `loads` counts the copies on each reachable host.

    The volume's own node gets no new copy, but retains one that no other host can take.
    """

    def cost(host: str) -> tuple[bool, bool, int, int, int, str]:
        failure_rank = avoided.index(host) if host in avoided else -1
        holder_rank = holders.index(host) if host in holders else len(holders)
        return host == volume_node, host in cordoned, failure_rank, holder_rank, loads[host], host

    return sorted((host for host in loads if host != volume_node or host in holders), key=cost)
