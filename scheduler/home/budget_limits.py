"""Handle a task that reaches a default time limit which a budget has shortened.

The owner did not choose that limit, so the task returns to the queue instead of failing. Its job then waits for a
longer limit, because another attempt with the same one would only spend the budget. The attempt's history entry and its
time limit are in the ledger, so the wait survives a restart or a failover of the home node.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.records import put_job
from scheduler.home.jobs import Job
from scheduler.model.formatting import format_duration
from scheduler.model.job import JobSpec, PendingReason
from scheduler.model.task import PreviousAttempt
from scheduler.settings.inherited import with_terms
from scheduler.settings.job_policy import JobPolicy, can_requeue

REQUEUED_AT_LIMIT = "requeued at a time limit that a budget had shortened"
"""The reason of such an attempt. It identifies the attempt in stored records, so it must not change."""


def returns_to_queue(policy: JobPolicy, job: Job, index: int) -> bool:
    """Return whether a task whose attempt has reached its time limit is requeued."""
    if not can_requeue(job.spec):
        return False
    if job.has_finished_member(index):
        return False
    spec = with_terms(job.spec, job.tasks[index].terms)
    has_own_limit = job.record.time_limit_of(index, job.tasks[index].attempt) != job.spec.time_limit_s
    return not has_own_limit and policy.is_time_shortened(job.record.owner, spec)


def record_reached_limit(fx: Effects, job: Job, index: int) -> None:
    """Store the time limit of a task's latest attempt. One entry for each limit is enough for a whole array."""
    spec = with_terms(job.spec, job.tasks[index].terms)
    if not is_too_short(job, spec):
        entry = (index, job.tasks[index].attempt, spec.time_limit_s)
        job.record = replace(job.record, own_time_limits=(*job.record.own_time_limits, entry))
        put_job(fx, job.record)


def reached_limit_s(job: Job) -> float:
    """Return the longest shortened time limit that an attempt of the job has reached, or 0."""
    return max(_reached_limits_s(job), default=0.0)


def _reached_limits_s(job: Job) -> Iterator[float]:
    for index, attempt, limit_s in job.record.own_time_limits:
        for previous in job.task(index).previous:
            if limit_s and previous.attempt == attempt and previous.reason == REQUEUED_AT_LIMIT:
                yield limit_s


def previous_limit_s(job: Job, index: int, previous: PreviousAttempt) -> float | None:
    """Return the time limit of an earlier attempt.

    A shortened limit is stored only for the first task that reached it. For the others, the run time identifies it.
    """
    limit_s = job.time_limit_of(index, previous.attempt)
    if previous.reason != REQUEUED_AT_LIMIT or limit_s != job.spec.time_limit_s:
        return limit_s
    result = previous.result
    run_s = result.ended_unix_s - result.started_unix_s if result is not None else 0.0
    return min(_reached_limits_s(job), key=lambda reached_s: abs(reached_s - run_s), default=limit_s)


def is_too_short(job: Job, spec: JobSpec) -> bool:
    """Return whether `spec` has a default time limit that the job has already reached."""
    if not spec.queueing.has_default_time or spec.time_limit_s is None:
        return False
    return spec.time_limit_s <= reached_limit_s(job)


def pending_reasons(policy: JobPolicy, job: Job) -> Iterator[PendingReason]:
    if is_too_short(job, job.spec):
        text = (
            f"waiting until its budget covers a longer time limit than {format_duration(reached_limit_s(job))} "
            f"(ask an operator to raise the budget, or run `fofoca job update {job.id} --time LIMIT`)"
        )
        yield PendingReason("limit", text, limit=policy.budget_behind_default(job.record.owner, job.spec))
