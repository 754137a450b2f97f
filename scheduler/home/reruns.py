"""Combine a job's results with those of its reruns, for the jobs that depend on it.

A rerun is a new job, because results are final. A dependency or an input keeps the earlier job's ID, and a task that
did not succeed there counts with the first rerun in which it did.
"""

from collections.abc import Iterable, Iterator

from scheduler.home.dependencies import JobProgress, has_exited, progress_of, progress_of_task
from scheduler.home.job_table import JobTable
from scheduler.home.jobs import Job
from scheduler.model.job import JobKind, State
from scheduler.model.job_id import home_number
from scheduler.model.spec.queueing import After, Unmet


def successes(jobs: JobTable, job: Job) -> dict[int, Job]:
    """Map each index that succeeded to the job or rerun that has its result. A gang counts only as a whole."""
    runs = [job, *jobs.reruns_of(job)]
    if job.spec.gang is not None and job.gangs is None:
        runs = [next((run for run in runs if run.state is State.SUCCEEDED), job)]
    run_by_index = {}
    for run in reversed(runs):  # An earlier success overwrites a later one.
        for index in run.succeeded():
            if run is job or index in job.indices:
                run_by_index[index] = run
    return run_by_index


def active_tasks(runs: Iterable[Job]) -> dict[int, Job]:
    """Map each index that is pending or running in one of these jobs to that job."""
    active = {}
    for run in runs:
        if not run.finished and not run.record.cancelled:
            unfinished = (index for index in run.indices if not run.task_state(index).final)
            active.update({index: run for index in unfinished if not run.is_cancelled(index)})
    return active


def covering_runs(jobs: JobTable, job: Job) -> dict[int, Job]:
    """Map each index that needs no further rerun to the run in which it has succeeded or still can."""
    overwritten = unsuccessful_continuations(jobs, job)
    succeeded = {index: run for index, run in successes(jobs, job).items() if index not in overwritten}
    active = active_tasks([*jobs.reruns_of(job), *jobs.continuations_of(job.id)])
    return succeeded | {index: run for index, run in active.items() if index in job.indices}


def has_failures(jobs: JobTable, job: Job) -> bool:
    """Return whether a job has finished without success, or a requeue has since replaced its success."""
    return job.finished and (job.state is not State.SUCCEEDED or bool(unsuccessful_continuations(jobs, job)))


def completed_tasks(jobs: JobTable, job: Job) -> set[int]:
    """Return the indices that satisfy `aftercorr`. A requeued task counts only once its latest run has succeeded.

    The tasks that a rerun does not repeat count with their results in the other runs.
    """
    completed = successes(jobs, job).keys() - unsuccessful_continuations(jobs, job)
    first, _ = jobs.find(repeated_id(job)) or (job, None)
    if first.id < job.id:
        completed.update(index for index in completed_tasks(jobs, first) if index not in job.indices)
    return completed


def repeated_id(job: Job) -> int:
    """Return the ID of the job that a rerun repeats, or else the job's own ID."""
    return job.spec.original_job or job.record.first_run


def arrays_with_cancelled_tasks(jobs: JobTable, job: Job) -> Iterator[Job]:
    """Yield the local jobs in which `aftercorr` cancelled the counterparts of `job`'s failures, and need a rerun."""
    runs = {job.id, *jobs.earlier_runs(job), *(rerun.id for rerun in jobs.reruns_of(job))}
    for dependent in jobs.by_owner[job.record.owner].values():
        queueing = dependent.spec.queueing
        dependency = queueing.corresponding
        if dependency is None or dependency.job not in runs or queueing.unmet is not Unmet.CANCEL:
            continue
        is_satisfied = queueing.after.index(dependency) in dependent.record.satisfied_dependencies(dependent.indices)
        if dependent.record.cancelled_tasks and not is_satisfied and not jobs.reruns_of(dependent):
            yield dependent


def unsuccessful_continuations(jobs: JobTable, job: Job) -> set[int]:
    """Return the requeued tasks whose latest run has not succeeded."""
    runs = list(jobs.continuations_of(job.id))
    runs += (run for run in jobs.reruns_of(job) if run.state is State.SUCCEEDED)
    runs.sort(key=lambda run: run.id)
    latest = {index: run for run in runs for index in run.indices}
    # A gang can succeed although the members that only reserve capacity were stopped.
    return {index for index, run in latest.items() if State.SUCCEEDED not in (run.state, run.task(index).state)}


def progress_with_reruns(jobs: JobTable, job: Job, index: int | None, now: float) -> JobProgress:
    """Return the progress of a job, or of its task `index`.

    A rerun that continues a script overwrites its files. As in Slurm, the latest run of each task therefore decides.
    """
    progress = _best_progress(jobs, job, index, now)
    runs = [run for run in jobs.continuations_of(job.id) if index is None or index in run.indices]
    if not runs or not progress.ended:
        return progress
    if index is None:
        have_finished = all(has_exited(run) for run in runs)
    else:
        have_finished = all(progress_of_task(run, index, now).ended for run in runs)
    if not have_finished:
        return JobProgress(begun_s=progress.begun_s, is_rerunning=True)
    unsuccessful = unsuccessful_continuations(jobs, job)
    if index in unsuccessful or (index is None and unsuccessful):
        progress.succeeded = False
    return progress


def _best_progress(jobs: JobTable, job: Job, index: int | None, now: float) -> JobProgress:
    """Return the progress in which each task counts with its first success."""
    progress = progress_of(job) if index is None else progress_of_task(job, index, now)
    reruns = jobs.reruns_of(job)
    if not reruns or not progress.ended or progress.succeeded:
        return progress
    if index is None:
        is_active = not all(map(has_exited, reruns))
        progress.succeeded = not is_active and len(successes(jobs, job)) == len(job.indices)
    else:
        tasks = [progress_of_task(rerun, index, now) for rerun in reruns if index in rerun.indices]
        is_active = not all(task.ended for task in tasks)
        progress.succeeded = any(task.succeeded for task in tasks)
    progress.is_rerunning = is_active and not progress.succeeded
    return progress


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


def continuation(jobs: JobTable, job: Job) -> Job | None:
    """Return the rerun of a job that a dependency had cancelled, if that rerun has succeeded or still can."""
    if job.spec.workflow or not _was_blocked(job):
        return None
    complete = (rerun for rerun in jobs.reruns_of(job) if len(rerun.indices) == len(job.indices))
    return next((rerun for rerun in complete if not rerun.finished or rerun.state is State.SUCCEEDED), None)


def completing_rerun(jobs: JobTable, job: Job) -> Job | None:
    """Return the rerun with which the last failed task of a job outside a workflow has succeeded or still can."""
    if job.spec.workflow or not has_failures(jobs, job):
        return None
    runs = covering_runs(jobs, job)
    if len(runs) < len(job.indices):
        return None
    latest = max(runs.values(), key=lambda run: run.id)
    return None if latest is job else latest


def _was_blocked(job: Job) -> bool:
    return job.spec.kind is JobKind.BATCH and job.finished and bool(job.record.unmet)
