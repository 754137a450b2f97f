"""Tests that state machines emit each notice once, in order and with its reason."""

import msgspec
import pytest

from scheduler import Scheduler
from scheduler.model.actions import Outcome
from scheduler.model.condition import Condition, GpuIdleness, HealthState
from scheduler.model.events import CancelJob, Drain, HoldJob, SetSetting
from scheduler.model.job import Constraint, JobKind, JobSpec, Operator
from scheduler.model.notice import Notice
from scheduler.model.settings import Partition
from scheduler.model.spec.queueing import Queueing
from tests.scheduler.cluster import SPEC, Cluster
from tests.scheduler.executor.health_check_cluster import HealthCheckCluster, checked_spec
from tests.scheduler.services.service_cluster import ServiceCluster

RecordedNotices = list[tuple[str, Notice]]


@pytest.fixture
def told(monkeypatch: pytest.MonkeyPatch) -> RecordedNotices:
    told: RecordedNotices = []
    finish = Scheduler._finish

    def finish_and_record(machine: Scheduler, fx: object) -> Outcome:
        outcome = finish(machine, fx)  # type: ignore[arg-type]
        told.extend((machine.node, notice) for notice in outcome.notices)
        return outcome

    monkeypatch.setattr(Scheduler, "_finish", finish_and_record)
    return told


def notice_kinds(job: int, recorded: RecordedNotices) -> list[str]:
    return [notice.kind for _, notice in recorded if notice.job == job]


def test_home_emits_job_lifecycle_notices_in_order(told: RecordedNotices) -> None:
    cluster = Cluster()
    job = cluster.submit("n2")
    cluster.run(30)
    assert notice_kinds(job, told) == ["job.submitted", "task.placed", "task.started", "task.ended"]
    assert {node for node, notice in told if notice.job == job} == {"n2"}
    last = told[-1][1]
    assert (last.state, last.exit_code, last.owner, last.tasks) == ("succeeded", 0, "user", ((0, 0),))


def test_unhealthy_service_emits_check_output_and_restart(told: RecordedNotices) -> None:
    cluster = HealthCheckCluster()
    job = cluster.submit("n2", checked_spec(JobKind.SERVICE))
    cluster.run(1.0)
    cluster.report_condition(job, Condition(health=HealthState.HEALTHY))
    cluster.report_condition(job, Condition(health=HealthState.UNHEALTHY, why="connection refused"))
    cluster.run(60.0)
    assert notice_kinds(job, told)[3:] == [
        "task.healthy", "task.unhealthy", "task.restarted", "task.placed", "task.started",
    ]  # fmt: skip
    assert [notice.text for _, notice in told if notice.kind == "task.unhealthy"] == ["unhealthy: connection refused"]
    (restart,) = [notice for _, notice in told if notice.kind == "task.restarted"]
    assert restart.text.startswith(f"attempt ended on {restart.node}: ")


def test_restarted_home_does_not_repeat_notices_for_running_tasks(told: RecordedNotices) -> None:
    cluster = HealthCheckCluster()
    job = cluster.submit("n2", checked_spec(JobKind.SERVICE))
    while cluster.task(job).node == "n2":
        job = cluster.submit("n2", checked_spec(JobKind.SERVICE))
        cluster.run(1.0)
    cluster.report_condition(job, Condition(health=HealthState.HEALTHY))
    before = notice_kinds(job, told)
    cluster.world.hosts["n2"].crash()
    cluster.run(5.0)
    cluster.world.hosts["n2"].start()
    cluster.run(60.0)
    assert cluster.task(job).condition.health is HealthState.HEALTHY
    assert notice_kinds(job, told) == before
    cluster.report_condition(job, Condition(health=HealthState.UNHEALTHY, why="x"))
    assert notice_kinds(job, told)[len(before)] == "task.unhealthy"


