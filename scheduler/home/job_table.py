"""A home's jobs by id, and its arrays by the ids of their elements, which are job ids as well (`model/job_id.py`)."""

from __future__ import annotations

from bisect import bisect_right, insort
from collections import defaultdict

from scheduler.home.jobs import Job
from scheduler.model.job_id import home_number, sequence_distance


class JobTable(dict[int, Job]):
    """All parts of a home read it. Only `add` and `remove` change it."""

    def __init__(self) -> None:
        super().__init__()
        self._arrays: defaultdict[int, list[int]] = defaultdict(list)
        """Ids of arrays whose elements have ids, in order, by the home's number that they end in."""

    def add(self, job: Job) -> None:
        if _has_elements(job):
            insort(self._arrays[home_number(job.id)], job.id)
        self[job.id] = job

    def remove(self, job_id: int) -> Job:
        job = self.pop(job_id)
        if _has_elements(job):
            ids = self._arrays[home_number(job_id)]
            del ids[bisect_right(ids, job_id) - 1]
        return job

    def resolve(self, id_: int) -> tuple[Job, int | None] | None:
        """Return the job with this id and None, or the array that has an element with it, and the element's index."""
        if (job := self.get(id_)) is not None:
            return job, None
        ids = self._arrays.get(home_number(id_), [])
        if not (before := bisect_right(ids, id_)):
            return None
        array = self[ids[before - 1]]
        position = sequence_distance(array.id, id_) - 1
        return (array, array.indices[position]) if position < len(array.indices) - 1 else None


def _has_elements(job: Job) -> bool:
    return job.spec.array is not None and job.spec.array.elements_have_ids
