"""Tests for listing jobs: filters, pagination and the reported fields."""

import pytest

from scheduler.model.events import CancelJob
from scheduler.model.job import ArrayRange, State
from scheduler.model.resources import Resources
from scheduler.model.spec.queueing import Queueing
from scheduler.queries import job_list
from scheduler.queries.job_list import JobFilter, ShownTasks
from tests.scheduler.cluster import Cluster, replace_spec
from tests.scheduler.home.submissions import submit


def test_pagination_returns_every_job_once_in_both_orders() -> None:
    cluster = Cluster(nodes=1)
    jobs = []
    for _ in range(7):
        jobs.append(submit(cluster))
        cluster.run(1.0)
    for newest_first in (False, True):
        ids = []
        after = None
        while page := cluster.agent("n1").jobs(JobFilter(newest_first=newest_first, after=after, limit=3)):
            ids += [job.id for job in page]
            after = (page[-1].submitted_unix_s, page[-1].id)
        assert ids == (jobs[::-1] if newest_first else jobs)


def test_filters_select_matching_jobs() -> None:
    cluster = Cluster(run_mean_s=2.0)
    done = submit(cluster, replace_spec(name="done"))
    cluster.run(60.0)
    held = submit(cluster, replace_spec(name="held", queueing=Queueing(hold=True)))
    agent = cluster.agent("n1")
    (first, second) = agent.jobs()
    assert [job.id for job in agent.jobs(JobFilter(states=frozenset({State.SUCCEEDED})))] == [done]
    assert [job.id for job in agent.jobs(JobFilter(name="held"))] == [held]
    assert [job.id for job in agent.jobs(JobFilter(since_unix_s=second.submitted_unix_s))] == [held]
    assert [job.id for job in agent.jobs(JobFilter(ids=frozenset({done, 99_001})))] == [done]
    assert [job.id for job in agent.jobs(JobFilter(active_since_unix_s=first.ended_unix_s + 1))] == [held]
    assert agent.jobs(JobFilter(owner="somebody")) == []
    assert first.submitted_unix_s <= first.started_unix_s < first.ended_unix_s
    assert (second.waits_for, second.started_unix_s) == ("hold", 0.0)


def test_job_cancelled_before_start_is_filtered_by_cancel_time() -> None:
    cluster = Cluster()
    job = submit(cluster, replace_spec(queueing=Queueing(hold=True)))
    cluster.run(100.0)
    cancelled_unix_s = cluster.world.hosts["n1"].unix()
    cluster.world.hosts["n1"].request(CancelJob(job, 0.0), lambda _: None)
    cluster.run(1.0)
    cluster.world.hosts["n1"].crash()
    cluster.world.hosts["n1"].start()
    cluster.run(5.0)
    (listed,) = cluster.agent("n1").jobs()
    assert (listed.state, listed.started_unix_s) == (State.CANCELLED, 0.0)
    assert listed.ended_unix_s == pytest.approx(cancelled_unix_s, abs=0.5)
    for since_unix_s, expected in ((cancelled_unix_s - 1, [job]), (cancelled_unix_s + 1, [])):
        assert [
            summary.id for summary in cluster.agent("n1").jobs(JobFilter(active_since_unix_s=since_unix_s))
        ] == expected


def test_listed_task_start_times_are_recovered_after_home_restart() -> None:
    cluster = Cluster(nodes=2, run_mean_s=100_000.0)
    whole = replace_spec(request=Resources(1000, 64 << 20), array=ArrayRange(0, 9))
    submit(cluster, whole)
    cluster.run(5.0)
    (job,) = cluster.agent("n1").jobs(JobFilter(tasks=ShownTasks.LIVE))
    running = {task.index: task.started_unix_s for task in job.tasks if task.state is State.RUNNING}
    assert len(running) == job.counts[State.RUNNING] > 0
    assert all(running.values())
    assert job.untouched == (len(running), 9)
    assert job.waits_for == "resources"
    host = cluster.world.hosts["n1"]
    host.crash()
    host.start()
    cluster.run(60.0)
    (again,) = cluster.agent("n1").jobs(JobFilter(tasks=ShownTasks.LIVE))
    assert {task.index: task.started_unix_s for task in again.tasks if task.state is State.RUNNING} == running


def test_long_list_is_returned_in_bounded_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_list, "SCAN_BATCH_SIZE", 3)
    cluster = Cluster(nodes=1)
    jobs = [submit(cluster, replace_spec(name="odd" if number % 2 else "even")) for number in range(10)]
    agent = cluster.agent("n1")
    for wanted, expected in (
        (JobFilter(), jobs),
        (JobFilter(name="odd", limit=4), jobs[1:8:2]),
        (JobFilter(limit=0), []),
    ):
        parts = [[job_id for _, job_id, _ in part] for part in agent.job_rows(wanted, repr, lambda _: repr)]
        assert all(len(part) <= 3 for part in parts)
        assert [job for part in parts for job in part] == expected == [job.id for job in agent.jobs(wanted)]
