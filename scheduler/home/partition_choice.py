"""Let a job that lists several partitions wait in all of them, and move it to the one in which it starts.

A job's spec always names one partition, whose limits, tier and billing apply. The spec is shared by all tasks, so a job
moves only while none of them is placed.
"""

from __future__ import annotations

from math import inf

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.records import put_job
from scheduler.home.budget_limits import is_too_short
from scheduler.home.jobs import Job
from scheduler.model.job import FORMER_TERMS_MAX, JobSpec
from scheduler.model.settings import Partition
from scheduler.settings.job_policy import JobPolicy


def can_move(job: Job) -> bool:
    if not job.spec.queueing.partitions or job.slots or job.finished or job.task_time_limits:
        return False
    return len(job.record.former_terms) < FORMER_TERMS_MAX  # Otherwise the partition of an early attempt is lost.


def other_specs(policy: JobPolicy, job: Job) -> dict[str, JobSpec]:
    """Return the spec that a job would have in each of its other partitions in which it may start now."""
    if not can_move(job):
        return {}
    specs = policy.in_other_partitions(job.record.owner, job.spec)
    return {name: spec for name, spec in specs.items() if not is_too_short(job, spec)}


def move(fx: Effects, policy: JobPolicy, job: Job, spec: JobSpec) -> None:
    """Store one of the specs from `other_specs`, or a spec with a new default time limit."""
    attempts = sum(task.attempt for task in job.tasks.values())
    job.record = job.record.before_update(spec, attempts, policy.wall.unix_s(fx.now))
    job.replace_spec(spec)
    job.exclusive_demand = policy.exclusive_demand(job.record.owner, spec)
    put_job(fx, job.record)
    fx.job_changed(job.id)


def fit_time_limit(policy: JobPolicy, job: Job, spec: JobSpec) -> JobSpec:
    """Return an updated spec in another of the job's partitions, if only that one allows its new time limit."""
    partition = policy.settings.get(Partition, spec.queueing.partition)
    if partition is None or spec.time_limit_s is None or not can_move(job):
        return spec
    if spec.time_limit_s <= (partition.time_limit_max_s or inf):
        return spec
    explicit = replace(spec, queueing=replace(spec.queueing, has_default_time=False))
    return next(iter(policy.in_other_partitions(job.record.owner, explicit).values()), spec)


def leave_blocked_partition(fx: Effects, policy: JobPolicy, job: Job) -> None:
    """Move a job out of a partition that is closed or whose limits it exceeds, if another one accepts it."""
    if not can_move(job) or policy.may_start_in_partition(job.record.owner, job.spec):
        return
    if specs := other_specs(policy, job):
        move(fx, policy, job, next(iter(specs.values())))
