"""Tests for merging cluster settings between nodes, and for their effect on jobs, limits and licences."""

import copy
import random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from scheduler.model.errors import InvalidSpec
from scheduler.model.events import SetAccepting, SetSetting, SubmitJob
from scheduler.model.job import ArrayRange, Constraint, JobKind, JobSpec, OnLost, Operator, State
from scheduler.model.settings import (
    Account,
    AnySetting,
    Licence,
    Partition,
    Preemption,
    Ranking,
    Reservation,
    SettingEntry,
    User,
)
from scheduler.model.spec.queueing import Queueing
from scheduler.settings.store import ClusterSettings
from tests.scheduler.cluster import SPEC, Cluster

NOW = 1_700_000_000.0
NAMES = ("licence/a", "licence/b", "user/ana")
values = st.one_of(st.none(), st.integers(0, 5))


def entry(name: str, version: int, author: int, number: int | None) -> SettingEntry:
    # An author never writes the same version twice, so the version and the author determine the value.
    value: AnySetting | None = None
    if number is not None:
        value = Licence(count=number) if name.startswith("licence") else User(resources_max={"tasks": number})
    return SettingEntry(name, version, author, value, NOW + 100 if value is None else 0.0)


entries = st.builds(
    lambda name, version, author: entry(name, version, author, (version * 7 + author) % 5 or None),
    st.sampled_from(NAMES),
    st.integers(1, 5),
    st.integers(1, 3),
)


@given(st.lists(entries, max_size=30), st.integers(0, 1000))
def test_merge_is_order_independent_and_idempotent(heard: list[SettingEntry], seed: int) -> None:
    first = ClusterSettings()
    second = ClusterSettings()
    first.merge(heard, NOW)
    shuffled = heard * 2
    random.Random(seed).shuffle(shuffled)
    for entry in shuffled:
        second.merge([entry], NOW)
    assert {entry.name: entry for entry in first.entries()} == {entry.name: entry for entry in second.entries()}
    assert first.digest == second.digest


@given(st.lists(entries, max_size=10), st.lists(entries, max_size=10))
def test_digests_are_equal_exactly_when_settings_are_equal(left: list[SettingEntry], right: list[SettingEntry]) -> None:
    first = ClusterSettings()
    second = ClusterSettings()
    first.merge(left, NOW)
    second.merge(right, NOW)
    same = {entry.name: entry for entry in first.entries()} == {entry.name: entry for entry in second.entries()}
    assert same == (first.digest == second.digest)


def test_older_copy_does_not_resurrect_deleted_setting() -> None:
    old = ClusterSettings()
    settings = ClusterSettings()
    written = settings.new_entry("licence/a", Licence(count=3), 1, NOW)
    old.merge([written], NOW)
    settings.merge([written], NOW)
    settings.merge([settings.new_entry("licence/a", None, 2, NOW)], NOW)
    settings.merge(old.entries(), NOW)
    assert settings.get(Licence, "a") is None
    assert settings.drop_expired(NOW + 40 * 86_400) == ["licence/a"]


@pytest.mark.parametrize(
    ("name", "value", "field"),
    [
        ("thing/a", Licence(count=1), "kind"),
        ("user/a", Licence(count=1), "kind"),
        ("licence/", Licence(count=1), "name"),
        ("licence/*", Licence(count=1), "name"),
        ("licence/a", Licence(count=-1), "count"),
        ("account/a", Account(shares=0), "shares"),
        ("user/a", User(resources_max={"tasks": -1}), "resources_max.tasks"),
        ("partition/a", Partition(time_limit_max_s=5, time_limit_default_s=9), "time_limit_default_s"),
        ("reservation/a", Reservation(nodes=("n1",), start_unix_s=5, end_unix_s=4, users=("a",)), "end_unix_s"),
        ("reservation/a", Reservation(nodes=("n1",), start_unix_s=5, end_unix_s=9), "users"),
        ("ranking/mine", Ranking(), "name"),
        ("partition/a", Partition(tier=-1), "tier"),
        ("preemption/mine", Preemption(), "name"),
        ("preemption/default", Preemption(run_min_s=-1), "run_min_s"),
        ("preemption/default", Preemption(times_max=-1), "times_max"),
        ("ranking/default", Ranking(half_life_s=1), "half_life_s"),
    ],
)
def test_invalid_setting_is_rejected_with_field_name(name: str, value: AnySetting, field: str) -> None:
    with pytest.raises(InvalidSpec) as refusal:
        ClusterSettings().new_entry(name, value, 1, NOW)
    assert refusal.value.field == field


