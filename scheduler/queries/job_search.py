"""Filter, sort and count jobs.

A search reads only `JobFacets`, so it treats the jobs of a ledger, of the archive and of a failed home node alike.
Each source produces a `SearchResult`, and the results add up.
"""

import enum
from collections import Counter
from collections.abc import Callable, Sequence
from math import inf
from operator import add, attrgetter
from typing import NamedTuple

import msgspec
from msgspec.structs import astuple

from scheduler.model.job import State
from scheduler.queries.job_list import JobFilter

WAITING = "waiting"
UNSCHEDULABLE = "unschedulable"
STATES = (*(state.value for state in State), WAITING, UNSCHEDULABLE)
UNFINISHED = frozenset({State.PENDING.value, State.RUNNING.value})
REMOVED = "removed"
"""The state of a step that a rerun has removed from its workflow."""
GROUPS = {
    "state": "state",
    "owner": "owner",
    "account": "account",
    "partition": "partitions",
    "node": "nodes",
    "waits_for": "waits_for",
    "lacks": "lacks",
}
"""The field of `JobFacets` for each name by which counts can be grouped."""


class JobCounts(msgspec.Struct, frozen=True, gc=False):
    """The totals of a set of jobs.

    `running` and `waiting` count the jobs that have such tasks, so an array can be in both. `waiting` includes the
    `unschedulable` jobs. `cpu_milli`, `memory_bytes` and `gpus` are the requests of the running tasks. `gpus` counts
    whole GPUs, and `gpu_parts_milli` the parts of GPUs in thousandths.
    """

    jobs: int = 0
    running: int = 0
    waiting: int = 0
    unschedulable: int = 0
    running_tasks: int = 0
    waiting_tasks: int = 0
    cpu_milli: int = 0
    memory_bytes: int = 0
    gpus: int = 0
    gpu_parts_milli: int = 0

    def __add__(self, other: JobCounts) -> JobCounts:
        return JobCounts(*map(add, astuple(self), astuple(other)))

    def __mul__(self, factor: int) -> JobCounts:
        return JobCounts(*[value * factor for value in astuple(self)])


NO_JOBS = JobCounts()
ONE_JOB = JobCounts(jobs=1)


