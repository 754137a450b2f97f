"""Evaluate whether a dependency between jobs is satisfied, still pending, or can never be satisfied.

The facts about a job (it started, it finished, it succeeded) are monotonic, so status messages may arrive late,
duplicated or out of order. A job without a record is assumed to have finished long ago. A dependency on its completion
is then satisfied, and a dependency on its success never will be.

The semantics are Slurm's. The functions are pure, and `job_watch.py` exchanges the facts between homes.
"""

import enum
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from msgspec.structs import replace

from scheduler.home.jobs import Job
from scheduler.model.job import JobSpec, State
from scheduler.model.job_id import home_number
from scheduler.model.spec.queueing import After, Dependency

NEVER_SATISFIED = "a dependency can never be satisfied:"
NAMED_MAX = 5
"""The number of dependencies that a pending reason names."""


class DependencyState(enum.Enum):
    """The result of evaluating a dependency."""

    MET = "met"
    WAITS = "waits"
    NEVER = "never"


@dataclass(slots=True)
class JobProgress:
    """The known facts about a job that other jobs depend on."""

    known: bool = True
    begun_s: float | None = None
    """The time on the local clock since which all of the job's tasks have started."""
    ended: bool = False
    succeeded: bool = False
    is_rerunning: bool = False
    """Whether the job did not succeed, but a rerun still can. The latest status decides."""

    @property
    def is_final(self) -> bool:
        """Whether the job has finished or is unknown. Only a rerun can then change its status."""
        return self.ended or not self.known

    def merge(self, newer: JobProgress) -> None:
        self.known = self.known and newer.known
        if self.begun_s is None:
            self.begun_s = newer.begun_s
        self.ended = self.ended or newer.ended
        self.succeeded = self.succeeded or newer.succeeded
        self.is_rerunning = newer.is_rerunning and not self.succeeded


def has_exited(job: Job) -> bool:
    return job.finished and not job.stopping


def after_exits(spec: JobSpec, ids: Iterable[int], local_job: Callable[[int], Job | None], number: int) -> JobSpec:
    """Return a spec that waits for the exits of these jobs. `number` is the number of the node that submits it."""

    def may_run(id_: int) -> bool:
        job = local_job(id_)
        return home_number(id_) != number if job is None else not has_exited(job)

    awaited = (Dependency(After.ANY, id_) for id_ in dict.fromkeys(ids) if may_run(id_))
    return replace(spec, queueing=replace(spec.queueing, after=(*spec.queueing.after, *awaited)))


def progress_of(job: Job) -> JobProgress:
    ended = has_exited(job)
    return JobProgress(known=True, begun_s=job.begun_s, ended=ended, succeeded=ended and job.state is State.SUCCEEDED)


def progress_of_task(job: Job, index: int, now: float) -> JobProgress:
    """Return whether one task of a local job has started, finished and succeeded, for evaluating dependencies.

    The start time of a started task is reported as `now`.
    """
    if job.is_cancelled(index) and index not in job.tasks:
        state = State.CANCELLED
    else:
        state = job.task_state(index)
    begun_s = None if state is State.PENDING else now
    members = job.members(index) if job.gangs is not None else (index,)
    ended = state.final and not any(member in (job.stopping or ()) for member in members)
    return JobProgress(known=True, begun_s=begun_s, ended=ended, succeeded=state is State.SUCCEEDED)


def evaluate(dependency: Dependency, progress: JobProgress | None, now: float) -> DependencyState:
    """Evaluate one dependency. `progress` is None if no status of the other job has arrived yet."""
    if progress is None:
        return DependencyState.WAITS
    match dependency.kind:
        case After.CORRESPONDING:
            return DependencyState.MET if progress.known else DependencyState.NEVER
        case After.AFTER:
            begun = progress.begun_s is not None and now >= progress.begun_s + dependency.delay_s
            if begun or not progress.known:
                return DependencyState.MET
            return DependencyState.WAITS
        case After.ANY:
            return DependencyState.MET if progress.is_final else DependencyState.WAITS
        case After.OK | After.NOT_OK:
            if not progress.known:
                return DependencyState.NEVER
            needs_success = dependency.kind is After.OK
            if not progress.ended or (progress.is_rerunning and needs_success):
                return DependencyState.WAITS
            if progress.succeeded is needs_success:
                return DependencyState.MET
            return DependencyState.NEVER


def combine(states: Iterable[DependencyState], alternatives: bool) -> DependencyState:
    """Combine the states of a job's dependencies. All are required, or only one if `alternatives` is true."""
    distinct = set(states)
    if not distinct:
        return DependencyState.MET
    decisive = DependencyState.MET if alternatives else DependencyState.NEVER
    if decisive in distinct:
        return decisive
    if DependencyState.WAITS in distinct:
        return DependencyState.WAITS
    return DependencyState.NEVER if alternatives else DependencyState.MET


def format_dependency(dependency: Dependency) -> str:
    """Format a dependency in command-line syntax, such as `afterok:1001`."""
    target = dependency.job if dependency.task is None else f"{dependency.job}_{dependency.task}"
    delay = f"+{dependency.delay_s:g}s" if dependency.delay_s else ""
    return f"{dependency.kind.value}:{target}{delay}"


def rerun_hint(job_id: int) -> str:
    """Return the advice to append to the reason of a job that depends on a failed one."""
    return f" (to continue, run `fofoca job rerun {job_id} --failed`)"


def explain_dependency(dependency: Dependency, progress: JobProgress | None, absence: str = "") -> str:
    """Explain why a dependency is not satisfied. `absence` is the reason why the other job's home is unavailable."""
    if progress is None:
        return f"{format_dependency(dependency)}: {absence or 'no status received yet from the home node of that job'}"
    if not progress.known:
        return f"{format_dependency(dependency)}: there is no such job any more"
    if progress.is_rerunning:
        return f"{format_dependency(dependency)}: that job is being rerun"
    if progress.ended:
        return f"{format_dependency(dependency)}: that job {'succeeded' if progress.succeeded else 'did not succeed'}"
    if absence:
        status = "was running" if progress.begun_s is not None else "had pending tasks"
        return f"{format_dependency(dependency)}: {absence}; at its last report, that job {status}"
    status = "is running" if progress.begun_s is not None else "has pending tasks"
    return f"{format_dependency(dependency)}: that job {status}"
