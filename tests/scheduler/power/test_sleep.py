"""The decisions about sleeping hosts, on six schedulers with one core each. n1 is the home and never sleeps."""

import dataclasses
from collections import Counter

import pytest
from msgspec.structs import replace

from scheduler.model.errors import InvalidSpec
from scheduler.model.events import CancelJob, DeployService, Drain, EnsureSite, SetAccepting, SetSetting
from scheduler.model.job import Constraint, JobKind, JobSpec, Operator, State
from scheduler.model.power import PlanPower, PowerRequest, PowerState
from scheduler.model.resources import Resources
from scheduler.model.settings import AnySetting, Licence, Partition, Power, Preemption, PreemptMode, Reservation, User
from scheduler.model.spec.deploy import Deploy
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.queueing import After, Dependency, Queueing
from scheduler.power.controller import ABSENCE_S
from scheduler.queue.wakes import WakePlan
from tests.scheduler.cluster import MIB, SPEC, Cluster, plan
from tests.scheduler.sites.harness import site
from tests.sim.power_world import SETTING, PowerWorld, power_plan

WHOLE_HOST = replace(SPEC, request=Resources(1000, 64 * MIB), time_limit_s=1000.0)
SERVICE = JobSpec("web", ("serve",), Resources(100, 64 * MIB), kind=JobKind.SERVICE)
SETTLE_S = 15.0


class SleepingCluster(Cluster):
    """Tasks run until their time limit."""

    world: PowerWorld

    def __init__(self, **fields: object) -> None:
        calm = dataclasses.replace(plan(6, run_mean_s=1e9), homes=("n1",), fault_phase_s=0.0)
        self.world = PowerWorld(calm, replace(SETTING, **fields))
        self.world.begin()
        self.run(SETTLE_S)

    @property
    def awake(self) -> str:
        return " ".join(name for name, state in self.world.states().items() if state is PowerState.AWAKE)

    @property
    def starts(self) -> int:
        return self.world.seen[PowerState.STARTING]

    def send(self, event) -> None:
        self.world.hosts["n1"].post(event)

    def set(self, name: str, value: AnySetting) -> None:
        self.send(SetSetting(name, value, self.unix_s))

    @property
    def unix_s(self) -> float:
        return self.world.hosts["n1"].unix()

    def state(self, job: int) -> State:
        return self.agent("n1").job(job).state

    def explain(self, job: int):
        return self.agent("n1").explain(job, self.world.hosts["n1"].clock())


def gang(nodes: int, **fields: object) -> JobSpec:
    return replace(WHOLE_HOST, gang=Gang(nodes=nodes), **fields)


@pytest.mark.parametrize(
    ("fields", "awake"),
    [
        ({}, ""),
        ({"idle_s": 60.0}, "n2 n3 n4 n5 n6"),
        ({"spare": {"cpu": 2.5}}, "n2 n3"),
        ({"spare": {"nodes": 2}}, "n2"),
        ({"excluded_nodes": ("n5",)}, "n5"),
    ],
)
def test_idle_hosts_sleep_unless_the_setting_keeps_them(fields, awake):
    assert SleepingCluster(**fields).awake == awake


def test_host_wakes_to_restore_the_spare_capacity():
    cluster = SleepingCluster(spare={"cpu": 1})
    cluster.submit("n1", WHOLE_HOST)
    cluster.run(SETTLE_S)
    assert (cluster.awake, cluster.starts) == ("n2", 1)


def test_gang_wakes_the_fewest_hosts_and_explain_names_them():
    cluster = SleepingCluster()
    assert not cluster.agent("n1").warnings("user", gang(6), cluster.world.hosts["n1"].clock())
    job = cluster.submit("n1", gang(3))
    while not cluster.starts:
        cluster.run(0.1)
    cluster.run(1.0)
    explanation = cluster.explain(job)
    assert "2 nodes starting up: n2, n3" in explanation.summary
    assert not explanation.unschedulable
    cluster.run(SETTLE_S)
    assert (cluster.state(job), cluster.awake, cluster.starts) == (State.RUNNING, "n2 n3", 2)
    assert 1 <= cluster.world.records["n2"].boot_s < SETTING.boot_timeout_s


@pytest.mark.parametrize("cause", ["job", "operator"])
def test_start_rate_limits_the_starts_of_each_minute(cause):
    cluster = SleepingCluster(start_rate=2)
    cluster.set("power/default", replace(SETTING, start_rate=2, idle_s=1000.0))
    if cause == "job":
        cluster.submit("n1", gang(6))
    else:
        cluster.world.operate(list(cluster.world.states()), PowerRequest.WAKE)
    starts = []
    for _ in range(3):
        cluster.run(55.0)
        starts.append(cluster.starts)
    assert starts == [2, 4, 5]


