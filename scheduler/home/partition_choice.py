"""Let a job that lists several partitions wait in all of them.

Each attempt records its partition. The job's spec names one too, for the API. An array
names its preferred open partition, and any other job moves to the one in which it starts.
"""

from math import inf

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.records import put_job
from scheduler.home.budget_limits import is_too_short
from scheduler.home.jobs import Job
from scheduler.model.job import JobSpec
from scheduler.model.settings import Partition
from scheduler.settings.gpu_sharing import with_gpu_request
from scheduler.settings.inherited import with_current_partition
from scheduler.settings.job_policy import PRIORITY_MAX, JobPolicy


def has_choice(job: Job) -> bool:
    """Return whether a job's next attempt may start in another partition than that of its spec."""
    if not job.spec.queueing.partitions or job.finished or job.task_time_limits or job.has_raised_retry:
        return False
    return not job.slots or job.spec.array is not None


def other_specs(policy: JobPolicy, job: Job) -> dict[str, JobSpec]:
    """Return the spec that a job would have in each of its other partitions in which it may start now."""
    if not has_choice(job):
        return {}
    specs = policy.in_other_partitions(job.record.owner, job.spec)
    return {name: spec for name, spec in specs.items() if not is_too_short(job, spec)}


def move(fx: Effects, policy: JobPolicy, job: Job, spec: JobSpec) -> None:
    """Store one of the specs from `other_specs`, or a spec that follows a change of the settings."""
    attempts = sum(task.attempt for task in job.tasks.values())
    job.record = job.record.before_update(spec, attempts, policy.wall.unix_s(fx.now))
    job.replace_spec(spec)
    job.exclusive_demand = policy.exclusive_demand(job.record.owner, spec)
    put_job(fx, job.record)
    fx.job_changed(job.id)


def fit_time_limit(policy: JobPolicy, job: Job, spec: JobSpec) -> JobSpec:
    """Return an updated spec in another of the job's partitions, if only that one allows its new time limit."""
    partition = policy.settings.get(Partition, spec.queueing.partition)
    if partition is None or spec.time_limit_s is None or not has_choice(job):
        return spec
    if spec.time_limit_s <= (partition.time_limit_max_s or inf):
        return spec
    explicit = replace(spec, queueing=replace(spec.queueing, has_default_time=False))
    return next(iter(policy.in_other_partitions(job.record.owner, explicit).values()), spec)


def follow_partitions(fx: Effects, policy: JobPolicy, job: Job) -> None:
    """Apply the current settings of a job's partition, and leave it if it blocks the job and another one does not."""
    if not job.spec.queueing.partition or job.finished:
        return
    spec = with_gpu_request(policy.settings, job.record.owner, with_current_partition(policy.settings, job.spec))
    if spec is not job.spec:
        move(fx, policy, job, replace(spec, priority=max(-PRIORITY_MAX, min(PRIORITY_MAX, spec.priority))))
    if not has_choice(job) or policy.may_start_in_partition(job.record.owner, job.spec):
        return
    if specs := other_specs(policy, job):
        move(fx, policy, job, next(iter(specs.values())))
