"""Nothing starts for a suspended user, and everything continues after the user is resumed."""

import pytest
from msgspec.structs import replace

from scheduler.model.errors import OperationNotAllowed
from scheduler.model.events import SubmitJob, SuspensionsChanged
from scheduler.model.job import ArrayRange, JobKind, State
from tests.scheduler.cluster import SPEC, Cluster
from tests.scheduler.schedules.schedule_cluster import ScheduleCluster
from tests.scheduler.services.service_cluster import ServiceCluster, running


def set_suspended(cluster: Cluster, *users: str) -> None:
    for host in cluster.world.hosts.values():
        host.post(SuspensionsChanged(frozenset(users)))
    cluster.run(0.1)


def test_schedule_pauses_and_does_not_catch_up() -> None:
    cluster = ScheduleCluster()
    cluster.set("60s")
    set_suspended(cluster, "ana")
    cluster.run(130)
    assert cluster.show("n2").schedule.paused
    set_suspended(cluster)
    cluster.run(10)
    assert (cluster.run_times(), cluster.show().schedule.runs) == ([], ())
    cluster.run(60)
    assert len(cluster.run_times()) == 1


@pytest.mark.parametrize("during_rollout", [False, True])
def test_service_stops_and_returns_with_its_replicas(during_rollout: bool) -> None:
    cluster = ServiceCluster()
    cluster.deploy(1, replicas=3)
    cluster.until(lambda: cluster.healthy(1))
    version = 2 if during_rollout else 1
    cluster.deploy(version)
    set_suspended(cluster, "ana")
    cluster.run(900)
    assert running(cluster) == []
    assert "suspended" in cluster.show("n2").doing
    set_suspended(cluster)
    cluster.until(lambda: cluster.healthy(version) and running(cluster) == [str(version)] * 3)


def test_waiting_tasks_are_held_and_running_tasks_finish() -> None:
    cluster = Cluster(nodes=1)
    job = cluster.submit("n1", replace(SPEC, array=ArrayRange(0, 49)))
    set_suspended(cluster, "user")
    with pytest.raises(OperationNotAllowed):
        cluster.agent("n1").handle(cluster.world.hosts["n1"].clock(), SubmitJob("user", SPEC, 0.0))
    cluster.run(200)
    counts = cluster.agent("n1").job(job).counts
    assert counts[State.SUCCEEDED] + counts[State.PENDING] == 50
    assert counts[State.PENDING] > 40
    set_suspended(cluster, "bob")
    cluster.run(200)
    assert cluster.agent("n1").job_state(job) is State.SUCCEEDED


def test_job_of_kind_service_is_stopped_and_restarted() -> None:
    cluster = Cluster(run_mean_s=1e9)
    job = cluster.submit("n1", replace(SPEC, kind=JobKind.SERVICE))
    for users, state in ((("bob",), State.RUNNING), (("user",), State.PENDING), ((), State.RUNNING)):
        set_suspended(cluster, *users)
        cluster.run(30)
        assert cluster.agent("n1").job_state(job) is state