def test_new_leader_counts_a_start_whose_boot_is_over():
    cluster = SleepingCluster(start_rate=1)
    cluster.set("power/default", replace(SETTING, start_rate=1, idle_s=1000.0))
    cluster.world.operate(["n5", "n6"], PowerRequest.WAKE)
    cluster.run(20.0)
    assert cluster.awake in ("n5", "n6")
    cluster.agent("n1")._parts.power._controller._recent_starts.clear()
    cluster.agent("n1")._parts.power._controller.clear()
    cluster.run(30.0)
    assert cluster.starts == 1
    cluster.run(60.0)
    assert cluster.starts == 2


def test_small_jobs_share_the_hosts_that_they_wake():
    cluster = SleepingCluster()
    jobs = [cluster.submit("n1", replace(SPEC, time_limit_s=1000.0 + number)) for number in range(10)]
    cluster.run(SETTLE_S)
    assert {cluster.state(job) for job in jobs} == {State.RUNNING}
    assert cluster.starts == 2


def on(*names: str, spec: JobSpec = WHOLE_HOST) -> JobSpec:
    return replace(spec, constraints=(Constraint("node", Operator.IN, names),))


def test_long_queue_for_a_busy_host_blocks_no_other_wake():
    cluster = SleepingCluster()
    for number in range(260):
        cluster.submit("n1", on("n1", spec=replace(WHOLE_HOST, request=Resources(1000, (64 + number) * MIB))))
    job = cluster.submit("n1", WHOLE_HOST)
    cluster.run(8.0)
    assert (cluster.state(job), cluster.starts) == (State.RUNNING, 1)


def test_plan_skips_requests_that_are_larger_than_one_that_must_wait(monkeypatch):
    def count_search(plan, *arguments):
        searches[plan] += 1
        return place_tasks(plan, *arguments)

    searches = Counter()
    place_tasks = WakePlan._place_tasks
    monkeypatch.setattr(WakePlan, "_place_tasks", count_search)
    cluster = SleepingCluster()
    for number in range(30):
        cluster.submit("n1", replace(WHOLE_HOST, request=Resources(1000, (64 + number) * MIB)))
    cluster.run(3.0)
    assert (cluster.starts, max(searches.values())) == (5, 6)


def test_all_hosts_for_a_queue_start_together():
    cluster = SleepingCluster()
    for number in range(5):
        cluster.submit("n1", replace(WHOLE_HOST, time_limit_s=1000.0 + number % 2))
    while not cluster.starts:
        cluster.run(0.1)
    assert cluster.starts == 4


def test_job_behind_a_larger_one_that_must_wait_wakes_a_host():
    cluster = SleepingCluster()
    cluster.submit("n1", WHOLE_HOST)
    cluster.submit("n1", gang(6))
    long = cluster.submit("n1", replace(WHOLE_HOST, time_limit_s=5000.0))
    short = cluster.submit("n1", replace(WHOLE_HOST, time_limit_s=100.0))
    cluster.run(SETTLE_S)
    assert (cluster.state(long), cluster.state(short), cluster.starts) == (State.PENDING, State.RUNNING, 1)


def test_only_hosts_that_meet_the_constraints_wake():
    cluster = SleepingCluster()
    cluster.submit("n1", replace(SPEC, constraints=(Constraint("node", Operator.IN, ("n5",)),)))
    cluster.run(SETTLE_S)
    assert cluster.awake == "n5"


def test_blocked_and_impossible_jobs_wake_no_host():
    cluster = SleepingCluster()
    first = cluster.submit("n1", WHOLE_HOST)
    cluster.submit("n1", replace(WHOLE_HOST, queueing=Queueing(hold=True)))
    cluster.submit("n1", replace(WHOLE_HOST, queueing=Queueing(after=(Dependency(kind=After.ANY, job=first),))))
    too_large = cluster.submit("n1", gang(7))
    cluster.run(SETTLE_S)
    assert cluster.starts == 0
    assert cluster.explain(too_large).unschedulable


def test_queued_jobs_wake_only_the_hosts_that_their_quota_allows():
    cluster = SleepingCluster()
    cluster.set("user/user", User(running_jobs_max=3))
    for number in range(6):
        cluster.submit("n1", replace(WHOLE_HOST, time_limit_s=1000.0 + number))
    cluster.run(SETTLE_S)
    assert cluster.starts == 2


