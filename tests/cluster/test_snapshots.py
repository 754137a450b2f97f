"""The decisions about automatic snapshots of the cluster's state."""

import pytest

from cluster.snapshots import DAY_S, HOUR_S, RETRY_S, Holding, Snapshot, SnapshotPlan, spare_bytes

NOW_S = 1000.5 * DAY_S
HOSTS = ("n1", "n2")
IDS = ("a", "b")


def taken(ago_s: float, **fields) -> Snapshot:
    defaults = {"size_bytes": 10, "digest": "", "host_ids": IDS, "keys_id": "k"}
    return Snapshot(name=f"s{ago_s:.0f}", unix_s=NOW_S - ago_s, **defaults | fields)


def plan(*snapshots: Snapshot, budget_bytes: int = 1000, **holdings: Holding) -> SnapshotPlan:
    both = dict.fromkeys(HOSTS, Holding(snapshots=snapshots, budget_bytes=budget_bytes))
    return SnapshotPlan(both | holdings, IDS, NOW_S)


@pytest.mark.parametrize(
    ("latest", "is_due"),
    [
        (taken(23 * HOUR_S), False),
        (taken(DAY_S), True),
        (taken(HOUR_S, missing="jobs"), True),
        (taken(HOUR_S, is_empty=True), True),
        (taken(600, missing="jobs"), False),
        (taken(600, keys_id="former"), True),
        (taken(60, keys_id="former"), False),
        (taken(600, repositories_id="former"), True),
        (taken(600, repositories_id="former", size_bytes=1 << 30), False),
        (taken(20 * HOUR_S, repositories_id="former", size_bytes=1 << 30), True),
        (taken(DAY_S, repositories_id="former", size_bytes=1 << 40), True),
        (taken(600, host_ids=("a",)), True),
        (taken(60, host_ids=("earlier",)), True),
        (taken(-2 * HOUR_S), True),
    ],
)
def test_snapshot_is_due_daily_and_after_changes(latest, is_due):
    assert plan(latest).taker(HOSTS, "k") == ("n1" if is_due else None)


def test_snapshot_on_unreachable_hosts_does_not_count():
    assert plan(taken(60), n2=Holding()).taker(["n2"], "k") == "n2"


def test_next_host_takes_over_from_one_that_failed():
    failed = Holding(failure="Full.", failed_unix_s=NOW_S - 60)
    assert plan(n1=failed).taker(HOSTS, "k") == "n2"
    assert plan(n1=failed, n2=failed).taker(HOSTS, "k") is None
    assert plan(n1=Holding(failure="Full.", failed_unix_s=NOW_S - RETRY_S)).taker(HOSTS, "k") == "n1"
    assert plan(taken(DAY_S), n1=failed).status(HOSTS).failure == "n1 cannot take a snapshot. Full."
    assert not plan(taken(0), n1=failed).status(HOSTS).failure


def test_one_snapshot_per_day_is_retained_within_the_smallest_budget():
    daily = [taken(day * DAY_S) for day in range(10)]
    assert plan(*daily, taken(60)).retained() == set(daily[:7])
    assert plan(*daily, n2=Holding(snapshots=(daily[0],), budget_bytes=35)).retained() == set(daily[:3])
    assert plan(*daily, budget_bytes=1).retained() == plan(*daily).retained(is_disk_low=True) == {daily[0]}


@pytest.mark.parametrize("worse", [{"missing": "jobs"}, {"is_empty": True}, {"host_ids": IDS}])
def test_last_good_snapshot_outlasts_incomplete_and_empty_ones_and_a_reinstalled_host(worse):
    good = taken(20 * DAY_S, host_ids=("a", "lost") if "host_ids" in worse else IDS)
    later = [taken(day * DAY_S, **worse) for day in range(20)]
    assert plan(good, *later, budget_bytes=1).retained() == {good, later[0]}


def test_older_snapshot_stays_until_the_newest_has_a_second_copy():
    older, newest = taken(DAY_S), taken(HOUR_S)
    uncopied = plan(older, newest, budget_bytes=1, n2=Holding(snapshots=(older,)))
    assert uncopied.retained() == {older, newest}
    assert not uncopied.status(HOSTS).has_other_copy


def test_snapshots_of_an_earlier_installation_stay_unless_they_are_empty():
    earlier = taken(400 * DAY_S, host_ids=("earlier",))
    assert plan(earlier, taken(5, host_ids=("alone",), is_empty=True), taken(0)).retained() == {earlier, taken(0)}
    assert plan(earlier).status(HOSTS).last_good_unix_s is None


def test_large_disk_needs_less_than_a_tenth_free():
    assert spare_bytes(20 << 30, 1 << 30) < 0 < spare_bytes(10 << 40, 11 << 30)


def test_snapshot_lacks_another_copy_on_one_disk_or_after_the_time_to_copy_it():
    def has_other_copy(snapshots: SnapshotPlan) -> tuple[bool, bool]:
        return snapshots.status(["n1"]).has_other_copy, snapshots.status(HOSTS).has_other_copy

    assert has_other_copy(plan()) == (False, True)
    assert has_other_copy(plan(taken(HOUR_S))) == (False, True)
    assert has_other_copy(plan(taken(60), n2=Holding())) == (False, True)
    assert has_other_copy(plan(taken(HOUR_S), n2=Holding())) == (False, False)
