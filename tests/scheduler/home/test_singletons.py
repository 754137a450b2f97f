"""Tests for singletons: an owner's jobs with the same name run one at a time, in submission order, across all homes."""

import msgspec

from scheduler.model.events import CancelJob, SubmitJob, UpdateJob
from scheduler.model.job import State
from scheduler.model.messages import Gone, SingletonQuery, SingletonResponse
from scheduler.model.spec.queueing import After, Dependency, Queueing
from scheduler.model.spec.script import Script
from tests.scheduler.cluster import SPEC, Cluster
from tests.scheduler.home.harness import Dispatcher

SINGLETON = msgspec.structs.replace(SPEC, name="nightly", queueing=Queueing(singleton=True))


def submit(cluster: Cluster, home: str) -> int:
    responses: list[object] = []
    host = cluster.world.hosts[home]
    host.request(SubmitJob("user", SINGLETON, host.unix()), responses.append)
    cluster.run(0.1)
    return int(str(responses[0]))


def running(cluster: Cluster, jobs: list[int]) -> list[int]:
    return [job for job in jobs if cluster.agent(f"n{job % 1000}").job_state(job) is State.RUNNING]


def test_singletons_run_one_at_a_time_in_order_across_homes() -> None:
    cluster = Cluster(run_mean_s=6.0, follow_interval_s=1.0)
    jobs = [submit(cluster, f"n{1 + number % 3}") for number in range(6)]
    for _ in range(400):
        cluster.run(0.5)
        assert len(running(cluster, jobs)) <= 1
    assert [id_.job for id_ in cluster.world.checks.started] == jobs


def test_renamed_job_excludes_the_singletons_of_its_new_name() -> None:
    home = Dispatcher()
    first, second, third = (home.submit(script=Script(), queueing=Queueing(singleton=True)) for _ in range(3))
    for job, blocker in ((second, first), (third, second)):
        renamed = msgspec.structs.replace(home.machine.job(job).spec, script=Script(title="new name"))
        home.handle(UpdateJob(job, renamed))
        home.wait(0.01)
        assert "waiting for job" not in home.machine.explain(second).summary
        assert f"waiting for job {blocker}," in home.machine.explain(third).summary


def test_query_count_is_independent_of_number_of_pending_singletons() -> None:
    """Only the first pending job sends queries, and a home that reported no conflicting job is not queried again."""
    query_counts = {}
    for count in (1, 300):
        home = Dispatcher(follow_interval_s=1.0)
        home.receive("n1", SingletonQuery(7001, "user", "job", -1.0))
        for _ in range(count):
            home.submit(queueing=Queueing(singleton=True))
        for _ in range(10):
            query_counts[count] = sum(isinstance(item, SingletonQuery) for _, item in home.sent)
            for to, item in home.wait(1.0):
                if isinstance(item, SingletonQuery):
                    home.receive(to, SingletonResponse(item.job, 7001 if to == "n1" else 0))
    assert query_counts[300] == query_counts[1] <= 2 * 10


def test_next_singleton_starts_immediately_after_previous_finishes() -> None:
    home = Dispatcher()
    jobs = [home.submit(queueing=Queueing(singleton=True)) for _ in range(50)]
    for position, job in enumerate(jobs):
        for to in ("n1", "n2"):
            home.receive(to, SingletonResponse(job, 0))
        assert [id_.job for _, id_ in home.requested_attempts()] == jobs[: position + 1]
        if position + 1 < len(jobs):
            assert f"waiting for job {job}, which has the same name" in home.machine.explain(jobs[position + 1]).summary
        home.handle(CancelJob(job, 0.0))
        node, cancelled = home.requested_attempts()[-1]
        home.receive(node, Gone((cancelled,)))
        home.wait(0.01)


def test_simultaneous_singletons_do_not_deadlock() -> None:
    cluster = Cluster(run_mean_s=3.0, follow_interval_s=1.0)
    responses: list[object] = []
    for name in ("n1", "n2", "n3"):
        host = cluster.world.hosts[name]
        host.request(SubmitJob("user", SINGLETON, host.unix()), responses.append)
    peak = 0
    for _ in range(600):
        cluster.run(0.1)
        peak = max(peak, len(running(cluster, [int(str(response)) for response in responses])))
    assert (len(responses), peak) == (3, 1)
    states = [cluster.agent(f"n{int(str(job)) % 1000}").job_state(int(str(job))) for job in responses]
    assert states == [State.SUCCEEDED] * 3


def test_singleton_waits_for_plain_job_of_same_name_and_reports_it() -> None:
    cluster = Cluster(run_mean_s=5000.0, follow_interval_s=1.0)
    plain = cluster.submit("n1", msgspec.structs.replace(SPEC, name="nightly", stop_grace_s=0.0))
    cluster.run(1)
    alone = submit(cluster, "n2")
    cluster.run(3)
    assert f"waiting for job {plain}, which has the same name" in cluster.agent("n2").explain(alone).summary
    cluster.world.hosts["n1"].request(CancelJob(plain, 0.0), lambda _: None)
    cluster.run(3)
    assert running(cluster, [alone]) == [alone]


def test_dependent_jobs_wait_until_a_cancelled_job_has_exited() -> None:
    cluster = Cluster(run_mean_s=5000.0, follow_interval_s=1.0)
    first = cluster.submit("n1", msgspec.structs.replace(SPEC, name="nightly", stop_grace_s=5.0))
    after = Queueing(after=(Dependency(After.ANY, first),))
    others = [submit(cluster, "n2"), cluster.submit("n3", msgspec.structs.replace(SPEC, queueing=after))]
    cluster.run(3)
    cluster.world.hosts["n1"].request(CancelJob(first, 0.0), lambda _: None)
    cluster.run(4)
    assert running(cluster, others) == []
    cluster.run(8)
    assert running(cluster, others) == others