def test_gang_reserves_sleeping_hosts_and_wakes_them_one_boot_time_ahead():
    cluster = SleepingCluster()
    cluster.world.operate(["n2"], PowerRequest.WAKE)  # This measures the boot time.
    cluster.run(2 * SETTLE_S)
    cluster.submit("n1", replace(WHOLE_HOST, time_limit_s=40.0))
    wide = cluster.submit("n1", gang(6))
    long = cluster.submit("n1", WHOLE_HOST)
    cluster.run(25.0)
    assert cluster.starts == 1
    cluster.run(14.5)
    assert cluster.starts == 6
    cluster.run(6.0)
    assert (cluster.state(wide), cluster.state(long)) == (State.RUNNING, State.PENDING)


def test_host_that_does_not_return_is_replaced_and_tried_again():
    cluster = SleepingCluster(retry_s=20.0)
    cluster.world.broken.add("n2")
    job = cluster.submit("n1", gang(2))
    cluster.run(SETTING.boot_timeout_s + 10)
    assert (cluster.state(job), cluster.awake) == (State.RUNNING, "n3")
    assert cluster.world.records["n2"].error == "its agent was not ready within 12s"
    assert "1 node failed to start: n2" in cluster.explain(cluster.submit("n1", gang(6))).summary
    cluster.world.broken.clear()
    cluster.run(20.0)
    assert not cluster.world.records["n2"].error


def with_host_that_stays_on(**fields: object) -> SleepingCluster:
    cluster = SleepingCluster(idle_s=1000.0, **fields)
    cluster.world.broken.add("n2")
    cluster.world.operate(["n2"], PowerRequest.SLEEP)
    cluster.run(SETTLE_S)
    cluster.world.broken.clear()
    assert "still running" in cluster.world.records["n2"].error
    return cluster


@pytest.mark.parametrize("cause", ["retry", "operator", "shutdown"])
def test_host_that_stays_on_is_closed_until_it_is_safe(cause):
    cluster = with_host_that_stays_on(retry_s=60.0)
    job = cluster.submit("n1", on("n2"))
    cluster.run(SETTLE_S)
    assert (cluster.state(job), cluster.starts, cluster.world.records["n2"].slept_s < 2) == (State.PENDING, 0, True)
    if cause == "operator":
        cluster.world.operate(["n2"], PowerRequest.WAKE)
    elif cause == "shutdown":
        cluster.world.hosts["n2"].lose_power()
    cluster.run(50.0 if cause == "retry" else 25.0)
    assert (cluster.state(job), bool(cluster.world.records["n2"].error)) == (State.RUNNING, cause == "retry")


def test_host_that_stays_on_is_switched_off_again_on_request():
    cluster = with_host_that_stays_on(retry_s=1000.0)
    cluster.world.operate(["n2"], PowerRequest.SLEEP)
    cluster.run(SETTLE_S)
    assert (cluster.world.hosts["n2"].up, cluster.world.records["n2"].error) == (False, "")


@pytest.mark.parametrize("is_cordoned", [False, True])
def test_host_that_goes_off_after_it_has_opened_again_is_switched_on(is_cordoned):
    cluster = with_host_that_stays_on()
    cluster.world.hosts["n2"].post(SetAccepting(not is_cordoned))
    cluster.run(SETTLE_S)
    assert "n2" in cluster.awake
    cluster.world.hosts["n2"].lose_power()
    cluster.run(60.0)
    assert cluster.world.hosts["n2"].up != is_cordoned


@pytest.mark.parametrize("has_stayed_on", [False, True])
def test_failed_host_is_switched_on_only_if_an_off_program_may_be_the_cause(has_stayed_on):
    cluster = with_host_that_stays_on()
    cluster.run(SETTLE_S)
    if not has_stayed_on:
        cluster.world.operate(["n2"], PowerRequest.WAKE)  # This acknowledges the failure.
    cluster.run(SETTLE_S)
    assert ("n2" in cluster.awake, cluster.starts) == (True, 0)
    cluster.world.hosts["n2"].lose_power()
    cluster.run(60.0)
    assert cluster.starts == has_stayed_on


def test_host_that_goes_off_late_stays_off_if_sleep_is_disabled():
    cluster = with_host_that_stays_on()
    cluster.set("power/default", replace(SETTING, enabled=False))
    cluster.run(SETTLE_S)
    assert "n2" in cluster.awake
    cluster.world.hosts["n2"].lose_power()
    cluster.run(60.0)
    assert cluster.starts == 0