class JobFacets(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The searchable properties of a job. Reasons are not among them, because they can name other users' jobs."""

    id: int
    name: str
    owner: str
    account: str
    partitions: tuple[str, ...]
    """The job's partition, followed by the others in which it waits."""
    nodes: tuple[str, ...]
    """The nodes of all its attempts."""
    workflow: str
    state: str
    waits_for: str
    submitted_unix_s: float
    started_unix_s: float
    ended_unix_s: float
    text: str
    counts: JobCounts
    step_state: str = ""
    """The state that a rerun which only removes tasks gives its step: `REMOVED`, or else succeeded."""
    lacks: str = ""
    """What the nodes lack for a job that waits for resources. See `ListedReasons.lacking`."""

    @property
    def finished(self) -> bool:
        return self.state not in UNFINISHED


class Sort(enum.StrEnum):
    SUBMITTED = "submitted"
    QUEUE = "queue"
    ACTIVITY = "activity"
    ID = "id"
    NAME = "name"
    OWNER = "owner"
    ACCOUNT = "account"
    PARTITION = "partition"
    STATE = "state"
    STARTED = "started"
    ENDED = "ended"


class Hit(msgspec.Struct, frozen=True, array_like=True, order=True, gc=False):
    """A matching job. Hits compare in the order of their search."""

    key: str | int | float
    tiebreak: float
    id: int
    nodes: tuple[str, ...]


class WorkflowStep(NamedTuple):
    id: int
    owner: str
    workflow: str
    name: str
    state: str
    submitted_unix_s: float


class JobSearch(msgspec.Struct, frozen=True, kw_only=True):
    """The criteria of a search, and the form of its result. A criterion at its default value does not filter."""

    owner: str = ""
    name: str = ""
    account: str = ""
    partition: str = ""
    node: str = ""
    workflow: str = ""
    waits_for: str = ""
    lacks: str = ""
    words: tuple[str, ...] = ()
    """Case-folded words that must all occur in `JobFacets.text`."""
    ids: frozenset[int] = frozenset()
    id_prefix: str = ""
    states: frozenset[str] = frozenset()
    unschedulable: bool | None = None
    since_unix_s: float = 0.0
    until_unix_s: float = 0.0
    active_since_unix_s: float = 0.0
    sort: Sort = Sort.SUBMITTED
    reverse: bool = False
    hits_max: int = 0
    group_by: tuple[str, ...] = ()
    lists_steps: bool = False

    @property
    def bounds(self) -> JobFilter:
        """The job list's filter for this search. It includes all matches, and `select` narrows its result."""
        states = self.states - {WAITING, UNSCHEDULABLE}
        if states != self.states or (not states and (self.unschedulable or self.waits_for or self.lacks)):
            states |= UNFINISHED
        return JobFilter(
            owner=self.owner or None,
            name=self.name or None,
            ids=self.ids,
            states=frozenset(map(State, states)),
            since_unix_s=self.since_unix_s,
            until_unix_s=self.until_unix_s,
            active_since_unix_s=self.active_since_unix_s,
        )

    def select(self, jobs: Sequence[JobFacets]) -> Sequence[JobFacets]:
        """Return the jobs that meet all criteria."""
        criteria: list[tuple[object, Callable[[JobFacets], object]]] = [
            (self.ids, lambda job: job.id in self.ids),
            (self.id_prefix, lambda job: str(job.id).startswith(self.id_prefix)),
            (self.account, lambda job: job.account == self.account),
            (self.partition, lambda job: self.partition in job.partitions),
            (self.node, lambda job: self.node in job.nodes),
            (self.workflow, lambda job: job.workflow == self.workflow),
            (self.lists_steps, lambda job: job.workflow),
            (self.waits_for, lambda job: job.waits_for == self.waits_for),
            (self.lacks, lambda job: job.lacks == self.lacks),
            (self.unschedulable is not None, lambda job: job.counts.unschedulable == self.unschedulable),
            (self.states & {WAITING, UNSCHEDULABLE}, self._has_state),
        ]
        jobs = list(self.bounds.select_common(jobs))
        for is_set, criterion in criteria:
            if is_set:
                jobs = list(filter(criterion, jobs))
        for word in self.words:
            jobs = [job for job in jobs if word in job.text]
        return jobs

    def _has_state(self, job: JobFacets) -> bool:
        if job.state in self.states or (WAITING in self.states and job.counts.waiting):
            return True
        return UNSCHEDULABLE in self.states and job.counts.unschedulable > 0


class SearchResult(msgspec.Struct):
    """The counts of all matches, and the first of them in the search's order."""

    total: JobCounts = NO_JOBS
    groups: dict[str, dict[str, JobCounts]] = {}
    hits: list[Hit] = []
    waiting: list[Hit] = []
    """With `Sort.QUEUE`, all waiting jobs, because only the leader has their order. They are not in `hits`."""
    steps: list[WorkflowStep] = []
    finished_ids: list[int] = []
    """The finished matches of a ledger, which the archive can have too."""

    def add_from_ledger(self, search: JobSearch, jobs: Sequence[JobFacets]) -> None:
        matches = search.select(jobs)
        self.add_matches(search, matches)
        self.finished_ids += [job.id for job in matches if job.state not in UNFINISHED]

    def add_matches(self, search: JobSearch, jobs: Sequence[JobFacets]) -> None:
        # Most jobs of a backlog have equal counts, so equal values are counted first and then multiplied.
        for counts, number in Counter(map(attrgetter("counts"), jobs)).items():
            self.total += counts * number
        for group in search.group_by:
            for (value, counts), number in Counter(map(attrgetter(GROUPS[group], "counts"), jobs)).items():
                keys = value if isinstance(value, tuple) else (value,)
                for key in keys:
                    self._add_to_group(group, key, counts * number)
        if search.lists_steps:
            self.steps += (
                WorkflowStep(
                    job.id, job.owner, job.workflow, job.name, job.step_state or job.state, job.submitted_unix_s
                )
                for job in jobs
            )
        if not search.hits_max:
            return
        if search.sort is Sort.QUEUE:
            self.waiting += _hits(search, [job for job in jobs if job.counts.waiting])
            jobs = [job for job in jobs if not job.counts.waiting]
        self._add_hits(search, _hits(search, jobs))

    def merge(self, search: JobSearch, other: SearchResult) -> None:
        self.total += other.total
        for group, by_key in other.groups.items():
            for key, counts in by_key.items():
                self._add_to_group(group, key, counts)
        self._add_hits(search, other.hits)
        self.waiting += other.waiting
        self.steps += other.steps
        self.finished_ids += other.finished_ids

    def ordered(self, search: JobSearch, queue: Sequence[int]) -> list[Hit]:
        """Return the first matches. `Sort.QUEUE` has the jobs of `queue`, then other waiting jobs, then the rest."""
        unqueued = {hit.id: hit for hit in self.waiting if not hit.key}
        waiting = [unqueued.pop(job_id) for job_id in queue if job_id in unqueued]
        waiting += sorted(unqueued.values())
        # An unschedulable job stays in the leader's queue until a scheduling pass reaches it.
        waiting += sorted(hit for hit in self.waiting if hit.key)
        hits = self.hits + waiting[::-1] if search.reverse else waiting + self.hits
        return hits[: search.hits_max]

    def _add_to_group(self, group: str, key: str, counts: JobCounts) -> None:
        by_key = self.groups.setdefault(group, {})
        by_key[key] = by_key.get(key, NO_JOBS) + counts

    def _add_hits(self, search: JobSearch, hits: list[Hit]) -> None:
        self.hits += hits
        self.hits.sort(reverse=search.reverse)
        del self.hits[search.hits_max :]


_SORT_FIELDS = {
    Sort.SUBMITTED: "submitted_unix_s",
    Sort.STARTED: "started_unix_s",
    Sort.ENDED: "ended_unix_s",
}
_ACTIVITY_RANKS = {State.RUNNING.value: -2, State.PENDING.value: -1}


def _hits(search: JobSearch, jobs: Sequence[JobFacets]) -> list[Hit]:
    sort = search.sort
    if sort is Sort.ACTIVITY:
        return [
            Hit(_ACTIVITY_RANKS.get(job.state, 0), -(job.ended_unix_s or job.submitted_unix_s), job.id, job.nodes)
            for job in jobs
        ]
    if sort is Sort.QUEUE:
        return [Hit(job.counts.unschedulable, job.submitted_unix_s, job.id, job.nodes) for job in jobs]
    if sort is Sort.PARTITION:
        return [Hit(job.partitions[0], job.submitted_unix_s, job.id, job.nodes) for job in jobs]
    key_of = attrgetter(_SORT_FIELDS.get(sort, sort.value))
    if sort in (Sort.STARTED, Sort.ENDED) and not search.reverse:
        # A missing time is 0, which comes last only in the reverse order.
        return [Hit(key_of(job) or inf, job.submitted_unix_s, job.id, job.nodes) for job in jobs]
    return [Hit(key_of(job), job.submitted_unix_s, job.id, job.nodes) for job in jobs]