# --- Settings in a simulated cluster


def set_setting(cluster: Cluster, node: str, name: str, value: AnySetting | None) -> None:
    host = cluster.world.hosts[node]
    host.request(SetSetting(name, value, host.unix()), lambda _: None)
    cluster.run(2)


def queued(array: int = 1, **queueing: object) -> JobSpec:
    return msgspec.structs.replace(SPEC, array=ArrayRange(0, array - 1), queueing=Queueing(**queueing))


def running(cluster: Cluster, *jobs: int) -> int:
    return sum(cluster.agent(f"n{job % 1000}").job(job).counts[State.RUNNING] for job in jobs)


def test_change_reaches_offline_node_and_survives_restarts() -> None:
    cluster = Cluster()
    cluster.world.hosts["n3"].crash()
    cluster.run(5)
    set_setting(cluster, "n1", "licence/matlab", Licence(count=2))
    set_setting(cluster, "n2", "user/ana", User(resources_max={"tasks": 3}))
    cluster.world.hosts["n3"].start()
    cluster.run(10)
    for _ in range(2):
        for name in ("n1", "n2", "n3"):
            assert [key for key, _ in cluster.agent(name).settings()] == ["licence/matlab", "user/ana"]
            cluster.world.hosts[name].crash()
            cluster.world.hosts[name].start()
        cluster.run(5)


def test_change_on_node_that_just_lost_its_ledger_wins() -> None:
    cluster = Cluster()
    for count in (1, 2, 3):
        set_setting(cluster, "n2", "licence/matlab", Licence(count=count))
    lost = cluster.world.hosts["n2"]
    lost.lose_power()
    lost.lose_disk()
    cluster.run(5)
    lost.power_on()
    set_setting(cluster, "n2", "licence/matlab", Licence(count=4))
    cluster.run(30)
    reported = [dict(cluster.agent(name).settings())["licence/matlab"] for name in ("n1", "n2", "n3")]
    assert reported == [Licence(count=4)] * 3


def test_licences_are_counted_across_homes_and_do_not_block_other_jobs() -> None:
    cluster = Cluster(run_mean_s=20.0)
    set_setting(cluster, "n1", "licence/matlab", Licence(count=3))
    jobs = [cluster.submit(f"n{home}", queued(4, licences={"matlab": 1})) for home in (1, 2, 3)]
    peak = 0
    for _ in range(100):
        cluster.run(0.5)
        peak = max(peak, running(cluster, *jobs))
        assert running(cluster, *jobs) <= 3
    assert peak == 3
    waiting = next(job for job in jobs if cluster.agent(f"n{job % 1000}").job(job).counts[State.PENDING])
    assert "licence matlab" in cluster.agent(f"n{waiting % 1000}").explain(waiting).summary
    other = cluster.submit("n2")
    cluster.run(1)
    assert running(cluster, other) == 1


def test_unknown_licence_is_rejected_and_higher_count_starts_more_tasks() -> None:
    cluster = Cluster(run_mean_s=5000.0)
    host = cluster.world.hosts["n1"]
    assert host.agent is not None
    with pytest.raises(InvalidSpec, match="Available licences: none"):
        cluster.agent("n1").validate_for("user", queued(licences={"matlab": 1}), host.unix())
    set_setting(cluster, "n1", "licence/matlab", Licence(count=1))
    job = cluster.submit("n3", queued(4, licences={"matlab": 1}))
    cluster.run(5)
    assert running(cluster, job) == 1
    set_setting(cluster, "n2", "licence/matlab", Licence(count=3))
    cluster.run(5)
    assert running(cluster, job) == 3


