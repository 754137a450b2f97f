"""What machines tell those who watch: each thing that happened once, in order, with its reason."""

from __future__ import annotations

import msgspec
import pytest

from scheduler import Scheduler
from scheduler.model.actions import Outcome
from scheduler.model.condition import Condition, HealthState
from scheduler.model.events import CancelJob, Drain, HoldJob, SetSetting
from scheduler.model.job import Constraint, JobKind, JobSpec, Operator
from scheduler.model.notice import Notice
from scheduler.model.settings import Partition
from scheduler.model.spec.queueing import Queueing
from tests.scheduler.executor.test_conditions import Conditions, asked
from tests.scheduler.services.test_services import Served
from tests.scheduler.test_whole_cluster import SPEC, Cluster

Told = list[tuple[str, Notice]]


@pytest.fixture
def told(monkeypatch: pytest.MonkeyPatch) -> Told:
    told: Told = []
    finish = Scheduler._finish

    def finish_telling(machine: Scheduler, fx: object) -> Outcome:
        outcome = finish(machine, fx)  # type: ignore[arg-type]
        told.extend((machine.node, notice) for notice in outcome.notices)
        return outcome

    monkeypatch.setattr(Scheduler, "_finish", finish_telling)
    return told


def of(job: int, told: Told) -> list[str]:
    return [notice.kind for _, notice in told if notice.job == job]


def test_the_life_of_a_job_is_told_by_its_home_in_order(told: Told) -> None:
    cluster = Cluster()
    job = cluster.submit("n2")
    cluster.run(30)
    assert of(job, told) == ["job.submitted", "task.placed", "task.started", "task.ended"]
    assert {node for node, notice in told if notice.job == job} == {"n2"}
    last = told[-1][1]
    assert (last.state, last.exit_code, last.owner, last.tasks) == ("succeeded", 0, "user", ((0, 0),))


def test_an_unhealthy_service_is_told_with_what_its_check_said_and_that_it_starts_again(told: Told) -> None:
    cluster = Conditions()
    job = cluster.submit("n2", asked(JobKind.SERVICE))
    cluster.run(1.0)
    cluster.tell(job, Condition(health=HealthState.HEALTHY))
    cluster.tell(job, Condition(health=HealthState.UNHEALTHY, why="connection refused"))
    cluster.run(60.0)
    assert of(job, told)[3:] == [
        "task.healthy", "task.unhealthy", "task.restarted", "task.placed", "task.started",
    ]  # fmt: skip
    assert [notice.text for _, notice in told if notice.kind == "task.unhealthy"] == ["unhealthy: connection refused"]


def test_a_home_that_restarts_does_not_tell_anew_what_runs(told: Told) -> None:
    cluster = Conditions()
    job = cluster.submit("n2", asked(JobKind.SERVICE))
    while cluster.task(job).node == "n2":
        job = cluster.submit("n2", asked(JobKind.SERVICE))
        cluster.run(1.0)
    cluster.tell(job, Condition(health=HealthState.HEALTHY))
    before = of(job, told)
    cluster.world.hosts["n2"].crash()
    cluster.run(5.0)
    cluster.world.hosts["n2"].start()
    cluster.run(60.0)
    assert cluster.task(job).condition.health is HealthState.HEALTHY
    assert of(job, told) == before
    cluster.tell(job, Condition(health=HealthState.UNHEALTHY, why="x"))
    assert of(job, told)[len(before)] == "task.unhealthy"


def test_a_drained_node_and_then_a_lost_one_are_reasons_why_a_task_goes_elsewhere(told: Told) -> None:
    cluster = Cluster(run_mean_s=10_000.0, lost_grace_s=5.0)
    zone = Constraint("zone", Operator.IN, ("a",))  # n1 and n3
    job = cluster.submit("n2", msgspec.structs.replace(SPEC, kind=JobKind.SERVICE, constraints=(zone,)))
    cluster.run(1.0)
    first = cluster.agent("n2").job(job).tasks[0].node
    cluster.world.hosts[first].ask(Drain(None, 0.0, "root"), lambda _: None)
    cluster.run(30.0)
    assert of(job, told)[3:] == ["task.moved", "task.placed", "task.started"]
    drained = next(notice for _, notice in told if notice.kind == "node.drained")
    assert (drained.node, drained.by) == (first, "root")
    cluster.world.hosts[cluster.agent("n2").job(job).tasks[0].node].lose_power()
    cluster.run(60.0)
    assert of(job, told)[6:] == ["task.lost"]


def test_who_cancels_what_waits_ends_the_job_with_that(told: Told) -> None:
    cluster = Cluster()
    spec: JobSpec = msgspec.structs.replace(SPEC, queueing=Queueing(hold=True))
    job = cluster.submit("n1", spec)
    cluster.world.hosts["n1"].ask(HoldJob(job, operator=True, by="root"), lambda _: None)
    cluster.world.hosts["n1"].ask(CancelJob(job, 0.0, by="ana"), lambda _: None)
    cluster.run(1.0)
    assert of(job, told) == ["job.submitted", "job.held", "job.cancelled"]
    last = told[-1][1]
    assert (last.text, last.by, last.state) == ("cancelled by ana", "ana", "cancelled")


def test_a_changed_setting_is_told_once_with_what_is_different_and_who_wanted_it(told: Told) -> None:
    cluster = Cluster()
    for priority in (5, 7):
        setting = Partition(priority=priority, users=("ana",))
        cluster.world.hosts["n1"].ask(SetSetting("partition/big", setting, 0.0, "root"), lambda _: None)
        cluster.run(30.0)
    changes = [(notice.text, notice.by) for _, notice in told if notice.kind == "setting.changed"]
    assert changes == [
        ('partition/big is set: priority 5, users ["ana"]', "root"),
        ("partition/big is set: priority 7", "root"),
    ]


def test_a_rollout_is_told_step_by_step_and_with_its_end(told: Told) -> None:
    cluster = Served()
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
        "root", "version 2 is to run with 2 instances, before it was version 1 with 2",
    )  # fmt: skip
    assert {(notice.owner, notice.service) for notice in notices} == {("ana", "web")}
    assert {notice.service for _, notice in told if notice.kind.startswith("task.")} == {"web"}
