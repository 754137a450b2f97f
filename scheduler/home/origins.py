"""Give the rerun of a script the identity of its first job, as a requeued job has in Slurm."""

from msgspec import UNSET
from msgspec.structs import replace

from scheduler.home.job_table import JobTable
from scheduler.home.jobs import Job
from scheduler.model.job import JobSpec, Origin
from scheduler.model.task import count_restarts


def with_origin(jobs: JobTable, job: Job, spec: JobSpec, *, continues: bool) -> JobSpec:
    """Return the spec of a rerun of `job` with its origin.

    A rerun that `continues` the job has its IDs. Any other rerun inherits only the shape of its array.
    """
    if spec.script is None:
        return spec
    # The reruns of releases before 0.7 have no origin, but refer to their first job.
    first = jobs.get(job.record.first_run, job)
    is_partial = job.record.whole is UNSET and len(job.indices) < len(first.indices)
    source = first if is_partial else job
    origin = job.spec.origin
    if origin is None or (not origin.job and _is_complete(origin, job.spec)):
        origin = Origin(source.id, source.spec.array)
    if origin.array is not None and spec.array is not None and _is_complete(origin, spec):
        spec = replace(spec, array=replace(origin.array, throttle=spec.array.throttle))  # It has the original step.
    if not continues:
        return replace(spec, origin=None if _is_complete(origin, spec) else Origin(job=0, array=origin.array))
    earlier = [job, *jobs.continuations_of(origin.job)]
    runs: list[tuple[int, int]] = []
    previous_count = None
    for index in spec.indices():
        count = max((_runs(run, index) for run in earlier if index in run.indices), default=0)
        if count != previous_count:
            runs.append((index, count))
            previous_count = count
    return replace(spec, origin=Origin(origin.job, origin.array, tuple(runs)))


def keeping_output(spec: JobSpec) -> JobSpec:
    """Return a rerun's spec that preserves the output files of earlier runs."""
    if spec.script is None or spec.script.append:
        return spec
    origin = spec.origin or Origin(job=0, array=spec.array)
    return replace(spec, origin=replace(origin, keeps_output=True))


def _is_complete(origin: Origin, spec: JobSpec) -> bool:
    return origin.array is None or len(origin.array) == len(spec.indices())


def _runs(job: Job, index: int) -> int:
    """Return how often a task has run in a job and in the jobs that it continues."""
    task = job.task(index)
    inherited = job.spec.origin.earlier_runs(index) if job.spec.origin is not None else 0
    restarts = count_restarts([old.attempt for old in task.previous if not old.unconfirmed])
    return inherited + restarts + (1 if task.attempt else 0)