@pytest.mark.parametrize("name", ["user/user", "user/*"])
def test_user_task_limit_applies_across_homes(name: str) -> None:
    cluster = Cluster(run_mean_s=20.0)
    set_setting(cluster, "n2", name, User(resources_max={"tasks": 2}))
    jobs = [cluster.submit(f"n{home}", queued(3)) for home in (1, 2, 3)]
    for _ in range(60):
        cluster.run(0.5)
        assert running(cluster, *jobs) <= 2
    assert running(cluster, *jobs) == 2


def test_user_limit_survives_leader_failure() -> None:
    cluster = Cluster(nodes=4, run_mean_s=5000.0)
    set_setting(cluster, "n2", "user/user", User(resources_max={"cpu": 0.75}))
    job = cluster.submit("n3", queued(9))
    cluster.run(5)
    assert running(cluster, job) == 3
    cluster.world.hosts["n1"].crash()
    cluster.run(20)
    assert cluster.agent("n3").job(job).counts[State.RUNNING] == 3


def test_partition_applies_constraints_limits_and_defaults() -> None:
    cluster = Cluster(run_mean_s=5000.0)
    zone_b = (Constraint("zone", Operator.IN, ("b",)),)
    set_setting(cluster, "n1", "partition/b", Partition(constraints=zone_b, time_limit_max_s=600, users=("user",)))
    job = cluster.submit("n3", queued(partition="b"))
    cluster.run(1)
    view = cluster.agent("n3").job(job)
    assert (view.tasks[0].node, view.spec.time_limit_s) == ("n2", 600)
    now = cluster.world.hosts["n1"].unix()
    for owner, spec, field in (
        ("user", msgspec.structs.replace(queued(partition="b"), time_limit_s=601), "time_limit_s"),
        ("eve", queued(partition="b"), "queueing.partition"),
        ("user", queued(partition="c"), "queueing.partition"),
        ("user", queued(account="physics"), "queueing.account"),
    ):
        with pytest.raises(InvalidSpec) as refusal:
            cluster.agent("n1").validate_for(owner, spec, now)
        assert refusal.value.field == field


def test_jobs_in_closed_partition_wait_until_it_opens() -> None:
    cluster = Cluster(run_mean_s=5000.0)
    set_setting(cluster, "n1", "partition/p", Partition(open=False, default=True))
    job = cluster.submit("n2")
    cluster.run(1)
    assert "partition p is closed" in cluster.agent("n2").explain(job).summary
    set_setting(cluster, "n3", "partition/p", Partition())
    assert running(cluster, job) == 1


def test_reserved_nodes_are_kept_free_for_jobs_of_the_reservation() -> None:
    cluster = Cluster(run_mean_s=30.0)
    now = cluster.world.hosts["n1"].unix()
    value = Reservation(nodes=("n1", "n2"), start_unix_s=now + 60, end_unix_s=now + 160, users=("user",))
    set_setting(cluster, "n1", "reservation/night", value)
    endless = cluster.submit("n1", queued(4))
    short = cluster.submit("n2", msgspec.structs.replace(queued(4), time_limit_s=20.0))
    mine = cluster.submit("n3", queued(4, reservation="night"))
    cluster.run(1)
    assert {task.node for task in cluster.agent("n1").job(endless).tasks} == {"n3"}
    assert {task.node for task in cluster.agent("n2").job(short).tasks} <= {"n1", "n2"}
    assert "reservation night starts" in cluster.agent("n3").explain(mine).summary
    cluster.run(70)
    assert {task.node for task in cluster.agent("n3").job(mine).tasks} <= {"n1", "n2"}
    assert running(cluster, mine) > 0


SERVICE = msgspec.structs.replace(SPEC, kind=JobKind.SERVICE)
HOUR_S = 3600.0


def reserve(cluster: Cluster, nodes: tuple[str, ...], in_s: float, for_s: float) -> None:
    start_unix_s = cluster.world.hosts["n1"].unix() + in_s
    value = Reservation(nodes=nodes, start_unix_s=start_unix_s, end_unix_s=start_unix_s + for_s, users=("root",))
    set_setting(cluster, "n1", "reservation/maint", value)


