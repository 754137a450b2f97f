"""A pool worker is requested to yield if, and only if, its exit lets a job start that is ahead of it."""

import pytest

from scheduler.model.actions import RequestYield
from scheduler.model.events import SetAccepting
from scheduler.model.resources import Resources
from scheduler.model.settings import Licence
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.queueing import Queueing
from scheduler.model.task import AllocationId, Result
from scheduler.queue.yielding import SLOW_S, TURN_S
from tests.scheduler.cluster import Cluster
from tests.scheduler.queue.tiered_cluster import MIB, running, set_setting, spec, task


class Pools(Cluster):
    """A cluster of one-core nodes, whose workers exit only when the test finishes their calls."""

    def __init__(self, nodes=1):
        super().__init__(nodes=nodes, run_mean_s=1e9)
        self.run(15)

    def start(self, cpu_milli, pool="", licences=None, **fields):
        queueing = Queueing(worker_pool=pool, licences=licences or {})
        job = self.submit("n1", spec(request=Resources(cpu_milli, 16 * MIB), queueing=queueing, **fields))
        self.run(0.5)
        return job

    def requested(self, seconds=2):
        """Return the workers that receive a request within the next seconds."""
        jobs = set()

        def record(id_):
            jobs.add(id_.job)
            return RequestYield(id_)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("scheduler.executor.pool_workers.RequestYield", record)
            self.run(seconds)
        return jobs

    def finish(self, *jobs):
        for job in jobs:
            self.world.hosts[task(self, job).node].runtime.end(AllocationId(job, 0, 1), Result(exit_code=0))
        self.run(2)


def test_only_the_necessary_workers_yield_and_their_replacement_waits():
    cluster = Pools(nodes=2)
    for _ in range(6):
        cluster.start(330, "a")
    job = cluster.start(600)
    first, second = cluster.requested()
    assert task(cluster, first).node == task(cluster, second).node
    cluster.finish(first)
    replacement = cluster.start(330, "a")
    cluster.finish(second)
    assert running(cluster, [job, replacement]) == [job]
    assert not cluster.requested(3 * TURN_S)


def test_worker_stays_if_its_exit_is_not_enough():
    cluster = Pools()
    cluster.start(200, "a")
    cluster.start(700)
    cluster.start(700)
    assert not cluster.requested(30)


def test_worker_stays_for_a_job_of_lower_priority():
    cluster = Pools()
    cluster.start(1000, "a")
    cluster.start(1000, priority=-1)
    assert not cluster.requested(30)


def test_worker_yields_to_a_job_that_can_be_backfilled():
    cluster = Pools()
    worker = cluster.start(300, "a")
    cluster.start(700, time_limit_s=1000.0)
    cluster.start(700)
    small = cluster.start(300, time_limit_s=60.0)
    assert cluster.requested() == {worker}
    cluster.finish(worker)
    assert running(cluster, [small])


def test_other_workers_are_requested_during_a_long_call_until_the_job_starts():
    cluster = Pools()
    workers = [cluster.start(500, "a") for _ in range(2)]
    cluster.start(500)
    assert cluster.requested() == {workers[1]}
    cluster.run(SLOW_S)
    assert cluster.requested() == set(workers)
    cluster.finish(workers[0])
    assert not cluster.requested()


def test_equal_pools_take_turns():
    cluster = Pools()
    worker = cluster.start(1000, "a")
    cluster.start(1000, "b")
    assert not cluster.requested(TURN_S - 2)
    assert cluster.requested(4) == {worker}


def test_workers_yield_to_a_gang():
    cluster = Pools(nodes=3)
    for _ in range(3):
        cluster.start(1000, "a")
    gang = cluster.start(1000, gang=Gang(nodes=2))
    first, second = cluster.requested()
    cluster.finish(first, second)
    assert running(cluster, [gang])


def test_worker_yields_a_quota():
    cluster = Pools()
    set_setting(cluster, "licence/solver", Licence(1))
    worker = cluster.start(100, "a", {"solver": 1})
    cluster.start(100, "b")
    cluster.start(100, licences={"solver": 1})
    assert cluster.requested(10) == {worker}


def test_worker_leaves_a_cordoned_node():
    cluster = Pools()
    worker = cluster.start(100, "a")
    cluster.world.hosts["n1"].request(SetAccepting(False), lambda _: None)
    assert cluster.requested() == {worker}


def test_another_node_shares_state_if_one_necessary_worker_is_in_a_long_call():
    cluster = Pools(nodes=2)
    for _ in range(6):
        cluster.start(330, "a")
    cluster.start(600)
    slow_workers = cluster.requested()
    (slow_node,) = {task(cluster, worker).node for worker in slow_workers}
    further_workers = cluster.requested(SLOW_S) - slow_workers
    assert len(further_workers) == 2
    assert slow_node not in {task(cluster, worker).node for worker in further_workers}
