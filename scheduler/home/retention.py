"""Drop the oldest finished jobs to bound memory and disk usage.

The owner with the most finished jobs loses jobs first, so that one user's thousands of jobs do not push out the history
of others.

A job's row is deleted first, and its task rows follow in batches. A crash in between leaves task rows without a job,
which the next start removes. It never leaves a job whose tasks wrongly appear to be unattempted.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Iterator

from scheduler.core.effects import Effects
from scheduler.core.records import JOBS, delete_task
from scheduler.home.jobs import Job
from scheduler.settings.shared import Component, Shared

ENDED_TASKS_MAX = 1_000_000
"""The maximum total number of tasks in the retained finished jobs."""

SWEEP_ROWS = 1000
SWEEP_PAUSE_S = 0.01


class JobRetention(Component):
    """Tracks finished jobs in the order in which they finished, and selects the ones to drop."""

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._ended: dict[str, OrderedDict[int, int]] = {}
        """The number of tasks of each finished job, by owner and job."""
        self._tasks_of: Counter[str] = Counter()
        self._jobs = self._tasks = 0
        self._dropped: deque[tuple[int, Iterator[int]]] = deque()
        self._timers.handle(sweep=self.on_sweep_timer)

    def __len__(self) -> int:
        return self._jobs

    def add(self, job: Job) -> list[int]:
        """Register a finished job, and return the jobs that must be dropped as a result, oldest first."""
        owner = job.record.owner
        owner_jobs = self._ended.setdefault(owner, OrderedDict())
        if job.id in owner_jobs:
            return []
        owner_jobs[job.id] = len(job.tasks)
        self._count(owner, 1, len(job.tasks))
        surplus = []
        while self._jobs > self._config.history_jobs or self._tasks > ENDED_TASKS_MAX:
            victim = self._largest_owner(owner)
            oldest, tasks = self._ended[victim].popitem(last=False)
            self._count(victim, -1, -tasks)
            surplus.append(oldest)
        return surplus

    def _count(self, owner: str, jobs: int, tasks: int) -> None:
        self._jobs += jobs
        self._tasks += tasks
        self._tasks_of[owner] += tasks
        if not self._ended[owner]:
            del self._ended[owner], self._tasks_of[owner]

    def _largest_owner(self, owner: str) -> str:
        """Return the user whose finished job should be deleted, because too many finished jobs or tasks are stored.

        If the task limit is exceeded, this is the user with the most tasks. Otherwise it is `owner` if that user has
        more jobs than the average, or else the user with the most jobs.
        """
        if self._tasks > ENDED_TASKS_MAX:
            return max(self._ended, key=lambda each: self._tasks_of[each])
        if owner in self._ended and len(self._ended[owner]) * len(self._ended) > self._jobs:
            return owner
        return max(self._ended, key=lambda each: len(self._ended[each]))

    def drop(self, fx: Effects, job: Job) -> None:
        """Delete a job's row now, and schedule the deletion of its task rows."""
        fx.delete(JOBS, str(job.id))
        self._dropped.append((job.id, iter(job.tasks)))
        self._timers.set_if_unset(("sweep", None), fx.now)

    def on_sweep_timer(self, fx: Effects) -> None:
        for _ in range(SWEEP_ROWS):
            if not self._dropped:
                return
            job_id, indices = self._dropped[0]
            index = next(indices, None)
            if index is None:
                self._dropped.popleft()
            else:
                delete_task(fx, job_id, index)
        self._timers.set(("sweep", None), fx.now + SWEEP_PAUSE_S)
