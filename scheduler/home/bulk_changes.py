"""Cancel, hold or release many jobs with one event, which costs one commit and one message to the queue leader."""

from scheduler.core.effects import Effects
from scheduler.home.home import Home
from scheduler.home.job_table import JobTable
from scheduler.model.errors import SchedulerError
from scheduler.model.events import CancelJob, Event, HoldJob, ReleaseJob
from scheduler.model.job import State
from scheduler.model.ranges import Ranges, positions_in

JobChange = CancelJob | HoldJob | ReleaseJob


class ChangeJobs(Event, frozen=True, gc=False):
    """Apply independent changes. The answer has the job's new state or the error for each of them."""

    changes: tuple[JobChange, ...]
    unix_s: float


def on_change_jobs(home: Home, fx: Effects, event: ChangeJobs) -> list[State | SchedulerError]:
    return [_apply(home, fx, change) for change in event.changes]


def _apply(home: Home, fx: Effects, change: JobChange) -> State | SchedulerError:
    try:
        job = home.job(change.job_id)
        match change:
            case CancelJob():
                home.on_cancel_job(fx, change)
            case HoldJob():
                home.on_hold_job(fx, change)
            case ReleaseJob():
                home.on_release_job(fx, change)
                # The next job must find this one in the queue and in the quotas, or it could start out of turn.
                home.quotas.update_job(job)
                home.queue_client.update(job)
    except SchedulerError as error:
        return error.with_traceback(None)
    return job.state


def unfinished_reruns(jobs: JobTable, job_id: int, tasks: Ranges) -> list[int]:
    """Return the unfinished reruns that continue a job, or any of the tasks with these indices."""
    reruns = (rerun for rerun in jobs.continuations_of(job_id) if not rerun.finished)
    return [rerun.id for rerun in reruns if not tasks or positions_in(rerun.indices, tasks)]
