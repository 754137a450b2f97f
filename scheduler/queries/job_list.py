"""Filter, sort and paginate a home's jobs.

Jobs are listed oldest first unless `newest_first` is set. The last job of a page is the cursor for the next page.
"""

import enum
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from itertools import accumulate, islice
from typing import Any

import msgspec

from scheduler.home.job_table import JobTable, list_position
from scheduler.home.jobs import Job
from scheduler.model.job import State

TASKS_LISTED_MAX = 10_000
"""The maximum number of tasks that a job list shows for one job."""
SCAN_BATCH_SIZE = 100
DEPENDENCIES_PER_TASK = 10
"""Describing this many dependencies costs about as much as describing a task."""


class ShownTasks(enum.StrEnum):
    """The tasks that a job list includes: none, the unfinished ones, or all that were ever attempted."""

    NONE = "none"
    LIVE = "live"
    ALL = "all"


class JobFilter(msgspec.Struct, frozen=True, kw_only=True):
    """The criteria of a job list. A field at its default value does not filter."""

    owner: str | None = None
    states: frozenset[State] = frozenset()
    name: str | None = None
    service: str | None = None
    ids: frozenset[int] = frozenset()
    """The job IDs to list. The ID of an array element selects the whole array."""
    reruns: bool = False
    """Whether `ids` also selects the reruns that continue those jobs."""
    since_unix_s: float = 0.0
    """Selects the jobs that were submitted at or after this time."""
    until_unix_s: float = 0.0
    """Selects the jobs that were submitted at or before this time."""
    active_since_unix_s: float = 0.0
    """Selects the jobs that are unfinished, or that finished at or after this time."""
    after: tuple[float, int] | None = None
    """The (submission time, ID) of the last job of the previous page."""
    newest_first: bool = False
    limit: int | None = None
    tasks: ShownTasks = ShownTasks.NONE

    @property
    def selects_only_unfinished(self) -> bool:
        return bool(self.states) and not any(state.final for state in self.states)

    def select_common[AnyJob](self, jobs: Iterable[AnyJob]) -> Iterable[AnyJob]:
        """Apply the criteria that lists and searches share: the owner, the name, the states and the periods.

        `jobs` has `Job` or `JobFacets` objects. Each source of jobs looks up IDs in its own index.
        """
        criteria: list[tuple[object, Callable[[Any], bool]]] = [  # The cheapest checks come first.
            (self.owner is not None, lambda job: job.owner == self.owner),
            (self.name is not None, lambda job: job.name == self.name),
            (self.since_unix_s, lambda job: job.submitted_unix_s >= self.since_unix_s),
            (self.until_unix_s, lambda job: job.submitted_unix_s <= self.until_unix_s),
            (self.states, lambda job: job.state in self.states),
            (self.active_since_unix_s, self._was_active),
        ]
        for is_set, criterion in criteria:
            if is_set:
                jobs = filter(criterion, jobs)
        return jobs

    def _was_active(self, job: Any) -> bool:
        return not job.finished or (job.ended_unix_s or job.submitted_unix_s) >= self.active_since_unix_s


EVERY_JOB = JobFilter()


def select(jobs: JobTable, job_filter: JobFilter) -> Iterator[Job]:
    """Yield the matching jobs in submission order, or in reverse with `newest_first`."""
    return islice(_matching(_candidates(jobs, job_filter), job_filter), job_filter.limit)


def select_in_batches(jobs: JobTable, job_filter: JobFilter, tasks_max: int) -> Iterator[list[Job]]:
    """Yield the matching jobs in batches, examining a bounded number of jobs per batch.

    A home can have 100,000 jobs, so the caller must be able to do other work between batches. A batch has at most
    `tasks_max` tasks to describe, or only one job.
    """
    candidates = _candidates(jobs, job_filter)
    remaining = len(candidates) if job_filter.limit is None else job_filter.limit
    has_tasks = job_filter.tasks is not ShownTasks.NONE
    first = 0
    while first < len(candidates) and remaining > 0:
        examined = candidates[first : first + SCAN_BATCH_SIZE]
        sizes = []
        for job in examined:
            shown_tasks = len(job.tasks) if has_tasks else 0
            sizes.append(len(job.record.spec.queueing.after) // DEPENDENCIES_PER_TASK + shown_tasks)
        fitting_count = bisect_right(list(accumulate(sizes)), tasks_max)
        examined = examined[: max(1, fitting_count)]
        first += len(examined)
        batch = list(islice(_matching(examined, job_filter), remaining))
        remaining -= len(batch)
        yield batch


def _matching(candidates: Iterable[Job], job_filter: JobFilter) -> Iterable[Job]:
    if service := job_filter.service:
        candidates = (job for job in candidates if job.spec.service is not None and job.spec.service.name == service)
    return job_filter.select_common(candidates)


def _candidates(jobs: JobTable, job_filter: JobFilter) -> list[Job]:
    """Return the jobs after the cursor that may match, in the order of the list."""
    if job_filter.ids:
        selected = {job.id: job for job, _ in filter(None, map(jobs.resolve, job_filter.ids))}
        if job_filter.reruns:
            selected |= {rerun.id: rerun for rerun in jobs.reruns_with_ids(job_filter.ids)}
        ordered = sorted(selected.values(), key=list_position)
    elif job_filter.owner is None:
        ordered = jobs.in_list_order()
    else:
        ordered = sorted(jobs.by_owner.get(job_filter.owner, {}).values(), key=list_position)
    after = job_filter.after
    if job_filter.newest_first:
        end = len(ordered) if after is None else bisect_left(ordered, after, key=list_position)
        return ordered[:end][::-1]
    if after is None:
        return ordered
    return ordered[bisect_right(ordered, after, key=list_position) :]
