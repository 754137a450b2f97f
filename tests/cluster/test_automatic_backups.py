"""When automatic backups run and expire."""

from collections import Counter

from msgspec.structs import replace

from cluster.automatic_backups import DAY_S, Fate, fate, is_due
from cluster.volume_backups import LONG_PAUSE_CODE, Backup, BackupPolicy, BackupStatus

POLICY = BackupPolicy(repository="r", volume_id="v", every_s=DAY_S, keep="7d", since_unix_s=0, is_automatic=True)
DONE = BackupStatus(latest=Backup("b", DAY_S, 0.0), attempt_unix_s=DAY_S, backup_count=1)


def wait_s(policy, status, step_s):
    return next(after_s for after_s in range(0, 90_000, step_s) if is_due(policy, status, DAY_S + after_s))


def test_volumes_that_began_together_spread_over_the_day():
    hours = Counter(wait_s(replace(POLICY, repository=f"{number:032x}"), DONE, 3600) for number in range(480))
    assert set(hours) == set(range(3600, 90_000, 3600))
    assert max(hours.values()) < 40


def test_failures_are_retried_at_growing_intervals():
    failed = [replace(DONE, error="full", failures=count) for count in (1, 2, 5, 5000)]
    assert [wait_s(POLICY, status, 60) for status in failed] == [60, 120, 960, 7200]
    assert wait_s(POLICY, replace(failed[0], error_code=LONG_PAUSE_CODE), 60) == DAY_S


def test_shortage_takes_the_last_backup_of_a_deleted_volume_only_after_a_day():
    def after(days, status=DONE, *, is_short=True):
        policy = replace(POLICY, deleted_unix_s=DAY_S)
        return fate(policy, status, (1 + days) * DAY_S, is_deleted=True, is_short=is_short)

    assert (after(0.9), after(1.1)) == (Fate.UNCHANGED, Fate.REMOVE)
    assert after(1.1, replace(DONE, backup_count=2)) == after(6.9, is_short=False) == Fate.UNCHANGED