def placements(cluster: Cluster, job: int) -> list[tuple[str, State]]:
    return [(task.node, task.state) for task in cluster.agent(f"n{job % 1000}").job(job).tasks]


def test_distant_reservation_does_not_block_jobs() -> None:
    cluster = Cluster(nodes=2, run_mean_s=1e6)
    reserve(cluster, ("n1", "n2"), 30 * 86_400, 2 * HOUR_S)
    jobs = [cluster.submit("n1", SERVICE), cluster.submit("n2", SERVICE), cluster.submit("n2")]
    cluster.run(1)
    assert running(cluster, *jobs) == 3


def test_service_migrates_without_downtime_when_reservation_begins() -> None:
    cluster = Cluster(nodes=3, run_mean_s=1e6)
    cluster.world.hosts["n3"].post(SetAccepting(False))
    cluster.run(1)
    reserve(cluster, ("n1", "n2"), 60, HOUR_S)
    service = cluster.submit("n1", SERVICE)
    batch = cluster.submit("n2", msgspec.structs.replace(SPEC, time_limit_s=30.0))
    cluster.run(40)
    ((node, state),) = placements(cluster, service)
    assert node in ("n1", "n2")
    assert state is State.RUNNING
    cluster.world.hosts["n3"].post(SetAccepting(True))
    for _ in range(100):
        cluster.run(0.5)
        containers = [container for host in cluster.world.hosts.values() for container in host.containers.values()]
        assert any(container.running and container.allocation.id.job == service for container in containers)
    assert placements(cluster, service) == [("n3", State.RUNNING)]
    assert batch


def test_service_stays_on_reserved_node_until_another_node_is_available() -> None:
    cluster = Cluster(nodes=2, run_mean_s=1e6)
    reserve(cluster, ("n1", "n2"), 20, HOUR_S)
    service = cluster.submit("n1", msgspec.structs.replace(SERVICE, on_lost=OnLost.SINGLE))
    cluster.run(60)
    ((node, state),) = placements(cluster, service)
    assert state is State.RUNNING
    other = "n2" if node == "n1" else "n1"
    reserve(cluster, (node,), -1, HOUR_S)
    cluster.run(30)
    assert placements(cluster, service) == [(other, State.RUNNING)]


def test_job_without_time_limit_is_planned_by_estimate_and_may_overrun_it() -> None:
    cluster = Cluster(nodes=1, run_mean_s=1e6, estimate_s=30.0)
    reserve(cluster, ("n1",), 40, 100)
    early = cluster.submit("n1")
    cluster.run(20)
    late = cluster.submit("n1")
    cluster.run(1)
    assert running(cluster, early, late) == 1
    reported = cluster.agent("n1").explain(late).summary
    assert "1 node reserved: n1, in reservation maint from " in reported
    assert "without a time limit is assumed to run for " in reported
    assert "capacity is free on" not in reported
    cluster.run(50)
    assert placements(cluster, early) == [("n1", State.RUNNING)]
    assert running(cluster, late) == 0
    cluster.run(100)
    assert running(cluster, early, late) == 2


def test_job_overlapping_reservation_waits_and_gets_suggested_time_limit() -> None:
    cluster = Cluster(nodes=2, run_mean_s=1e6)
    reserve(cluster, ("n1", "n2"), 3 * HOUR_S, HOUR_S)
    long = msgspec.structs.replace(SPEC, time_limit_s=6 * HOUR_S)
    pending_job = cluster.submit("n1", long)
    too_large = cluster.submit("n1", msgspec.structs.replace(long, request=SPEC.request * 1000))
    cluster.run(1)
    assert {job.id: (job.waits_for, job.why) for job in cluster.agent("n1").jobs()} == {
        pending_job: ("reservation", "its nodes are reserved as maint"),
        too_large: ("resources", ""),
    }
    reported = cluster.agent("n1").explain(pending_job).summary
    assert "time limit overlaps the reservation, but a time limit of 2h58m would fit" in reported
    fits = cluster.submit("n1", msgspec.structs.replace(SPEC, time_limit_s=2 * HOUR_S + 58 * 60))
    cluster.run(1)
    assert (running(cluster, fits), running(cluster, pending_job)) == (1, 0)


