"""Derive the state, the task counts and the tasks of a job together with its reruns (see `home/runs.py`)."""

import heapq
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress

from scheduler.home.explain import last_failure
from scheduler.home.job_table import JobTable
from scheduler.home.jobs import Job
from scheduler.home.runs import current_runs, runs_of, whole_indices
from scheduler.model.errors import UnknownJob
from scheduler.model.job import State
from scheduler.model.ranges import Ranges, index_ranges, size
from scheduler.model.task import Failure
from scheduler.queries.job_views import chosen_tasks, task_counts, task_states


def combined_state(states: Iterable[State]) -> State:
    """Return the state of a job or workflow whose tasks or steps have these states."""
    present = set(states)
    if not all(state.final for state in present):
        return State.PENDING if present == {State.PENDING} else State.RUNNING
    return next((state for state in (State.FAILED, State.LOST, State.CANCELLED) if state in present), State.SUCCEEDED)


class Whole:
    """The runs of one job, sweep or step. A job without reruns costs constant time."""

    def __init__(self, jobs: JobTable, job: Job) -> None:
        self.id = job.id
        self.runs = runs_of(jobs, job)
        self._run_by_index = current_runs(jobs, job) if len(self.runs) > 1 or job.record.rerun_of else {}
        self._sizes = Counter(run.record.id for run in self._run_by_index.values())
        self.current = [run for run in self.runs if run.id in self._sizes] or self.runs[-1:]
        """The runs that have current tasks, oldest first. A removed step has the run that has removed it."""
        newest = self.current[-1]
        self.indices: Ranges = whole_indices(self.runs) if self._run_by_index and newest.spec.array else ()
        """The indices of the whole, or () if the newest of `current` alone represents it."""
        if size(self.indices) in (0, self._sizes[newest.id]) and self._sizes[newest.id] in (0, len(newest.indices)):
            self.indices = ()
            self.current = [newest]

    def is_current(self, run: Job, index: int) -> bool:
        """Return whether one of the `current` runs has the result of a task."""
        return not self.indices or self._run_by_index.get(run.spec.element_of(index)) is run

    def current_count(self, run: Job) -> int:
        """Return the number of a run's tasks that no later run has repeated or removed."""
        if self.indices:
            return self._sizes[run.id]
        return len(run.shown_indices) if run is self.current[-1] else 0

    def counts(self) -> Counter[State]:
        """Count the current tasks by state. Those whose run has expired from the history count as lost."""
        counts = Counter({State.LOST: size(self.indices) - len(self._run_by_index)} if self.indices else {})
        for run in self.current:
            counts.update(self._counts_of(run))
        return Counter({state: counts[state] for state in State if counts[state]})

    def _counts_of(self, run: Job) -> Counter[State]:
        if not self.indices or self._sizes[run.id] == len(run.indices):
            return Counter(task_counts(run))
        # Reading a task can need a decompression, so only the smaller part is read.
        reads_current = 2 * self._sizes[run.id] < len(run.indices)
        read = (index for index in run.indices if (self._run_by_index.get(index) is run) == reads_current)
        counts = task_states(run, tuple(index_ranges(read)))
        return counts if reads_current else Counter(task_counts(run)) - counts

    def state(self, counts: Counter[State]) -> State:
        """Return the state, given the result of `counts`."""
        return combined_state(counts) if self.indices else self.current[-1].state

    @property
    def last_failure(self) -> Failure | None:
        """The most recent failure of a current task."""
        failures = ((run, last_failure(run)) for run in self.current)
        current = (failure for run, failure in failures if failure and self.is_current(run, failure.index))
        return max(current, key=lambda failure: failure.unix_s, default=None)

    def tasks(self, tasks: Ranges, states: Collection[State], *, ranks: bool) -> Iterator[tuple[Job, int]]:
        """Like `chosen_tasks`, but return each task with its run, in the order of the array. Raises UnknownJob."""
        if tasks and not any(any(self._tasks_of(run, tasks, (), ranks)) for run in self.current):
            text = f"Job {self.id} has no such task. Run `fofoca job show {self.id}` to list its tasks."
            hint = " For a removed row, use the ID of its run with --this-run." if len(self.runs) > 1 else ""
            raise UnknownJob(text + hint)
        by_run = (self._tasks_of(run, tasks, states, ranks) for run in self.current)
        return heapq.merge(*by_run, key=lambda task: task[0].spec.element_of(task[1]))

    def _tasks_of(self, run: Job, tasks: Ranges, states: Collection[State], ranks: bool) -> Iterator[tuple[Job, int]]:
        with suppress(UnknownJob):  # Other runs have the selected tasks.
            chosen = chosen_tasks(run, tasks, states, ranks=ranks)
            for index in run.shown_indices if chosen is None else chosen:
                if self.is_current(run, index):
                    yield run, index
