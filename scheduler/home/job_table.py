"""An index of a home's jobs by ID, which also resolves the IDs of array elements (see `model/job_id.py`)."""

from bisect import bisect_right, insort
from collections import defaultdict
from collections.abc import Callable, Iterable
from operator import attrgetter

from scheduler.home.aliases import component_ids, find_aliases
from scheduler.home.archived import JobsRecalled, Spans
from scheduler.home.jobs import Job
from scheduler.model.job import JobRecord
from scheduler.model.job_id import element_position, home_number

list_position = attrgetter("record.submitted_unix_s", "record.id")
"""The sort key of job lists. Concurrent submissions and clock changes give the table itself another order."""


class JobTable(dict[int, Job]):
    """The jobs of one home, by ID. All components read the table, but only `add` and `remove` may change it."""

    def __init__(self) -> None:
        super().__init__()
        self._arrays: defaultdict[int, list[int]] = defaultdict(list)
        """The sorted IDs of the jobs whose elements or components have IDs, by node number."""
        self.by_owner: dict[str, dict[int, Job]] = {}
        self._reruns: dict[int, list[int]] = {}
        """The sorted IDs of the reruns of each first run."""
        self._continuations: dict[int, dict[int, Job]] = {}
        """The reruns by their `JobSpec.original_job` and their own ID."""
        self._workflows: dict[str, dict[int, Job]] = {}
        self.archived: Spans = {}
        self.generation = 0
        """Increases whenever the recalled jobs are discarded, which outdates a search of the archive."""
        self._recalled: JobTable | None = None
        """The archived jobs that dependencies or inputs refer to. Only `find` and `reruns_of` return them."""
        self._searched: set[int] = set()
        self._ordered: list[Job] | None = None
        self._default_timed: dict[int, Job] | None = None
        """A superset of `with_default_time` in the table's order, or None if it must be rebuilt."""
        self.on_removed: Callable[[int], None] = lambda _job_id: None

    def add(self, job: Job) -> None:
        if self._ordered and list_position(self._ordered[-1]) < list_position(job):
            self._ordered.append(job)
        else:
            self._ordered = None
        if job.spec.original_job:
            self._continuations.setdefault(job.spec.original_job, {})[job.id] = job
        if job.record.rerun_of:
            insort(self._reruns.setdefault(job.record.first_run, []), job.id)
        if job.spec.workflow:
            self._workflows.setdefault(job.spec.workflow, {})[job.id] = job
        if _has_elements(job):
            insort(self._arrays[home_number(job.id)], job.id)
        if self._default_timed is not None and _may_have_default_time(job):
            self._default_timed[job.id] = job
        self[job.id] = job
        self.by_owner.setdefault(job.record.owner, {})[job.id] = job

    def remove(self, job_id: int) -> Job:
        job = self.pop(job_id)
        self._ordered = None
        self.on_removed(job_id)
        if self._default_timed is not None:
            self._default_timed.pop(job_id, None)
        owned = self.by_owner[job.record.owner]
        del owned[job_id]
        if not owned:
            del self.by_owner[job.record.owner]
        if _has_elements(job):
            ids = self._arrays[home_number(job_id)]
            del ids[bisect_right(ids, job_id) - 1]
        if job.record.rerun_of:
            self._reruns[job.record.first_run].remove(job_id)
            if not self._reruns[job.record.first_run]:
                del self._reruns[job.record.first_run]
        if original := job.spec.original_job:
            del self._continuations[original][job_id]
            if not self._continuations[original]:
                del self._continuations[original]
        if workflow := job.spec.workflow:
            del self._workflows[workflow][job_id]
            if not self._workflows[workflow]:
                del self._workflows[workflow]
        return job

    def in_list_order(self) -> list[Job]:
        """Return a new list of all jobs, sorted by `list_position`."""
        if self._ordered is None:
            self._ordered = sorted(self.values(), key=list_position)
        return self._ordered.copy()

    def with_default_time(self) -> list[Job]:
        """Return the unfinished jobs whose time limit is a default that can still change, in the table's order."""
        candidates = self if self._default_timed is None else self._default_timed
        self._default_timed = {
            job.id: job for job in candidates.values() if _may_have_default_time(job) and not job.finished
        }
        return [job for job in self._default_timed.values() if job.spec.queueing.has_default_time]

    def on_spec_replaced(self, job: Job) -> None:
        """Keep `with_default_time` complete after an update of a job."""
        if self._default_timed is not None and job.id not in self._default_timed and _may_have_default_time(job):
            self._default_timed = None  # Appending the job would break the order.

    def of_workflow(self, workflow: str) -> Iterable[Job]:
        """Return the jobs in the table that have this `JobSpec.workflow`."""
        return self._workflows.get(workflow, {}).values()

    def continuations_of(self, job_id: int) -> Iterable[Job]:
        """Return the reruns in the table that have a job's ID in Slurm's variables."""
        return self._continuations.get(job_id, {}).values()

    def reruns_of(self, job: Job) -> list[Job]:
        """Return the later jobs that repeat tasks of a job, oldest first."""
        reruns = [self[job_id] for job_id in self._reruns.get(job.record.first_run, ()) if job_id > job.id]
        if self._recalled is None:
            return reruns
        return sorted([*self._recalled.reruns_of(job), *reruns], key=lambda rerun: rerun.id)

    def newest_rerun(self, record: JobRecord) -> int:
        """Return the ID of the newest job in the table that repeats a job, or 0."""
        ids = self._reruns.get(record.rerun_of or record.id)
        return ids[-1] if ids and ids[-1] > record.id else 0

    def with_first_run(self, job_id: int) -> list[Job]:
        """Return a job and its reruns, as far as they are in the table."""
        return [self[run] for run in (job_id, *self._reruns.get(job_id, ())) if run in self]

    def earlier_runs(self, rerun: Job) -> list[int]:
        """Return the IDs of the jobs that a rerun repeats. The first one may have left the history."""
        first = rerun.record.first_run
        runs = {first, rerun.spec.original_job or first, *self._reruns.get(first, ())}
        return sorted(job_id for job_id in runs if job_id < rerun.id)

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
        earlier_count = bisect_right(ids, id_)
        if not earlier_count:
            return None
        array = self[ids[earlier_count - 1]]
        if components := component_ids(array.spec):
            return (array, components[id_]) if id_ in components else None
        position = element_position(array.id, id_, len(array.indices))
        return None if position is None else (array, array.indices[position])

    def reruns_with_ids(self, ids: Iterable[int]) -> list[Job]:
        """Return the reruns that have inherited one of these IDs of jobs or array elements."""
        ordered = sorted(ids)
        resolved = [self.resolve(id_) for id_ in ordered]
        originals = {job.id for job, _ in filter(None, resolved)}
        if not all(resolved):  # The first job may be archived.
            originals.update(job_id for job_id in self._continuations if job_id not in self)
        reruns = (rerun for job_id in sorted(originals) for rerun in self.continuations_of(job_id))
        return [rerun for rerun in reruns if find_aliases(rerun.id, rerun.spec, ordered)]

    # --- Archived jobs

    def find(self, id_: int, task: int | None = None) -> tuple[Job, int | None] | None:
        """Like `resolve`, but include the recalled jobs. Check `must_recall` before concluding that there is none."""
        resolved = self.resolve(id_, task)
        if resolved is None and self._recalled is not None:
            return self._recalled.resolve(id_, task)
        return resolved

    def must_recall(self, id_: int) -> bool:
        """Return whether an ID may belong to an archived job that `find` does not have yet."""
        first, last = self.archived.get(home_number(id_), (0, -1))
        return first <= id_ <= last and id_ not in self._searched and self.resolve(id_) is None

    def jobs_to_recall(self, ids: Iterable[int]) -> list[int]:
        """Return the IDs to search in the archive before all runs of these jobs are known."""
        needed = set(ids)
        for job, _ in filter(None, [self.resolve(id_) for id_ in needed]):
            needed |= {job.record.first_run, job.spec.original_job or job.id}
        return sorted(filter(self.must_recall, needed))

    def recall(self, event: JobsRecalled) -> None:
        if event.generation != self.generation:
            return
        self._searched.update(event.ids)
        if self._recalled is None:
            self._recalled = JobTable()
        self._recalled.extend(job for job in event.jobs if job.id not in self)

    def discard_recalled(self) -> None:
        self.generation += 1
        self._recalled = None
        self._searched.clear()

    def extend(self, jobs: Iterable[Job]) -> None:
        """Add the jobs that the table does not have yet."""
        for job in jobs:
            if job.id not in self:
                self.add(job)


def _may_have_default_time(job: Job) -> bool:
    # A move to another of the job's partitions can give it a default without an update.
    return job.spec.queueing.has_default_time or bool(job.spec.queueing.partitions)


def _has_elements(job: Job) -> bool:
    if job.spec.array is None:
        return bool(component_ids(job.spec))
    return job.spec.array.elements_have_ids
