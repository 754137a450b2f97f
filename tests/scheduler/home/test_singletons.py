"""Singletons: one at a time of an owner's jobs of one name, in the order of submission, whichever homes took them."""

from __future__ import annotations

import msgspec

from scheduler.model.events import CancelJob, SubmitJob
from scheduler.model.job import State
from scheduler.model.messages import SingletonAnswer, SingletonQuery
from scheduler.model.spec.queueing import Queueing
from tests.scheduler.home.test_home_properties import Dispatcher
from tests.scheduler.test_whole_cluster import SPEC, Cluster

ALONE = msgspec.structs.replace(SPEC, name="nightly", queueing=Queueing(singleton=True))


def submit(cluster: Cluster, home: str) -> int:
    answers: list[object] = []
    host = cluster.world.hosts[home]
    host.ask(SubmitJob("user", ALONE, host.unix()), answers.append)
    cluster.run(0.1)
    return int(str(answers[0]))


def running(cluster: Cluster, jobs: list[int]) -> list[int]:
    return [job for job in jobs if cluster.agent(f"n{job % 1000}").job_state(job) is State.RUNNING]


def test_one_at_a_time_over_all_homes_in_order() -> None:
    cluster = Cluster(run_mean_s=6.0, follow_interval_s=1.0)
    jobs = [submit(cluster, f"n{1 + number % 3}") for number in range(6)]
    for _ in range(400):
        cluster.run(0.5)
        assert len(running(cluster, jobs)) <= 1
    assert [id_.job for id_ in cluster.world.checks.started] == jobs


def test_many_that_wait_ask_other_homes_no_more_than_one_does() -> None:
    """Whatever the number, each time the first alone asks, and who has nothing to wait for is not asked again."""
    asked = {}
    for count in (1, 300):
        home = Dispatcher(follow_interval_s=1.0)
        home.hear("n1", SingletonQuery(7001, "user", "job", -1.0))
        for _ in range(count):
            home.submit(queueing=Queueing(singleton=True))
        for _ in range(10):
            asked[count] = sum(isinstance(item, SingletonQuery) for _, item in home.said)
            for to, item in home.wait(1.0):
                if isinstance(item, SingletonQuery):
                    home.hear(to, SingletonAnswer(item.job, 7001 if to == "n1" else 0))
    assert asked[300] == asked[1] <= 2 * 10


def test_each_of_many_follows_at_once_when_the_one_before_it_has_ended() -> None:
    home = Dispatcher()
    jobs = [home.submit(queueing=Queueing(singleton=True)) for _ in range(50)]
    for position, job in enumerate(jobs):
        for to in ("n1", "n2"):
            home.hear(to, SingletonAnswer(job, 0))
        assert [id_.job for _, id_ in home.asked()] == jobs[: position + 1]
        if position + 1 < len(jobs):
            assert f"waits for job {job} of the same name" in home.machine.explain(jobs[position + 1]).summary
        home.give(CancelJob(job, 0.0))
        home.wait(0.01)


def test_two_that_are_submitted_at_once_do_not_wait_for_each_other_for_ever() -> None:
    cluster = Cluster(run_mean_s=3.0, follow_interval_s=1.0)
    answers: list[object] = []
    for name in ("n1", "n2", "n3"):
        host = cluster.world.hosts[name]
        host.ask(SubmitJob("user", ALONE, host.unix()), answers.append)
    most = 0
    for _ in range(600):
        cluster.run(0.1)
        most = max(most, len(running(cluster, [int(str(each)) for each in answers])))
    assert (len(answers), most) == (3, 1)
    states = [cluster.agent(f"n{int(str(job)) % 1000}").job_state(int(str(job))) for job in answers]
    assert states == [State.SUCCEEDED] * 3


def test_others_of_the_name_are_waited_for_and_the_wait_says_for_whom() -> None:
    cluster = Cluster(run_mean_s=5000.0, follow_interval_s=1.0)
    plain = cluster.submit("n1", msgspec.structs.replace(SPEC, name="nightly"))
    cluster.run(1)
    alone = submit(cluster, "n2")
    cluster.run(3)
    assert f"waits for job {plain} of the same name" in cluster.agent("n2").explain(alone).summary
    cluster.world.hosts["n1"].ask(CancelJob(plain, 0.0), lambda _: None)
    cluster.run(3)
    assert running(cluster, [alone]) == [alone]
