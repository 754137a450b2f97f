"""Track which dependencies of each job are satisfied, and store that in its record.

A job can have thousands of dependencies. A new status therefore evaluates only the dependencies on that job.
"""

import heapq
from collections.abc import Callable
from itertools import islice
from math import inf

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.records import put_job
from scheduler.home.dependencies import (
    NAMED_MAX,
    NEVER_SATISFIED,
    DependencyState,
    combine,
    evaluate,
    explain_dependency,
    rerun_hint,
)
from scheduler.home.job_watch import JobWatches, Target
from scheduler.home.jobs import Job
from scheduler.model.messages import WatchedJobStatus
from scheduler.model.ranges import subtract_ranges, union_ranges
from scheduler.model.spec.queueing import After, Dependency

UNBATCHED_MAX = 100
BATCHES = 20
SAVE_DELAY_S = 60.0
"""A job with more than `UNBATCHED_MAX` dependencies stores them in batches, but at the latest after this time."""


class DependencyTracker:
    """The dependencies of one unfinished job. They are identified by their positions in its spec."""

    def __init__(self, fx: Effects, job: Job, watches: JobWatches) -> None:
        self._job = job
        self._watches = watches
        self._after = job.spec.queueing.after
        self._owner = job.record.owner
        self.corresponding = job.spec.queueing.corresponding
        self._settled = set(job.record.settled)
        self._waiting: dict[int, None] = {}
        self._outdated = dict.fromkeys(range(len(self._after)))
        self._delayed: list[tuple[float, int]] = []
        """A heap of (due time, position) for the dependencies that wait only for their delay."""
        self._positions: dict[Target, list[int]] = {}
        self._saved_count = len(self._settled)
        self._save_s = inf
        self.outcome = DependencyState.WAITS
        self._unsatisfied: dict[tuple[int, int], set[int]] = {}
        """For each range of tasks with its own dependencies, the positions of those that still block it."""
        self.impossible_tasks: list[tuple[tuple[int, int], str]] = []
        """The ranges of tasks that can never start, with the reasons. The caller cancels and removes them."""
        job.failed_dependencies = {}
        job.awaits_rerun = False
        for position, dependency in enumerate(self._after):
            self._positions.setdefault(dependency.target, []).append(position)
            if self._needs_status(position):
                watches.watch(fx, dependency.target, job.id, task_by_task=dependency.kind is After.CORRESPONDING)
            if dependency.for_tasks and position not in self._settled:
                self._unsatisfied.setdefault(dependency.for_tasks, set()).add(position)
        if job.waits_per_task and self.corresponding is None:
            job.release_tasks(subtract_ranges(((0, job.indices[-1]),), union_ranges(self._unsatisfied)))

    def close(self) -> None:
        for target in self._positions:
            self._watches.unwatch(target, self._owner, self._job.id)

    @property
    def next_update_s(self) -> float:
        """The time at which `update` must be called even without a new status."""
        if not self._delayed:
            return self._save_s
        due_s, _ = self._delayed[0]
        return min(self._save_s, due_s)

    def on_status(self, target: Target) -> None:
        self._outdated.update(dict.fromkeys(self._positions[target]))

    def release_tasks(self, fx: Effects, status: WatchedJobStatus) -> bool:
        """For `aftercorr`, unblock each task whose counterpart has succeeded. Return whether the status is final."""
        if self.corresponding is None or self.corresponding.target != (status.job, status.task):
            return False
        job = self._job
        job.release_tasks(status.ranges)
        job.awaits_rerun = status.is_rerunning
        if not status.known or not self._watches.is_final(status.job, self._owner):
            return False
        position = self._after.index(self.corresponding)
        if position not in self._settled or job.record.released != job.released_ranges:
            job.record = replace(job.record, released=job.released_ranges)
            self._mark_settled([position])
            self._save(fx)
        return True

    def update(self, fx: Effects) -> None:
        """Bring `outcome` up to date. Satisfied dependencies are stored, because the other jobs may be deleted."""
        while self._delayed and self._delayed[0][0] <= fx.now:
            _, position = heapq.heappop(self._delayed)
            self._outdated[position] = None
        satisfied = [position for position in self._outdated if self._evaluate(position, fx.now)]
        self._outdated.clear()
        if satisfied:
            self._mark_settled(satisfied)
            self._save_s = min(self._save_s, fx.now + SAVE_DELAY_S)
        former = self.outcome
        counts = {DependencyState.WAITS: len(self._waiting), DependencyState.NEVER: len(self._job.failed_dependencies)}
        counts[DependencyState.MET] = len(self._after) - sum(counts.values())
        self.outcome = combine((state for state in counts if counts[state]), self._job.spec.queueing.after_any)
        unsaved = len(self._settled) - self._saved_count
        batch_size = len(self._after) // BATCHES if len(self._after) > UNBATCHED_MAX else 1
        is_due = self.outcome is not former or fx.now >= self._save_s or unsaved >= batch_size
        if unsaved and is_due:
            self._save(fx)

    def explain(self, unavailable_reason: Callable[[Dependency], str]) -> str:
        """Return the reason why the dependencies are not satisfied."""
        is_unsatisfiable = self.outcome is DependencyState.NEVER
        positions = self._job.failed_dependencies if is_unsatisfiable else self._waiting
        texts = []
        for dependency in self._first(positions):
            progress = self._watches.progress(dependency.target, self._owner)
            texts.append(explain_dependency(dependency, progress, unavailable_reason(dependency)))
        if len(positions) > NAMED_MAX:
            texts.append(f"{len(positions) - NAMED_MAX:,} more")
        if is_unsatisfiable:
            return f"{NEVER_SATISFIED} {' and '.join(texts)}"
        separator = " or " if self._job.spec.queueing.after_any else " and "
        return f"waiting for {separator.join(texts)}"

    def advice(self) -> str:
        """Return the text to append to the reason if a rerun could satisfy a failed dependency, or else ""."""
        for dependency in self._first(self._job.failed_dependencies):
            progress = self._watches.progress(dependency.target, self._owner)
            if progress is not None and progress.known and not progress.succeeded:
                return rerun_hint(dependency.job)
        return ""

    def _first(self, positions: dict[int, None]) -> list[Dependency]:
        return [self._after[position] for position in sorted(islice(positions, NAMED_MAX))]

    def _evaluate(self, position: int, now: float) -> bool:
        """Record the state of one dependency, and return whether it has just become permanently satisfied."""
        dependency = self._after[position]
        progress = self._watches.progress(dependency.target, self._owner)
        if position in self._settled:
            state = DependencyState.MET
        else:
            state = evaluate(dependency, progress, now)
        if dependency.for_tasks in self._unsatisfied:
            self._update_tasks(position, dependency.for_tasks, state, explain_dependency(dependency, progress))
        groups = {DependencyState.WAITS: self._waiting, DependencyState.NEVER: self._job.failed_dependencies}
        for group_state, positions in groups.items():
            if state is group_state and not dependency.for_tasks:
                positions[position] = None
            else:
                positions.pop(position, None)
        begun_s = None if progress is None else progress.begun_s
        if state is DependencyState.WAITS and dependency.delay_s and begun_s is not None:
            heapq.heappush(self._delayed, (begun_s + dependency.delay_s, position))
        is_new = position not in self._settled
        return is_new and state is DependencyState.MET and dependency.kind is not After.CORRESPONDING

    def _update_tasks(self, position: int, tasks: tuple[int, int], state: DependencyState, reason: str) -> None:
        """Apply the state of a dependency that blocks only these tasks."""
        if state is DependencyState.NEVER:
            self.impossible_tasks.append((tasks, f"{NEVER_SATISFIED} {reason}"))
        elif state is DependencyState.MET:
            self._unsatisfied[tasks].discard(position)
            if not self._unsatisfied[tasks]:
                del self._unsatisfied[tasks]
                self._job.release_tasks((tasks,))

    def _mark_settled(self, positions: list[int]) -> None:
        record = self._job.record
        new = tuple(position for position in positions if position not in self._settled)
        self._job.record = replace(record, settled=record.settled + new)
        self._settled.update(new)
        for target in {self._after[position].target: None for position in positions}:
            if not any(map(self._needs_status, self._positions[target])):
                self._watches.unwatch(target, self._owner, record.id)

    def _save(self, fx: Effects) -> None:
        put_job(fx, self._job.record)
        self._saved_count = len(self._settled)
        self._save_s = inf

    def _needs_status(self, position: int) -> bool:
        """Return whether a dependency's job must be watched. A rerun can release tasks that `aftercorr` has blocked."""
        if position not in self._settled:
            return True
        return self._after[position].kind is After.CORRESPONDING and bool(self._job.never_released)
