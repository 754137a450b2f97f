"""Combine the runs of a job, a sweep or a workflow into one whole. The newest run of each task or step decides.

A rerun is a new job with only the tasks that run again, because results are final. A task keeps its index in all runs.
The functions see only the jobs in the table, so callers must add or recall the archived ones.
"""

from collections.abc import Sequence

from msgspec import UNSET

from scheduler.home.job_table import JobTable
from scheduler.home.jobs import Job
from scheduler.model.ranges import Ranges, index_ranges, sequence_of, union_ranges


def runs_of(jobs: JobTable, job: Job) -> list[Job]:
    """Return all runs of the same job, sweep or step, oldest first. A run that only removes tasks is among them."""
    runs = {job.id: job}
    for job_id in (*jobs.earlier_runs(job), job.id):
        run, _ = jobs.find(job_id) or (job, None)
        runs[run.id] = run
    first = runs[min(runs)]
    # Up to release 0.10, the requeue of a job that had succeeded refers to it only by its Slurm ID.
    later = (*jobs.reruns_of(first), *jobs.reruns_of(job), *jobs.continuations_of(job.spec.original_job or first.id))
    runs |= {run.id: run for run in later}
    return [runs[job_id] for job_id in sorted(runs)]


def whole_indices(runs: Sequence[Job]) -> Ranges:
    """Return the indices that a job has after these runs, which are in the order of `runs_of`."""
    for run in reversed(runs):
        if run.record.whole is not UNSET:
            return run.record.whole
    return union_ranges(*(index_ranges(run.indices) for run in runs))


def current_runs(jobs: JobTable, job: Job) -> dict[int, Job]:
    """Map each index of the whole to its newest run, in ascending order. The indices of removed rows are omitted."""
    runs = runs_of(jobs, job)
    newest: dict[int, Job] = {}
    for run in runs:
        newest |= dict.fromkeys(run.indices, run)
    if len(runs) == 1 and job.record.whole is UNSET:
        return newest
    return {index: newest[index] for index in sequence_of(whole_indices(runs)) if index in newest}


def current_steps(jobs: JobTable, job: Job) -> dict[str, Job]:
    """Map each step of a job's workflow to its newest run, in the order of their first runs. Removed steps are omitted.

    A job outside a workflow is its only step. The state of a step is that of its `current_runs`, not that of this run.
    """
    if job.spec.workflow:
        members = sorted(jobs.of_workflow(job.spec.workflow), key=lambda run: run.id)
    else:
        members = runs_of(jobs, job)[-1:]
    newest = {run.spec.name: run for run in members}
    return {name: run for name, run in newest.items() if run.record.whole != ()}