def interrupt_leadership(cluster: SleepingCluster) -> None:
    """Make the leader skip one plan, as it does while another node leads."""
    assert cluster.agent("n1").leader == "n1"
    cluster.send(PlanPower(cluster.unix_s, can_switch=False))


def test_node_that_leads_again_restarts_the_idle_times():
    cluster = SleepingCluster(idle_s=30.0)
    interrupt_leadership(cluster)
    cluster.run(25.0)
    assert cluster.awake == "n2 n3 n4 n5 n6"


def test_node_that_leads_again_restarts_the_wait_for_an_off_program():
    cluster = SleepingCluster(stop_timeout_s=30.0)
    interrupt_leadership(cluster)
    cluster.run(29.0)
    assert set(cluster.world.states().values()) == {PowerState.STOPPING}


def test_node_that_leads_again_restarts_the_wait_for_an_absent_agent():
    cluster = SleepingCluster(enabled=False)
    cluster.world.hosts["n2"].lose_power()
    cluster.run(SETTLE_S)
    cluster.world.operate(["n2"], PowerRequest.REBOOT)
    cluster.run(ABSENCE_S - 5)
    interrupt_leadership(cluster)
    cluster.run(ABSENCE_S - 5)
    assert cluster.world.records["n2"].request is PowerRequest.REBOOT


def test_node_that_leads_again_repeats_the_on_program():
    cluster = SleepingCluster()
    cluster.world.broken.add("n2")
    cluster.world.operate(["n2"], PowerRequest.WAKE)
    cluster.run(3.0)
    cluster.world.broken.clear()
    interrupt_leadership(cluster)
    cluster.run(7.0)
    assert cluster.world.hosts["n2"].up


def test_wake_request_does_not_open_a_host_before_the_deadline_of_its_off_program():
    cluster = SleepingCluster(idle_s=1000.0, stop_timeout_s=20.0)
    cluster.world.broken.add("n2")
    cluster.world.operate(["n2"], PowerRequest.SLEEP)
    cluster.run(5.0)
    cluster.world.operate(["n2"], PowerRequest.WAKE)
    cluster.run(14.0)
    assert cluster.world.states()["n2"] is PowerState.STOPPING
    cluster.run(SETTLE_S)
    assert "n2" in cluster.awake


def test_rolling_reboot_reports_and_skips_a_failed_host():
    cluster = SleepingCluster(enabled=False)
    cluster.world.hosts["n2"].lose_power()
    cluster.world.operate(["n2", "n3"], PowerRequest.REBOOT)
    cluster.run(60.0)
    assert cluster.world.records["n2"].error == "it was not rebooted, because its agent is unreachable"
    assert (cluster.world.hosts["n2"].up, cluster.world.hosts["n3"].boot_epoch) == (False, 2)


def test_explanation_for_a_sleeping_cordoned_host_advises_no_wake():
    cluster = SleepingCluster(idle_s=1000.0)
    cluster.world.hosts["n2"].post(SetAccepting(False))
    cluster.world.operate(["n2"], PowerRequest.SLEEP)
    cluster.run(SETTLE_S)
    job = cluster.submit("n1", on("n2"))
    cluster.run(2.0)
    summary = cluster.explain(job).summary
    assert ("1 node cordoned" in summary, "wake" in summary) == (True, False), summary


def test_failed_start_of_a_cordoned_host_is_not_retried():
    cluster = SleepingCluster(idle_s=1000.0)
    cluster.world.hosts["n2"].post(SetAccepting(False))
    cluster.world.operate(["n2"], PowerRequest.SLEEP)
    cluster.run(SETTLE_S)
    cluster.world.broken.add("n2")
    cluster.world.operate(["n2"], PowerRequest.WAKE)
    cluster.run(60.0)
    assert (cluster.world.states()["n2"], cluster.starts) == (PowerState.FAILED, 1)


def test_maintenance_reservation_wakes_no_host():
    cluster = SleepingCluster()
    for name, user in (("n4", "root"), ("n5", "ana")):
        cluster.set(f"reservation/{user}", Reservation(nodes=(name,), start_unix_s=1.0, end_unix_s=2e9, users=(user,)))
    cluster.run(SETTLE_S)
    assert cluster.awake == "n5"
    assert (
        cluster.agent("n1").reasons_to_stay_awake(cluster.world.hosts["n1"].clock())["n5"] == "reservation ana needs it"
    )


