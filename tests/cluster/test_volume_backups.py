"""When backups are due, which ones are retained, and how their state is reported."""

from msgspec.structs import replace

from cluster.volume_backups import (
    Backup,
    BackupPolicy,
    BackupStatus,
    Repository,
    has_expired,
    is_due,
    retained,
    state_of,
)

HOUR = 3_600
DAY = 86_400
POLICY = BackupPolicy(repository="r", volume_id="v", every_s=900, keep="1h", since_unix_s=1_000)
SUCCEEDED = BackupStatus(latest=Backup("a", 2_000, 0.1), attempt_unix_s=2_000)


def test_backup_is_due_after_its_interval_or_when_the_clock_was_set_back():
    assert is_due(POLICY, BackupStatus(), 1_000)
    assert [is_due(POLICY, SUCCEEDED, unix_s) for unix_s in (1_999, 2_899, 2_900)] == [True, False, True]
    assert not is_due(replace(POLICY, every_s=0), BackupStatus(), 10**9)


def test_failed_backup_is_retried_after_a_minute_or_a_change_of_its_policy():
    failed = replace(SUCCEEDED, error="full")
    assert [is_due(POLICY, failed, unix_s) for unix_s in (2_059, 2_060)] == [False, True]
    assert is_due(replace(POLICY, since_unix_s=2_001), failed, 2_002)


def test_state_distinguishes_missing_late_and_failing_backups():
    assert state_of(None, BackupStatus(), 0) == "none"
    assert [state_of(POLICY, BackupStatus(), unix_s) for unix_s in (1_001, 2_801)] == ["pending", "late"]
    assert [state_of(POLICY, SUCCEEDED, unix_s) for unix_s in (3_800, 3_801)] == ["ok", "late"]
    assert state_of(POLICY, replace(SUCCEEDED, error="full"), 2_001) == "failing"


def test_retention_has_every_recent_backup_and_the_last_of_each_day():
    backups = [Backup(str(hour), hour * HOUR, 0) for hour in range(5 * 24)]
    assert retained(backups, "2h,3d") == {"119", "118", "95", "71"}


def test_newest_backup_is_retained_however_old_it_is():
    assert retained([Backup("new", 400 * DAY, 0), Backup("old", 0, 0)], "1h") == {"new"}
    assert retained([], "1h") == set()


def test_volume_without_a_repository_on_another_host_is_late_and_backed_up_at_once():
    on_request = replace(POLICY, every_s=0)
    assert [is_due(on_request, SUCCEEDED, 2_020, is_exposed=is_exposed) for is_exposed in (False, True)] == [
        False,
        True,
    ]
    assert [state_of(POLICY, SUCCEEDED, 2_020, is_exposed=is_exposed) for is_exposed in (False, True)] == ["ok", "late"]


def test_retired_repository_expires_after_the_longest_retention_rule():
    retired = Repository("old", retired_unix_s=DAY)
    keep = "24h,4w,10d"
    assert not has_expired(retired, keep, Backup("a", 29 * DAY, 0.1))
    assert has_expired(retired, keep, Backup("b", 30 * DAY, 0.1))
