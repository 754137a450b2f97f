"""Tests that a job's tasks start only while they can finish by its deadline."""

from typing import Any

import pytest
from msgspec.structs import replace

from scheduler.model.errors import InvalidSpec
from scheduler.model.events import RequeueJob, SubmitJob, UpdateJob
from scheduler.model.job import ArrayRange, JobSpec, State
from scheduler.model.reasons import MISSED_DEADLINE
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.queueing import Queueing
from tests.scheduler.cluster import Cluster
from tests.scheduler.home.dependent_jobs import SPEC, state


def due_in(cluster: Cluster, seconds: float, limit_s: float | None, **queueing: Any) -> JobSpec:
    deadline_unix_s = cluster.world.hosts["n1"].unix() + seconds
    return replace(SPEC, time_limit_s=limit_s, queueing=Queueing(deadline_unix_s=deadline_unix_s, **queueing))


@pytest.mark.parametrize(("limit_s", "time_min_s", "wait_s"), [(30.0, 0.0, 10), (300.0, 20.0, 20), (None, 0.0, 39)])
def test_waiting_job_is_cancelled_when_too_little_time_remains(limit_s, time_min_s, wait_s) -> None:
    cluster = Cluster()
    job = cluster.submit("n1", due_in(cluster, 40, limit_s, time_min_s=time_min_s, hold=True))
    cluster.run(wait_s - 2)
    assert state(cluster, job) is State.PENDING
    cluster.run(3)
    (task,) = cluster.agent("n1").job(job).tasks
    assert (task.state, task.reason) == (State.CANCELLED, MISSED_DEADLINE)


@pytest.mark.parametrize("gang", [None, Gang(nodes=2)])
def test_running_element_stops_at_the_deadline_and_waiting_elements_are_cancelled(gang: Gang | None) -> None:
    cluster = Cluster(run_mean_s=1e6)
    spec = replace(due_in(cluster, 30, 300.0, time_min_s=20.0), array=ArrayRange(1, 3, 1, 1), gang=gang)
    job = cluster.submit("n1", spec)
    cluster.run(25)
    assert [task.state for task in cluster.agent("n1").job(job).tasks] == ["running", "cancelled", "cancelled"]
    cluster.run(7 + spec.stop_grace_s)
    assert cluster.agent("n1").job(job).tasks[0].result.timed_out


@pytest.mark.parametrize("gang", [None, Gang(nodes=2)])
def test_job_that_is_requeued_too_late_does_not_start_again(gang: Gang | None) -> None:
    cluster = Cluster(run_mean_s=1e6)
    job = cluster.submit("n1", replace(due_in(cluster, 105, 100.0), gang=gang, stop_grace_s=1.0))
    cluster.run(10)
    assert state(cluster, job) is State.RUNNING
    cluster.world.hosts["n1"].request(RequeueJob(job), lambda _: None)
    cluster.run(10)
    assert {(task.state, task.attempt) for task in cluster.agent("n1").job(job).tasks} == {(State.CANCELLED, 1)}


def test_update_can_postpone_a_deadline_but_cannot_make_it_impossible() -> None:
    cluster = Cluster()
    host = cluster.world.hosts["n1"]
    job = cluster.submit("n1", due_in(cluster, 35, 30.0, hold=True))
    host.request(UpdateJob(job, due_in(cluster, 100, 30.0, hold=True)), lambda _: None)
    cluster.run(20)
    with pytest.raises(InvalidSpec, match="would remain until the deadline"):
        cluster.agent("n1").handle(host.clock(), UpdateJob(job, due_in(cluster, 100, 300.0, hold=True)))
    assert state(cluster, job) is State.PENDING


@pytest.mark.parametrize(
    ("seconds", "queueing", "field"),
    [
        (-1, {}, "queueing.deadline_unix_s"),
        (50, {}, "time_limit_s"),
        (20, {"time_min_s": 30.0}, "queueing.time_min_s"),
        (100, {"begin_unix_s": 4e9}, "queueing.begin_unix_s"),
    ],
)
def test_impossible_deadline_is_rejected(seconds, queueing, field) -> None:
    cluster = Cluster()
    host = cluster.world.hosts["n1"]
    submission = SubmitJob("user", due_in(cluster, seconds, 60.0, **queueing), host.unix())
    with pytest.raises(InvalidSpec) as refusal:
        cluster.agent("n1").handle(host.clock(), submission)
    assert refusal.value.field == field
