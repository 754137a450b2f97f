"""The state, counts and tasks of an array whose tasks are in several runs."""

from msgspec import UNSET

from scheduler.home.job_table import JobTable
from scheduler.home.jobs import Job
from scheduler.model.job import ArrayRange, JobRecord, JobSpec, State
from scheduler.model.resources import Resources
from scheduler.model.task import TaskRecord
from scheduler.queries.job_index import job_facets
from scheduler.queries.wholes import Whole


def run(id_, first, last, failed=(), whole=UNSET):
    spec = JobSpec(name="sweep", argv=("true",), request=Resources(100, 1 << 20), array=ArrayRange(first, last))
    job = Job(JobRecord(id_, "ana", spec, 0.0, rerun_of=UNSET if id_ == 1001 else 1001, whole=whole), 0.0)
    for index in job.indices:
        job.put(index, TaskRecord(State.FAILED if index in failed else State.SUCCEEDED, attempt=1, node="n1"))
    return job


def describe(*runs):
    jobs = JobTable()
    jobs.extend(runs)
    whole = Whole(jobs, runs[0])
    counts = whole.counts()
    return whole.state(counts), counts, [(job.id, index) for job, index in whole.tasks((), (), ranks=False)]


def test_removed_rows_do_not_count():
    first = run(1001, 1, 3, failed={2})
    edited = run(2001, 4, 4, whole=((1, 1), (3, 4)))
    assert describe(first, edited) == (State.SUCCEEDED, {State.SUCCEEDED: 3}, [(1001, 1), (1001, 3), (2001, 4)])
    removal = run(2001, 2, 2, failed={2}, whole=((1, 1),))
    assert describe(first, removal) == (State.SUCCEEDED, {State.SUCCEEDED: 1}, [(1001, 1)])
    assert [job_facets(job).step_state for job in (first, edited, removal)] == ["", "", "succeeded"]
    assert job_facets(run(2001, 1, 3, whole=())).step_state == "removed"


def test_rows_of_an_expired_run_are_not_reported_as_succeeded():
    assert describe(run(2001, 2, 2, whole=((1, 3),))) == (State.LOST, {State.SUCCEEDED: 1, State.LOST: 2}, [(2001, 2)])
