"""Apply the rule of `runs.py` to the jobs that depend on a rerun, and to the tasks that a rerun replaces."""

from collections.abc import Iterator

from msgspec import UNSET

from scheduler.home.dependencies import JobProgress, has_exited, progress_of, progress_of_task
from scheduler.home.job_table import JobTable
from scheduler.home.jobs import Job
from scheduler.home.runs import current_runs, runs_of
from scheduler.model.errors import OperationNotAllowed
from scheduler.model.events import SubmitJob
from scheduler.model.job import JobKind, State
from scheduler.model.job_id import home_number
from scheduler.model.ranges import Ranges, index_ranges, ranges_contain
from scheduler.model.spec.queueing import After, Unmet


def successes(jobs: JobTable, job: Job) -> dict[int, Job]:
    """Map each index whose newest run has succeeded to that run."""
    runs = runs_of(jobs, job)
    if _is_only_run(runs):
        return dict.fromkeys(job.succeeded(), job)
    current = current_runs(jobs, job)
    return {index: run for run in runs for index in run.succeeded() if current.get(index) is run}


def complete_tasks(run: Job) -> set[int]:
    """Return the indices that need no rerun. A gang counts only as a whole."""
    if run.state is State.SUCCEEDED:  # The members of a gang that only reserve capacity were stopped.
        return set(run.indices)
    return set() if run.spec.gang is not None and run.gangs is None else set(run.succeeded())


def _is_only_run(runs: list[Job]) -> bool:
    return len(runs) == 1 and runs[0].record.whole is UNSET


def progress_with_reruns(jobs: JobTable, job: Job, index: int | None, now: float) -> JobProgress:
    """Return the progress of a job, or of its task `index`. It has finished once all of its runs have."""
    progress = progress_of(job) if index is None else progress_of_task(job, index, now)
    runs = runs_of(jobs, job)
    if not progress.ended or _is_only_run(runs):
        return progress
    if index is not None:
        newest = progress_of_task(next(run for run in reversed(runs) if index in run.indices), index, now)
        return JobProgress(True, progress.begun_s, newest.ended, newest.succeeded, is_rerunning=not newest.ended)
    if not all(map(has_exited, runs)):
        return JobProgress(begun_s=progress.begun_s, is_rerunning=True)
    current = current_runs(jobs, job)
    complete = {run.id: complete_tasks(run) for run in runs}
    progress.succeeded = bool(current) and all(index in complete[run.id] for index, run in current.items())
    return progress


# --- Tasks that a rerun replaces


def require_one_writer(jobs: JobTable, rerun: SubmitJob) -> None:
    """Raise OperationNotAllowed if a rerun would repeat or remove a task that may be running."""
    indices = rerun.spec.indices()
    for run in jobs.with_first_run(rerun.rerun_of):
        # A task of a range starts before its home node has a record of it.
        bound = (index for bound_range in run.ranges.values() for index in bound_range.left)
        for index in (*run.live, *bound):
            element = run.spec.element_of(index)
            if element in indices or (rerun.whole is not None and not ranges_contain(rerun.whole, element)):
                task = str(run.id) if run.spec.array is None else f"{run.id}.{element}"
                raise OperationNotAllowed(
                    f"Cannot rerun {run.name}, because {task} is still running, and would be repeated or removed. "
                    f"Wait for it, or run `fofoca job cancel {task}`."
                )


def superseded_tasks(jobs: JobTable, job: Job) -> Iterator[tuple[Job, Ranges]]:
    """Yield each unfinished run of a job with its unfinished tasks that no longer count, if it has any."""
    current = current_runs(jobs, job)
    for run in runs_of(jobs, job):
        superseded = (index for index in run.indices if current.get(index) is not run and run.is_unfinished(index))
        if not run.finished and (tasks := tuple(index_ranges(superseded))):
            yield run, tasks


# --- Jobs outside a workflow that a failure has cancelled


def arrays_with_cancelled_tasks(jobs: JobTable, job: Job) -> Iterator[Job]:
    """Yield the local jobs in which `aftercorr` cancelled the counterparts of `job`'s failures, and need a rerun."""
    runs = {job.record.first_run, *(run.id for run in runs_of(jobs, job))}
    for dependent in jobs.by_owner[job.record.owner].values():
        queueing = dependent.spec.queueing
        dependency = queueing.corresponding
        if dependency is None or dependency.job not in runs or queueing.unmet is not Unmet.CANCEL:
            continue
        is_satisfied = queueing.after.index(dependency) in dependent.record.satisfied_dependencies(dependent.indices)
        if dependent.record.cancelled_tasks and not is_satisfied and not jobs.reruns_of(dependent):
            yield dependent


def cancelled_dependents(jobs: JobTable, job: Job) -> Iterator[Job]:
    """Yield the local jobs that were cancelled because `job` failed, directly or indirectly, oldest first."""
    repeated = {job.record.first_run}
    owned = jobs.by_owner[job.record.owner].values()
    for dependent in sorted(filter(_was_blocked, owned), key=lambda blocked: blocked.record.first_run):
        if (
            dependent.record.first_run in repeated
            or jobs.reruns_of(dependent)
            or dependent.spec.workflow
            or dependent.spec.attached
        ):
            continue
        satisfied = dependent.record.satisfied_dependencies(dependent.indices)
        needed = [
            jobs.find(*dependency.target)
            for position, dependency in enumerate(dependent.spec.queueing.after)
            if dependency.kind is After.OK
            and position not in satisfied
            and home_number(dependency.job) == home_number(job.id)
        ]
        needed_runs = (target.record.first_run for target, _ in filter(None, needed))
        if all(needed) and not repeated.isdisjoint(needed_runs):
            repeated.add(dependent.record.first_run)
            yield dependent


def _was_blocked(job: Job) -> bool:
    return job.spec.kind is JobKind.BATCH and job.finished and bool(job.record.unmet)
