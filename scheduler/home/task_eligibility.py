"""Determine when each task became eligible, so that reports count only the wait for capacity as waiting."""

from scheduler.home.eligible_times import EligibleTimes
from scheduler.home.jobs import Job


def note_eligible(job: Job, unix_s: float, *, was_blocked: bool = False) -> None:
    """Note the array tasks that have just become eligible, which are all of them if the job `was_blocked`."""
    array = job.spec.array
    released = ((0, len(job.indices) - 1),) if was_blocked else job.pop_released()
    if array is None or not (released or array.throttle):
        return
    job.eligible_times = job.eligible_times or EligibleTimes()
    job.eligible_times.release(released, unix_s)
    job.eligible_times.set_free_slots(min(array.throttle - job.slots, job.waiting), unix_s)


def take_eligible_time(job: Job, index: int, unix_s: float) -> float:
    """Return since when a task that is being placed has been eligible, or 0 if that follows from its job."""
    note_eligible(job, unix_s)
    if job.eligible_times is None or job.spec.rank_of(index):
        return 0.0
    return job.eligible_times.take(job.indices.index(index))


def eligible_time_in_range(job: Job, index: int, started_unix_s: float) -> float:
    """Like `take_eligible_time`, for a task of a range. Under a throttle, it starts as soon as its slot is free."""
    if job.spec.array is not None and job.spec.array.throttle:
        return started_unix_s
    return take_eligible_time(job, index, started_unix_s)


def eligible_unix_s(job: Job, index: int) -> float:
    """Return the time from which no hold, dependency, start time or throttle delayed a task's first attempt."""
    record = job.record
    own_unix_s = job.task(job.spec.element_of(index)).eligible_unix_s
    return max(own_unix_s, record.submitted_unix_s, record.unblocked_unix_s or 0.0, job.spec.queueing.begin_unix_s)
