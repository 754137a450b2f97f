"""A node's estimate of its headroom, and its defence against simultaneous placements."""

import random

from msgspec.structs import replace

from scheduler.executor.headroom import SETTLE_S, HeadroomEstimator
from scheduler.model.events import SubmitJob
from scheduler.model.resources import Resources
from tests.scheduler.cluster import MIB, SPEC, Cluster


def memory(size: int) -> Resources:
    return Resources(0, size)


def left(estimator: HeadroomEstimator) -> int:
    return estimator.headroom(Resources(1000, 1000), overcommits_cpu=True).memory_bytes


def settled(request: Resources, used: Resources, peak: int = 0) -> HeadroomEstimator:
    estimator = HeadroomEstimator()
    estimator.add("first", request, peak)
    estimator.on_started(0, "first")
    estimator.measure(SETTLE_S, used)
    return estimator


def test_task_counts_with_its_request_until_it_has_run_for_a_while():
    estimator = HeadroomEstimator()
    estimator.add("task", memory(600))
    estimator.measure(500, memory(0))
    estimator.on_started(500, "task")
    estimator.measure(502, memory(100))
    assert left(estimator) == 400
    estimator.measure(500 + SETTLE_S, memory(100))
    assert left(estimator) == 890
    estimator.resize("task", memory(700))
    assert left(estimator) == 300


def test_new_task_does_not_hide_the_excess_of_a_burstable_task():
    estimator = settled(memory(100), memory(600))
    estimator.add("second", memory(300))
    estimator.measure(SETTLE_S + 2, memory(600))
    assert left(estimator) == 50


def test_earlier_peak_counts_before_the_task_reaches_it_again():
    assert left(settled(memory(30), memory(10), peak=400)) == 600


def test_cpu_bursts_count_only_with_overcommit():
    estimator = settled(Resources(100), Resources(1000))
    assert estimator.headroom(Resources(1000), overcommits_cpu=False).cpu_milli == 900
    assert estimator.headroom(Resources(1000), overcommits_cpu=True).cpu_milli < 0


def test_headroom_covers_uncommitted_memory_while_tasks_stay_within_their_requests():
    draw = random.Random(1)
    estimator = HeadroomEstimator()
    requests = {}
    for now in range(0, 3000, 10):
        requests[now] = draw.randint(1, 100)
        estimator.add(now, memory(requests[now]))
        estimator.on_started(now, now)
        estimator.measure(now, memory(draw.randint(0, sum(requests.values()))))
        if len(requests) == 10:
            finished = draw.choice(list(requests))
            estimator.remove(finished)
            del requests[finished]
        assert left(estimator) >= 1000 - sum(requests.values())


def test_simultaneous_jobs_of_several_homes_do_not_overload_one_node():
    cluster = Cluster(run_mean_s=5000.0, memory_ratio_permille=3000)
    cluster.submit("n1", replace(SPEC, request=Resources(100, 300 * MIB)))
    cluster.run(3)
    submission = SubmitJob("user", replace(SPEC, request=Resources(100, 600 * MIB)), 0.0)
    jobs = {"n1": [], "n2": [], "n3": []}
    for home, responses in jobs.items():
        cluster.world.hosts[home].request(submission, responses.append)
    cluster.run(1)
    assert {cluster.agent(home).job(job).tasks[0].node for home, (job,) in jobs.items()} == set(jobs)
