"""An index of a home's jobs by ID, which also resolves the IDs of array elements (see `model/job_id.py`)."""

from __future__ import annotations

from bisect import bisect_right, insort
from collections import defaultdict

from scheduler.home.jobs import Job
from scheduler.model.job_id import home_number, sequence_distance


class JobTable(dict[int, Job]):
    """The jobs of one home, by ID. All components read the table, but only `add` and `remove` may change it."""

    def __init__(self) -> None:
        super().__init__()
        self._arrays: defaultdict[int, list[int]] = defaultdict(list)
        """The sorted IDs of the arrays whose elements have IDs, by node number."""
        self.by_owner: dict[str, dict[int, Job]] = {}
        self._reruns: dict[int, list[int]] = {}
        """The sorted IDs of the reruns of each first run."""

    def add(self, job: Job) -> None:
        if job.record.rerun_of:
            insort(self._reruns.setdefault(job.record.first_run, []), job.id)
        if _has_elements(job):
            insort(self._arrays[home_number(job.id)], job.id)
        self[job.id] = self.by_owner.setdefault(job.record.owner, {})[job.id] = job

    def remove(self, job_id: int) -> Job:
        job = self.pop(job_id)
        del (owned := self.by_owner[job.record.owner])[job_id]
        if not owned:
            del self.by_owner[job.record.owner]
        if _has_elements(job):
            ids = self._arrays[home_number(job_id)]
            del ids[bisect_right(ids, job_id) - 1]
        if job.record.rerun_of:
            self._reruns[job.record.first_run].remove(job_id)
            if not self._reruns[job.record.first_run]:
                del self._reruns[job.record.first_run]
        return job

    def reruns_of(self, job: Job) -> list[Job]:
        """Return the later jobs that repeat tasks of an unsuccessful job, oldest first."""
        return [self[job_id] for job_id in self._reruns.get(job.record.first_run, ()) if job_id > job.id]

    def earlier_runs(self, rerun: Job) -> list[int]:
        """Return the IDs of the jobs that a rerun repeats. The first one may have left the history."""
        first = rerun.record.first_run
        return [job_id for job_id in (first, *self._reruns.get(first, ())) if job_id < rerun.id]

    def resolve(self, id_: int, task: int | None = None) -> tuple[Job, int | None] | None:
        """Resolve an ID to (job, None), or to (array, index) for an array element. Return None if the ID is unknown.

        `task` selects an element of the array `id_` by its index.
        """
        job = self.get(id_)
        if task is not None:
            return (job, task) if job is not None and task in job.indices else None
        if job is not None:
            return job, None
        ids = self._arrays.get(home_number(id_), [])
        if not (before := bisect_right(ids, id_)):
            return None
        array = self[ids[before - 1]]
        position = sequence_distance(array.id, id_) - 1
        return (array, array.indices[position]) if position < len(array.indices) - 1 else None


def _has_elements(job: Job) -> bool:
    return job.spec.array is not None and job.spec.array.elements_have_ids
