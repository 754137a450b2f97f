"""Filters and sorts a home's jobs for lists, a page at a time.

Pure reading: the oldest job is first unless the newest is asked for, and a page ends where the next one's cursor is.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator
from itertools import chain, islice

import msgspec

from scheduler.home.job_table import JobTable
from scheduler.home.jobs import Job
from scheduler.model.job import State

TASKS_LISTED_MAX = 10_000
"""How many tasks of one job a list shows."""
SCAN_BATCH_SIZE = 200


class ShownTasks(enum.StrEnum):
    """Which tasks of each job come with a list: those that have not ended, or all that were ever attempted."""

    NONE = "none"
    LIVE = "live"
    ALL = "all"


class JobFilter(msgspec.Struct, frozen=True, kw_only=True):
    """What a list is asked for; what is left out does not count.

    `since_unix_s`: submitted then or later; `active_since_unix_s`: unfinished, or ended then or later. `after`: the
    (submitted, id) of the last job of the page before. An id of an array's element means the array.
    """

    owner: str | None = None
    states: frozenset[State] = frozenset()
    name: str | None = None
    service: str | None = None
    ids: frozenset[int] = frozenset()
    since_unix_s: float = 0.0
    active_since_unix_s: float = 0.0
    after: tuple[float, int] | None = None
    newest_first: bool = False
    limit: int | None = None
    tasks: ShownTasks = ShownTasks.NONE

    def matches(self, job: Job) -> bool:
        """Whether the list has this job; the cheapest questions come first."""
        record = job.record
        return (
            self.owner in (None, record.owner)
            and self.name in (None, record.spec.name)
            and (not self.service or (record.spec.service is not None and record.spec.service.name == self.service))
            and record.submitted_unix_s >= self.since_unix_s
            and self._follows(record.submitted_unix_s, record.id)
            and (not self.states or job.state in self.states)
            and (not self.active_since_unix_s or not job.finished or _last_seen(job) >= self.active_since_unix_s)
        )

    def _follows(self, submitted_unix_s: float, job_id: int) -> bool:
        if self.after is None:
            return True
        position = (submitted_unix_s, job_id)
        return position < self.after if self.newest_first else position > self.after


def _last_seen(job: Job) -> float:
    """When it ended; of one that an earlier release cancelled before it ran only its submission is known."""
    return job.ended_unix_s or job.record.submitted_unix_s


EVERY_JOB = JobFilter()


def select(jobs: JobTable, job_filter: JobFilter) -> Iterator[Job]:
    """Yield the wanted jobs of a home, whose own order is that of their submission."""
    return chain.from_iterable(select_in_batches(jobs, job_filter))


def select_in_batches(jobs: JobTable, job_filter: JobFilter) -> Iterator[list[Job]]:
    """Yield the same, each list after a look at a few jobs more: there may be 100,000, and others want their turn."""
    if job_filter.ids:
        named = filter(None, map(jobs.resolve, job_filter.ids))
        candidates = sorted(
            {job.id: job for job, _ in named}.values(), key=lambda job: job.id, reverse=job_filter.newest_first
        )
    else:
        candidates = list(jobs.values())
        if job_filter.newest_first:
            candidates.reverse()
    remaining = len(candidates) if job_filter.limit is None else job_filter.limit
    for first in range(0, len(candidates), SCAN_BATCH_SIZE):
        if remaining <= 0:
            return
        batch = list(
            islice((job for job in candidates[first : first + SCAN_BATCH_SIZE] if job_filter.matches(job)), remaining)
        )
        remaining -= len(batch)
        yield batch