def test_forecast_starts_overlapping_job_after_the_reservation() -> None:
    cluster = Cluster(nodes=2, run_mean_s=1e6)
    reserve(cluster, ("n1", "n2"), 3 * HOUR_S, HOUR_S)
    long = msgspec.structs.replace(SPEC, time_limit_s=6 * HOUR_S)
    too_large = msgspec.structs.replace(long, request=SPEC.request * 1000)
    now = cluster.world.hosts["n1"].clock()
    starts = [cluster.agent("n1").forecast("ana", spec, now).start_in_s for spec in (long, too_large)]
    assert starts == [pytest.approx(4 * HOUR_S, abs=10), None]


def test_node_that_enforces_reservation_early_is_reported_and_skipped() -> None:
    cluster = Cluster(nodes=2, run_mean_s=1e6)
    reserve(cluster, ("n1",), 30 * 86_400, HOUR_S)
    admission = cluster.agent("n1")._parts.executor.admission
    admission._job_policy = copy.copy(admission._job_policy)  # imitate an older release
    admission._job_policy.reservations = copy.copy(admission._job_policy.reservations)
    admission._job_policy.reservations.refusal = lambda *_: "reserved as maint until 2027-01-31 10:00:00 UTC"
    jobs = [cluster.submit("n2", SERVICE) for _ in range(4)]
    cluster.run(10)
    assert [placements(cluster, job) for job in jobs] == [[("n2", State.RUNNING)]] * 4
    pending_job = cluster.submit("n2", SERVICE)
    cluster.run(10)
    assert "n1 could not run the task: reserved as maint until 2027" in cluster.agent("n2").explain(pending_job).summary


def test_reservation_rejects_unknown_node() -> None:
    cluster = Cluster(nodes=2)
    host = cluster.world.hosts["n1"]
    value = Reservation(nodes=("n1", "n22"), start_unix_s=host.unix(), end_unix_s=host.unix() + 9, users=("root",))
    with pytest.raises(InvalidSpec) as refusal:
        cluster.agent("n1").handle(host.clock(), SetSetting("reservation/maint", value, host.unix()))
    assert (refusal.value.field, refusal.value.value) == ("nodes", "n22")
    assert not cluster.agent("n1").settings()


def test_exclusive_task_runs_alone_and_is_not_starved() -> None:
    cluster = Cluster(nodes=2, run_mean_s=4.0)
    small = [cluster.submit("n1", msgspec.structs.replace(queued(40), time_limit_s=30.0)) for _ in range(2)]
    alone = cluster.submit("n2", msgspec.structs.replace(queued(2, exclusive=True), time_limit_s=30.0))
    seen = False
    for _ in range(400):
        cluster.run(0.5)
        for host in cluster.world.hosts.values():
            live = [container.allocation.id.job for container in host.containers.values() if container.result is None]
            if alone in live:
                seen = True
                assert live == [alone]
    assert seen
    assert all(cluster.agent(f"n{job % 1000}").job_state(job) is State.SUCCEEDED for job in (*small, alone))
    request = msgspec.structs.replace(SPEC.request, extra=(("whole-node", 1),))
    with pytest.raises(InvalidSpec, match=r"Use --exclusive \(queueing\.exclusive\)"):
        cluster.agent("n1").validate_for("user", msgspec.structs.replace(SPEC, request=request), 0.0)


def test_cluster_without_partitions_accepts_only_partition_all() -> None:
    cluster = Cluster()
    assert cluster.agent("n1").job(cluster.submit("n1", queued(partition="all"))).spec.queueing.partition == ""
    with pytest.raises(InvalidSpec, match="This cluster has no partitions"):
        cluster.agent("n1").handle(cluster.world.hosts["n1"].clock(), SubmitJob("user", queued(partition="gpu"), 0.0))
