"""Group the tasks whose results count as evidence about the same nodes.

The elements of an array form a cohort. So do one user's other batch jobs with the same image, because workflow engines
submit a job for each step. A cohort never spans users or home nodes, and is not durable.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from scheduler.home.failure_streaks import FailureStreaks
from scheduler.home.jobs import Job

CohortKey = tuple[str, str, int]
"""The owner, the image, and the ID of an array or 0."""


def cohort_key(job: Job) -> CohortKey:
    array_id = job.id if job.spec.array is not None else 0
    return job.record.owner, job.spec.image, array_id


@dataclass(slots=True)
class Cohort:
    key: CohortKey
    array: Job | None = None
    streaks: FailureStreaks = field(default_factory=FailureStreaks)
    succeeded_jobs: int = 0
    failed_s: float = 0.0
    """The time of the latest failure."""
    running: dict[int, Job] = field(default_factory=dict)
    waiting: dict[int, Job] = field(default_factory=dict)
    """The waiting jobs whose constraints depend on the streaks."""

    @property
    def successes(self) -> int:
        if self.array is None:
            return self.succeeded_jobs
        return self.array.succeeded_count

    @property
    def is_obsolete(self) -> bool:
        if self.array is not None:
            return self.array.finished
        return not (self.running or self.waiting or self.streaks.by_node)

    def track(self, job: Job) -> None:
        """Update the indexes after a job has changed."""
        if job.slots:
            self.running[job.id] = job
        else:
            self.running.pop(job.id, None)
        if job.failing_nodes and job.placeable:
            self.waiting[job.id] = job
        else:
            self.waiting.pop(job.id, None)