def test_home_that_missed_the_warning_about_an_idle_gpu_notifies_before_it_cancels(told: RecordedNotices) -> None:
    cluster = HealthCheckCluster()
    job = cluster.submit("n2", checked_spec(JobKind.BATCH))
    cluster.run(1.0)
    cluster.report_condition(job, Condition(idleness=GpuIdleness("idle", 1, 60.0, is_overdue=True)))
    assert notice_kinds(job, told)[3:] == ["task.gpu-idle"]
    cluster.run(30.0)
    assert notice_kinds(job, told)[3:5] == ["task.gpu-idle", "job.cancelled"]


def test_drain_emits_task_moved_and_node_failure_emits_task_lost(told: RecordedNotices) -> None:
    cluster = Cluster(run_mean_s=10_000.0, lost_grace_s=5.0)
    zone = Constraint("zone", Operator.IN, ("a",))  # n1 and n3
    job = cluster.submit("n2", msgspec.structs.replace(SPEC, kind=JobKind.SERVICE, constraints=(zone,)))
    cluster.run(1.0)
    first = cluster.agent("n2").job(job).tasks[0].node
    cluster.world.hosts[first].request(Drain(None, 0.0, "root"), lambda _: None)
    cluster.run(30.0)
    assert notice_kinds(job, told)[3:] == ["task.moved", "task.placed", "task.started"]
    drained = next(notice for _, notice in told if notice.kind == "node.draining")
    assert (drained.node, drained.by) == (first, "root")
    cluster.world.hosts[cluster.agent("n2").job(job).tasks[0].node].lose_power()
    cluster.run(60.0)
    assert notice_kinds(job, told)[6:] == ["task.lost"]


def test_cancelling_pending_job_emits_notice_with_user(told: RecordedNotices) -> None:
    cluster = Cluster()
    spec: JobSpec = msgspec.structs.replace(SPEC, queueing=Queueing(hold=True))
    job = cluster.submit("n1", spec)
    cluster.world.hosts["n1"].request(HoldJob(job, operator=True, by="root"), lambda _: None)
    cluster.world.hosts["n1"].request(CancelJob(job, 0.0, by="ana"), lambda _: None)
    cluster.run(1.0)
    assert notice_kinds(job, told) == ["job.submitted", "job.held", "job.cancelled"]
    last = told[-1][1]
    assert (last.text, last.by, last.state) == ("cancelled by ana", "ana", "cancelled")


def test_setting_change_emits_one_notice_with_diff_and_user(told: RecordedNotices) -> None:
    cluster = Cluster()
    for priority in (5, 7):
        setting = Partition(priority=priority, users=("ana",))
        cluster.world.hosts["n1"].request(SetSetting("partition/big", setting, 0.0, "root"), lambda _: None)
        cluster.run(30.0)
    changes = [(notice.text, notice.by) for _, notice in told if notice.kind == "setting.changed"]
    assert changes == [
        ('partition/big set: priority 5, users ["ana"]', "root"),
        ("partition/big set: priority 7", "root"),
    ]


def test_rollout_emits_notices_for_steps_and_completion(told: RecordedNotices) -> None:
    cluster = ServiceCluster()
    cluster.deploy(1, replicas=2, by="ana")
    cluster.until(lambda: cluster.healthy(1))
    cluster.deploy(2, by="root")
    cluster.until(lambda: cluster.healthy(2))
    notices = [notice for _, notice in told if notice.kind.startswith("service.")]
    kinds = [notice.kind for notice in notices]
    assert kinds[:4] == ["service.changed", "service.step", "service.healthy", "service.changed"]
    assert set(kinds[4:-1]) == {"service.step"}
    assert kinds[-1] == "service.healthy"
    assert (notices[3].by, notices[3].text) == (
        "root", "set to version 2 with 2 instances (previously version 1 with 2)",
    )  # fmt: skip
    assert {(notice.owner, notice.service) for notice in notices} == {("ana", "web")}
    assert {notice.service for _, notice in told if notice.kind.startswith("task.")} == {"web"}
