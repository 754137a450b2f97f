"""A task's restart count includes only attempts that ran."""

from scheduler.model.events import RequeueJob, SetAccepting
from tests.scheduler.cluster import Cluster


def test_refused_attempt_is_not_a_restart() -> None:
    cluster = Cluster(nodes=2, run_mean_s=1e6)
    hosts = cluster.world.hosts
    hosts["n1"].request(SetAccepting(False), lambda _: None)
    cluster.run(10)
    hosts["n2"].request(SetAccepting(False), lambda _: None)  # n1 still sees n2 as available
    job = cluster.submit("n1")
    cluster.run(10)
    hosts["n2"].request(SetAccepting(True), lambda _: None)
    cluster.run(30)
    (allocation,) = cluster.agent("n2").allocations()
    assert (allocation.id.attempt, allocation.restarts) == (2, 0)
    hosts["n1"].request(RequeueJob(job), lambda _: None)
    cluster.run(30)
    assert [running.restarts for running in cluster.agent("n2").allocations()] == [1]