def test_short_jobs_do_not_keep_all_hosts_awake():
    cluster = SleepingCluster(idle_s=20.0)
    for _ in range(30):
        cluster.submit("n1", replace(WHOLE_HOST, time_limit_s=1.5))
        cluster.run(1.0)
    assert cluster.awake == "n2"


def test_reservation_wakes_its_hosts_and_keeps_them_awake():
    cluster = SleepingCluster()
    start_unix_s = cluster.unix_s + 200
    cluster.set(
        "reservation/r", Reservation(nodes=("n4",), start_unix_s=start_unix_s, end_unix_s=2e9, users=("other",))
    )
    cluster.run(10.0)
    assert cluster.awake == ""
    cluster.run(40.0)  # The boot time is assumed to be three minutes.
    assert cluster.starts >= 1
    cluster.run(start_unix_s - cluster.unix_s)
    assert cluster.awake == "n4"


def test_service_and_site_wake_hosts():
    cluster = SleepingCluster()
    cluster.submit("n1", WHOLE_HOST)
    cluster.send(EnsureSite(site()))
    cluster.run(8.0)
    assert cluster.awake == "n2"
    cluster.send(DeployService("ana", "web", replace(SERVICE, request=WHOLE_HOST.request), 1, None, cluster.unix_s))
    cluster.run(8.0)
    assert "n3" in cluster.awake


def test_global_service_neither_wakes_hosts_nor_keeps_them_awake():
    cluster = SleepingCluster(idle_s=30.0)
    cluster.send(DeployService("ana", "web", replace(SERVICE, deploy=Deploy(is_global=True)), 1, None, cluster.unix_s))
    cluster.run(10.0)
    assert all(host.containers for host in cluster.world.hosts.values())
    cluster.run(60.0)
    assert set(cluster.world.states().values()) == {PowerState.ASLEEP}
    assert cluster.starts == 0


def test_rolling_reboot_waits_for_tasks_and_halts_at_a_host_that_does_not_return():
    cluster = SleepingCluster(enabled=False, retry_s=1000.0)
    job = cluster.submit("n1", replace(WHOLE_HOST, constraints=(Constraint("node", Operator.IN, ("n2",)),)))
    cluster.run(1.0)
    cluster.world.operate(["n4", "n3", "n2"], PowerRequest.REBOOT)
    cluster.run(SETTLE_S)
    assert (cluster.world.states()["n2"], cluster.awake) == (PowerState.DRAINING, "n3 n4 n5 n6")
    cluster.send(CancelJob(job, cluster.unix_s))
    while cluster.world.states()["n3"] is not PowerState.STOPPING or cluster.world.hosts["n3"].up:
        cluster.run(0.2)
    cluster.world.broken.add("n3")
    cluster.run(2 * SETTLE_S)
    assert [cluster.world.hosts[name].boot_epoch for name in ("n2", "n3", "n4")] == [2, 1, 1]
    assert cluster.world.states()["n3"] is PowerState.FAILED


def test_cordoned_host_that_sleeps_is_not_woken_and_keeps_its_cordon():
    cluster = SleepingCluster(idle_s=1000.0)
    cluster.world.hosts["n2"].post(SetAccepting(False))
    cluster.world.operate(["n2"], PowerRequest.SLEEP)
    cluster.submit("n1", gang(6))
    cluster.run(2 * SETTLE_S)
    assert cluster.world.states()["n2"] is PowerState.ASLEEP
    cluster.world.operate(["n2"], PowerRequest.WAKE)
    cluster.run(SETTLE_S)
    assert cluster.agent("n2").cordon() is not None


def test_restarted_leader_knows_the_sleeping_hosts_from_their_records():
    cluster = SleepingCluster()
    cluster.world.hosts["n1"].crash()
    cluster.world.hosts["n1"].start()
    cluster.run(2.0)
    job = cluster.submit("n1", gang(6))
    cluster.run(SETTLE_S)
    assert cluster.state(job) is State.RUNNING


def test_setting_refuses_references_that_would_have_no_effect():
    cluster = SleepingCluster()
    with pytest.raises(InvalidSpec, match="rebalance_moves_per_hour"):
        cluster.set("power/default", Power(pack=True))
    with pytest.raises(InvalidSpec, match="Create partition/b first"):
        cluster.set("power/default", Power(excluded_partitions=("b",)))
    cluster.set("partition/b", Partition(constraints=(Constraint("zone", Operator.IN, ("b",)),)))
    cluster.set("power/default", replace(SETTING, excluded_partitions=("b",)))
    cluster.run(SETTLE_S)
    assert cluster.awake == "n2 n4 n6"


