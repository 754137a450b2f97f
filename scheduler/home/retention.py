"""Select the finished jobs that move from the ledger to the archive, and delete their rows afterwards.

A job's row is deleted first, and its task rows follow in batches. A crash in between leaves task rows without a job,
which the next start removes. It never leaves a job whose tasks wrongly appear to be unattempted.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Container, Iterator

from scheduler.core.effects import Effects
from scheduler.core.records import JOBS, delete_task
from scheduler.home.archived import has_secrets
from scheduler.home.jobs import Job
from scheduler.model.job import JobKind
from scheduler.settings.shared import Component, Shared

ENDED_TASKS_MAX = 100_000
"""The number of tasks of finished jobs above which the oldest jobs are archived at once."""
ENDED_BYTES_MAX = 256 << 20
"""The size of finished jobs above which `BATCH_BYTES` of them are archived at once."""
BATCH_BYTES = 64 << 20
BATCH_JOBS = 1000
BATCH_TASKS = 100_000
RECENT_S = 3600.0
"""How long a finished job stays in a ledger that is within its limits. Most requests are for such jobs."""
BATCH_WAIT_S = 30 * 86_400.0
"""How long a job waits for a full batch."""

SWEEP_ROWS = 1000
SWEEP_PAUSE_S = 0.01


class JobRetention(Component):
    """Tracks the finished jobs in the ledger."""

    def __init__(self, shared: Shared, jobs: Container[object]) -> None:
        super().__init__(shared)
        self._jobs = jobs
        self._ended: OrderedDict[int, tuple[Job, int]] = OrderedDict()
        """Each job and its number of tasks, in the order in which they finished or were loaded."""
        self._tasks = 0
        self._bytes = 0
        self._needed: set[int] = set()
        self._dropped: deque[tuple[int, Iterator[int]]] = deque()
        self._timers.handle(sweep=self.on_sweep_timer)

    def __len__(self) -> int:
        return len(self._ended)

    def add(self, job: Job) -> None:
        if job.id not in self._ended:
            self._ended[job.id] = (job, len(job.tasks))
            self._tasks += len(job.tasks)
            self._bytes += job.size_bytes
            if _is_still_needed(job):
                self._needed.add(job.id)

    def surplus(self) -> int | None:
        """Return the ID of a job that a scheduler without an archive must discard, if there is one."""
        if self._config.has_archive or len(self._ended) <= self._config.history_jobs:
            return None
        return next(iter(self._ended))

    def next_batch(self, unix_s: float, keep_s: float, may_change: Callable[[Job], bool]) -> list[Job]:
        """Return the jobs to archive now, oldest first. `keep_s` is the archive's retention period."""
        limit = self._config.history_jobs
        excess_jobs = len(self._ended) - limit
        if excess_jobs > 0:
            excess_jobs += min(BATCH_JOBS, limit // 2)
        excess_tasks = self._tasks - ENDED_TASKS_MAX
        may_retain_needed = len(self._needed) <= limit // 2
        batch: dict[int, Job] = {}
        tasks = 0
        size_bytes = 0
        is_due = False
        for job, count in self._ended.values():
            age_s = unix_s - job.last_active_unix_s
            is_excess = len(batch) < excess_jobs and not (may_retain_needed and job.id in self._needed)
            is_excess = is_excess or tasks < excess_tasks or self._bytes > ENDED_BYTES_MAX
            if not is_excess and (age_s < min(RECENT_S, keep_s) or job.id in self._needed):
                continue
            if age_s < RECENT_S and may_change(job):
                continue
            if job.record.rerun_of in self._jobs and job.record.rerun_of not in batch:
                continue  # The archive is not searched for the reruns of a job that is still in the ledger.
            batch[job.id] = job
            tasks += max(count, 1)
            size_bytes += job.size_bytes
            is_due = is_due or is_excess or tasks >= BATCH_JOBS or age_s > min(BATCH_WAIT_S, keep_s)
            if len(batch) >= BATCH_JOBS or tasks >= BATCH_TASKS or size_bytes >= BATCH_BYTES:
                break
        return list(batch.values()) if is_due else []

    def drop(self, fx: Effects, job: Job) -> None:
        """Delete a job's row now, and schedule the deletion of its task rows."""
        _, task_count = self._ended.pop(job.id)
        self._tasks -= task_count
        self._bytes -= job.size_bytes
        self._needed.discard(job.id)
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


def _is_still_needed(job: Job) -> bool:
    """Return whether a controller reads the job, or a rerun needs its secrets, which the archive does not store."""
    return job.spec.kind is not JobKind.BATCH or job.spec.service is not None or has_secrets(job.spec)
