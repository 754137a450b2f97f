"""Start a job's tasks only while they can still finish by its deadline.

A task needs its minimum time, or else its whole time limit. The home cancels a waiting task once less time remains. An
attempt whose limit would pass the deadline gets a shorter limit, which its node enforces like any other.
"""

from math import floor, inf

from msgspec.structs import replace

from scheduler.core.clock import format_time
from scheduler.core.effects import Effects
from scheduler.core.records import put_job, put_task
from scheduler.home.jobs import Job
from scheduler.model.errors import InvalidSpec
from scheduler.model.formatting import format_duration
from scheduler.model.job import JobKind, JobSpec, PendingReason
from scheduler.model.ranges import Ranges
from scheduler.model.reasons import DEADLINE_CODE, MISSED_DEADLINE

TOO_LATE = PendingReason("begin", MISSED_DEADLINE, DEADLINE_CODE)
RUN_S_MIN = 1.0
STORED_LIMITS_MAX = 1_000
"""The number of finished attempts whose shortened limits stay in a job's record."""


def _needed_s(spec: JobSpec) -> float:
    durations_s = filter(None, (spec.queueing.time_min_s, spec.time_limit_s))
    return min(durations_s, default=RUN_S_MIN)


def latest_start_unix_s(spec: JobSpec) -> float:
    """Return the time from which no task of a job with a deadline may start."""
    return spec.queueing.deadline_unix_s - _needed_s(spec)


def check_deadline(spec: JobSpec, unix_s: float) -> None:
    """Raise InvalidSpec if a job could not meet its deadline even on an idle cluster."""
    queueing = spec.queueing
    if not queueing.deadline_unix_s:
        return
    deadline = format_time(queueing.deadline_unix_s)
    if spec.kind is not JobKind.BATCH:
        raise InvalidSpec("queueing.deadline_unix_s", deadline, "Only batch jobs can have a deadline.")
    start_unix_s = max(unix_s, queueing.begin_unix_s)
    if start_unix_s < latest_start_unix_s(spec):
        return
    if queueing.deadline_unix_s <= unix_s:
        raise InvalidSpec("queueing.deadline_unix_s", deadline, "The deadline has passed. Use a later time.")
    if queueing.deadline_unix_s <= start_unix_s:
        expected = f"Use a time before the deadline, {deadline}."
        raise InvalidSpec("queueing.begin_unix_s", format_time(start_unix_s), expected)
    field = "queueing.time_min_s" if queueing.time_min_s else "time_limit_s"
    remaining = format_duration(queueing.deadline_unix_s - start_unix_s)
    expected = f"Only {remaining} would remain until the deadline. Request less time, or use a later deadline."
    raise InvalidSpec(field, format_duration(_needed_s(spec)), expected)


def overdue_positions(job: Job) -> Ranges | None:
    """Return the positions of the tasks to cancel, () for the whole job, or None if there are none."""
    if TOO_LATE not in job.pending_reasons or not job.waiting:
        return None
    if not job.live:
        return ()
    if job.spec.gang is not None and job.spec.array is None:  # Its other members are being stopped for a restart.
        return None
    return job.positions_not_live or None


def shorten_time_limit(fx: Effects, job: Job, index: int, unix_s: float) -> None:
    """Store a shorter limit for a task's new attempt if it could otherwise run past the deadline."""
    record = job.tasks[index]
    remaining_s = max(RUN_S_MIN, float(floor(job.spec.queueing.deadline_unix_s - unix_s)))
    if remaining_s >= (job.time_limit_of(index, record.attempt) or inf):
        return
    if record.terms is not None and record.terms.element is not None:  # These terms take precedence over the job's.
        element = replace(record.terms.element, time_limit_s=remaining_s)
        job.put(index, replace(record, terms=replace(record.terms, element=element)))
        put_task(fx, job.id, index, job.tasks[index])
        return
    limits = (*job.record.own_time_limits, (index, record.attempt, remaining_s))
    older = limits[:-STORED_LIMITS_MAX]
    in_use = [(task, number, limit_s) for task, number, limit_s in older if not number or task in job.live]
    job.record = replace(job.record, own_time_limits=(*in_use, *limits[-STORED_LIMITS_MAX:]))
    put_job(fx, job.record)