@pytest.mark.slow
@pytest.mark.parametrize("seed", [2, 3, 46])
def test_no_job_is_lost_and_no_host_with_a_task_is_switched_off(seed):
    world = PowerWorld(power_plan(seed))
    world.run()
    assert not world.checks.violations
    assert world.seen[PowerState.ASLEEP]


def running(cluster: SleepingCluster) -> list[str]:
    """Return the host of each running container."""
    hosts = cluster.world.hosts.values()
    return [host.name for host in hosts for container in host.containers.values() if container.result is None]


def counts_over(cluster: SleepingCluster, seconds: int) -> set[int]:
    counts = set()
    for _ in range(seconds * 5):
        cluster.run(0.2)
        counts.add(len(running(cluster)))
    return counts


def with_service(**fields: object) -> tuple[SleepingCluster, JobSpec]:
    """Return a cluster whose only awake host is full with a service. A boot takes 8 seconds."""
    cluster = SleepingCluster()
    cluster.world.boot_s = 8.0
    cluster.set("licence/solver", Licence(count=1))
    spec = replace(SERVICE, request=WHOLE_HOST.request, stop_grace_s=0.5, **fields)
    cluster.send(DeployService("ana", "web", spec, 1, None, cluster.unix_s))
    cluster.run(8.0)
    assert (running(cluster), cluster.starts) == (["n1"], 0)
    return cluster, spec


def test_drain_starts_the_replacement_on_a_woken_host_before_it_stops_a_service():
    cluster, _ = with_service()
    assert not cluster.agent("n1").stranded_services(cluster.world.hosts["n1"].clock())
    cluster.send(Drain(None, cluster.unix_s))
    assert 0 not in counts_over(cluster, 25)
    assert (running(cluster), cluster.starts) == (["n2"], 1)


def test_service_that_cannot_overlap_runs_until_the_host_is_awake():
    cluster, _ = with_service(queueing=Queueing(licences={"solver": 1}))
    cluster.send(Drain(None, cluster.unix_s))
    assert counts_over(cluster, 8) == {1}
    assert 2 not in counts_over(cluster, 15)
    assert running(cluster) == ["n2"]


def test_deadline_of_a_drain_ends_the_wait_for_a_boot():
    cluster, _ = with_service()
    cluster.send(Drain(2.0, cluster.unix_s))
    cluster.run(8.0)
    assert "n1" not in running(cluster)


def test_update_starts_the_new_version_on_a_woken_host_before_it_stops_the_old_one():
    cluster, spec = with_service()
    cluster.send(DeployService("ana", "web", replace(spec, argv=("serve", "2")), 1, None, cluster.unix_s))
    assert counts_over(cluster, 30) == {1, 2}
    assert running(cluster) == ["n2"]


def test_update_that_stops_first_waits_for_the_only_host_that_suits_it():
    cluster, spec = with_service(deploy=Deploy(stop_first=True))
    cluster.send(DeployService("ana", "web", on("n4", spec=spec), 1, None, cluster.unix_s))
    assert counts_over(cluster, 8) == {1}
    cluster.run(SETTLE_S)
    assert running(cluster) == ["n4"]


@pytest.mark.parametrize(
    ("fields", "is_broken", "preempts"), [({}, False, False), ({"patience_s": 2.0}, False, True), ({}, True, True)]
)
def test_job_preempts_only_if_it_may_not_wait_for_a_sleeping_host(fields, is_broken, preempts):
    cluster = SleepingCluster(boot_timeout_s=1000.0)
    cluster.world.boot_s = 15.0
    cluster.world.operate(["n2"], PowerRequest.WAKE)  # This measures the boot time.
    cluster.run(3 * SETTLE_S)
    cluster.world.broken = set(cluster.world.states()) if is_broken else set()
    cluster.set("preemption/default", Preemption(mode=PreemptMode.REQUEUE, run_min_s=0.0, **fields))
    cluster.set("partition/high", Partition(tier=5))
    cluster.submit("n1", replace(WHOLE_HOST, stop_grace_s=0.5))
    cluster.run(2.0)
    urgent = cluster.submit("n1", replace(WHOLE_HOST, queueing=Queueing(partition="high")))
    cluster.run(65.0)
    assert cluster.state(urgent) is State.RUNNING
    assert any(id_.job == urgent for id_ in cluster.world.hosts["n1"].containers) == preempts
