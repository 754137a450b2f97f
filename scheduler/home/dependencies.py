"""Evaluates dependencies between jobs: whether one is met, still waits, or can never be met.

A fact (it began, it ended, how) never becomes untrue, so messages may come late, doubled or out of order. A job that
nobody knows any more ended long ago: a dependency on its end is met, one on its success never will be. Pure functions;
`job_watch.py` sends and receives the facts. The meanings are Slurm's.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from dataclasses import dataclass

from scheduler.home.jobs import Job
from scheduler.model.job import State
from scheduler.model.ranges import Ranges, index_ranges
from scheduler.model.spec.queueing import After, Dependency


class DependencyState(enum.Enum):
    """How it stands with one dependency."""

    MET = "met"
    WAITS = "waits"
    NEVER = "never"


@dataclass(slots=True)
class JobProgress:
    """What is known of a job that others wait for. `begun_s`: since when all its tasks have begun, on our clock."""

    known: bool = True
    begun_s: float | None = None
    ended: bool = False
    succeeded: bool = False

    @property
    def is_final(self) -> bool:
        """Whether nothing more is to be learnt of it."""
        return self.ended or not self.known

    def merge(self, newer: JobProgress) -> None:
        self.known = self.known and newer.known
        self.begun_s = newer.begun_s if self.begun_s is None else self.begun_s
        self.ended = self.ended or newer.ended
        self.succeeded = self.succeeded or newer.succeeded


def progress_of(job: Job) -> JobProgress:
    return JobProgress(True, job.begun_s, job.finished, job.finished and job.state is State.SUCCEEDED)


def progress_of_task(job: Job, index: int, now: float) -> JobProgress:
    """Return the facts about one task of a job of this home; since when it runs counts from now on."""
    state = State.CANCELLED if job.is_cancelled(index) and index not in job.tasks else job.task(index).state
    begun_s = None if state is State.PENDING else now
    return JobProgress(True, begun_s, state.final, state is State.SUCCEEDED)


def evaluate(dependency: Dependency, progress: JobProgress | None, now: float) -> DependencyState:
    """Judge one dependency by what is known of its job (None: nothing yet)."""
    if progress is None:
        return DependencyState.WAITS
    match dependency.kind:
        case After.CORRESPONDING:
            return DependencyState.MET if progress.known else DependencyState.NEVER
        case After.AFTER:
            begun = progress.begun_s is not None and now >= progress.begun_s + dependency.delay_s
            return DependencyState.MET if begun or not progress.known else DependencyState.WAITS
        case After.ANY:
            return DependencyState.MET if progress.is_final else DependencyState.WAITS
        case After.OK | After.NOT_OK:
            if not progress.known:
                return DependencyState.NEVER
            if not progress.ended:
                return DependencyState.WAITS
            return DependencyState.MET if progress.succeeded is (dependency.kind is After.OK) else DependencyState.NEVER


def combine(states: Iterable[DependencyState], alternatives: bool) -> DependencyState:
    """Judge a job's dependencies together: all of them are needed, or one is (`alternatives`)."""
    distinct = set(states)
    if not distinct:
        return DependencyState.MET
    decisive, other = (
        (DependencyState.MET, DependencyState.NEVER) if alternatives else (DependencyState.NEVER, DependencyState.MET)
    )
    if decisive in distinct:
        return decisive
    return other if distinct == {other} else DependencyState.WAITS


def format_dependency(dependency: Dependency) -> str:
    """Write a dependency as users do: `afterok:1001`."""
    return f"{dependency.kind.value}:{dependency.job}" + (f"+{dependency.delay_s:g}s" if dependency.delay_s else "")


def explain_dependency(dependency: Dependency, progress: JobProgress | None, absence: str = "") -> str:
    """Say what keeps a dependency from being met; `absence`: why that job's home can't be asked."""
    if progress is None:
        return f"{format_dependency(dependency)}: {absence or 'no status received yet from the home node of that job'}"
    if not progress.known:
        return f"{format_dependency(dependency)}: there is no such job any more"
    if progress.ended:
        return f"{format_dependency(dependency)}: that job {'succeeded' if progress.succeeded else 'did not succeed'}"
    status = "is running" if progress.begun_s is not None else "has not started all its tasks"
    if absence:
        status = "was running" if progress.begun_s is not None else "had not started all its tasks"
        return f"{format_dependency(dependency)}: {absence}; at its last report, that job {status}"
    return f"{format_dependency(dependency)}: that job {status}"


def succeeded_ranges(job: Job, past: int = -1) -> Ranges:
    """Return the indices above `past` of the tasks that have succeeded, as ranges (first, last)."""
    return tuple(index_ranges(sorted(index for index in job.succeeded() if index > past)))
