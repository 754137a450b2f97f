"""Tests that a task's condition reaches its home, and that unhealthy tasks are stopped and restarted according to the
job's policy.
"""

import msgspec
import pytest

from scheduler.model.condition import Condition, HealthState
from scheduler.model.job import JobKind, State
from scheduler.model.spec.health import Health, OnUnhealthy
from scheduler.model.spec.life import Restart
from tests.scheduler.cluster import Cluster
from tests.scheduler.executor.health_check_cluster import HealthCheckCluster, checked_spec

UNHEALTHY = Condition(health=HealthState.UNHEALTHY, why="connection refused")


def test_task_health_reaches_home_and_resets_with_next_attempt() -> None:
    cluster = HealthCheckCluster()
    job = cluster.submit("n2", checked_spec(JobKind.SERVICE))
    cluster.run(1.0)
    cluster.report_condition(job, Condition(health=HealthState.HEALTHY, frozen=True))
    assert cluster.task(job).condition == Condition(health=HealthState.HEALTHY, frozen=True)
    (line,) = [summary for summary in cluster.agent("n2").jobs() if summary.id == job]
    assert (line.frozen, line.unhealthy, line.counts[State.RUNNING]) == (1, 0, 1)
    cluster.report_condition(job, UNHEALTHY)
    cluster.run(60.0)
    assert cluster.task(job).attempt == 2
    assert cluster.task(job).condition == Condition()


def test_task_health_is_resent_to_restarted_home() -> None:
    cluster = HealthCheckCluster()
    job = cluster.submit("n2", checked_spec(JobKind.SERVICE))
    cluster.run(1.0)
    while cluster.task(job).node == "n2":
        job = cluster.submit("n2", checked_spec(JobKind.SERVICE))
        cluster.run(1.0)
    cluster.report_condition(job, Condition(health=HealthState.HEALTHY))
    cluster.world.hosts["n2"].crash()
    cluster.run(5.0)
    cluster.world.hosts["n2"].start()
    cluster.run(120.0)
    assert cluster.task(job).condition.health is HealthState.HEALTHY


@pytest.mark.parametrize("restart", [Restart.ALWAYS, Restart.ON_FAILURE])
def test_unhealthy_service_is_restarted_as_new_attempt(restart: Restart) -> None:
    cluster = HealthCheckCluster()
    job = cluster.submit("n2", checked_spec(JobKind.SERVICE, restart=restart))
    cluster.run(1.0)
    cluster.report_condition(job, UNHEALTHY)
    cluster.run(30.0)
    assert (cluster.task(job).state, cluster.task(job).attempt) == (State.RUNNING, 2)


def test_unhealthy_service_without_restart_fails_with_reason() -> None:
    cluster = HealthCheckCluster()
    job = cluster.submit("n2", checked_spec(JobKind.SERVICE, restart=Restart.NEVER))
    cluster.run(1.0)
    cluster.report_condition(job, UNHEALTHY)
    cluster.run(30.0)
    task = cluster.task(job)
    assert (task.state, task.attempt, task.reason) == (State.FAILED, 1, "unhealthy: connection refused")
    assert task.result is not None
    assert task.result.unhealthy == "connection refused"


def test_restarts_of_unhealthy_service_back_off() -> None:
    cluster = HealthCheckCluster()
    job = cluster.submit("n2", checked_spec(JobKind.SERVICE, backoff_s=100.0, backoff_max_s=1000.0))
    cluster.run(1.0)
    cluster.report_condition(job, UNHEALTHY)
    cluster.run(60.0)
    assert (cluster.task(job).state, cluster.task(job).attempt) == (State.PENDING, 1)
    assert cluster.task(job).reason.startswith("unhealthy: connection refused; ")
    cluster.run(60.0)
    assert (cluster.task(job).state, cluster.task(job).attempt) == (State.RUNNING, 2)


def test_unhealthy_batch_task_is_retried_up_to_attempt_limit() -> None:
    cluster = HealthCheckCluster()
    job = cluster.submit("n2", msgspec.structs.replace(checked_spec(JobKind.BATCH), attempts_max=2))
    for attempt in (1, 2):
        cluster.run(30.0)
        assert (cluster.task(job).state, cluster.task(job).attempt) == (State.RUNNING, attempt)
        cluster.report_condition(job, UNHEALTHY)
    cluster.run(30.0)
    assert (cluster.task(job).state, cluster.task(job).reason) == (State.FAILED, "unhealthy: connection refused")


def test_unhealthy_task_keeps_running_with_report_policy() -> None:
    cluster = HealthCheckCluster()
    report = Health(command=("true",), unhealthy=OnUnhealthy.REPORT)
    job = cluster.submit("n2", checked_spec(JobKind.SERVICE, health=report))
    cluster.run(1.0)
    cluster.report_condition(job, UNHEALTHY)
    cluster.run(60.0)
    task = cluster.task(job)
    assert (task.state, task.attempt, task.condition) == (State.RUNNING, 1, UNHEALTHY)
    (line,) = [summary for summary in cluster.agent("n2").jobs() if summary.id == job]
    assert line.unhealthy == 1


def test_startup_progress_is_shown_as_task_reason() -> None:
    cluster = HealthCheckCluster()
    job = cluster.submit("n2")
    cluster.run(1.0)
    doing = "fetching image debian:12 from n3: 41 %"
    cluster.report_condition(job, Condition(activity=doing))
    assert cluster.task(job).reason == doing
    assert cluster.agent("n2").explain(job).placed[0].reason.endswith(f"; {doing}")
    cluster.report_condition(job, Condition())
    assert cluster.task(job).reason != doing


def test_node_without_health_check_support_is_excluded() -> None:
    cluster = Cluster()
    job = cluster.submit("n2", checked_spec(JobKind.SERVICE))
    cluster.run(10.0)
    assert "no support for health checks of type command" in cluster.agent("n2").explain(job).summary
