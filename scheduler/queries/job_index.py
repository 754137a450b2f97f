"""Derive the searchable facets of a home's jobs, and reuse those of unchanged jobs as `job_rows.py` reuses rows."""

from collections.abc import Callable, Collection, Iterator, Sequence
from functools import lru_cache
from math import inf

import msgspec
from msgspec.structs import replace

from scheduler.components import Components
from scheduler.home.jobs import Job
from scheduler.home.task_records import PackedRecords, attempt_nodes
from scheduler.model.allocated import count_gpus
from scheduler.model.gpus import GPU, counted_parts, part_on
from scheduler.model.job import State
from scheduler.model.ranges import positions_in
from scheduler.model.resources import NOTHING, Resources
from scheduler.model.spec.queueing import ALL_NODES
from scheduler.queries.job_search import ONE_JOB, REMOVED, JobCounts, JobFacets, JobSearch
from scheduler.queries.job_views import task_counts, waits_for
from scheduler.queries.listed_reasons import DIAGNOSED_SHAPES_MAX, NO_NODE_REASONS, ListedReasons, Shape

BATCH_JOBS = 2_000
BUILD_COST = 10
"""Deriving a job's facets costs about as much as checking this many stored ones."""
SHARED_S_PER_JOB = 0.000_15
"""How long polling clients share a scan. The scans therefore take the same part of a core for any number of jobs."""
COMMAND_WORDS_MAX = 20
COMMAND_WORD_LENGTH_MAX = 100


class _Entry(msgspec.Struct, frozen=True, gc=False):
    facets: JobFacets
    inputs: object
    shape: Shape | None


class JobIndex:
    """The facets of one home's jobs. `inputs_of` returns the values that determine a job's summary, or None."""

    def __init__(
        self, parts: Components, inputs_of: Callable[[Job], object], new_reasons: Callable[[], ListedReasons]
    ) -> None:
        self._parts = parts
        self._inputs_of = inputs_of
        self._new_reasons = new_reasons
        self._entries: dict[int, _Entry] = {}
        self._shared: list[list[JobFacets]] = []
        self._scanned_s = -inf
        self._scanned_jobs = 0

    def forget(self, job_id: int) -> None:
        self._entries.pop(job_id, None)

    def in_batches(self, search: JobSearch, now: float, *, may_share: bool) -> Iterator[Sequence[JobFacets]]:
        """Yield the jobs that may match in batches of bounded cost. The scheduler may handle events between batches."""
        jobs = self._parts.home.jobs
        if search.ids:
            yield from self._scan([jobs[job_id] for job_id in sorted(search.ids) if job_id in jobs])
        elif may_share and now - self._scanned_s < SHARED_S_PER_JOB * min(len(jobs), self._scanned_jobs):
            yield from self._shared
        elif search.owner and (len(jobs.by_owner.get(search.owner, ())) <= BATCH_JOBS or not may_share):
            yield from self._scan(list(jobs.by_owner.get(search.owner, {}).values()))
        else:
            batches = []
            for batch in self._scan(jobs.in_list_order()):
                batches.append(batch)
                yield batch
            self._shared = batches
            self._scanned_s = now
            self._scanned_jobs = sum(map(len, batches))

    def _scan(self, jobs: list[Job]) -> Iterator[list[JobFacets]]:
        reasons = self._new_reasons()
        batch: list[JobFacets] = []
        cost = 0
        for job in jobs:
            has_results = bool(job.tasks) and job.finished
            inputs = (job.record, job.last_end_unix_s, len(job.tasks)) if has_results else self._inputs_of(job)
            entry = self._entries.get(job.record.id)
            if entry is None or inputs is None or entry.inputs != inputs:
                entry = self._new_entry(job, inputs, reasons)
                cost += BUILD_COST + len(job.unpacked)
            batch.append(self._with_node_reasons(entry, job, reasons))
            cost += 1
            if cost >= BATCH_JOBS or reasons.scans >= DIAGNOSED_SHAPES_MAX:
                yield batch
                reasons.begin_batch()
                batch = []
                cost = 0
        yield batch

    def _new_entry(self, job: Job, inputs: object, reasons: ListedReasons) -> _Entry:
        presumed_running = self._parts.home.batch_grace.presumed_running(job) if job.resumed else ()
        facets = job_facets(job, presumed_running, self._parts.view.allocatable)
        shape = reasons.shape_of(job) if facets.waits_for in ("resources", "priority") else None
        entry = _Entry(facets, inputs, shape)
        if job.id in self._parts.home.jobs:
            self._entries[job.id] = entry
        return entry

    def _with_node_reasons(self, entry: _Entry, job: Job, reasons: ListedReasons) -> JobFacets:
        if entry.shape is None:
            return entry.facets
        try:
            found = reasons.find(entry.shape, job)
            waits_for_nodes = not found.reservations and (found.unschedulable or entry.facets.waits_for == "resources")
            lacks = reasons.lacking(entry.shape, job) if waits_for_nodes else ""
        except Exception as bug:  # noqa: BLE001 (one job must not fail the search)
            self._parts.on_unexplained(job.id, bug)
            return entry.facets
        if found == NO_NODE_REASONS:
            return replace(entry.facets, lacks=lacks) if lacks else entry.facets
        counts = replace(entry.facets.counts, unschedulable=int(bool(found.unschedulable)))
        kind = "reservation" if found.reservations else "resources"
        return replace(entry.facets, counts=counts, waits_for=kind, lacks=lacks)


def _step_state(job: Job) -> str:
    whole = job.record.whole
    if whole is msgspec.UNSET or positions_in(job.indices, whole):
        return ""
    return State.SUCCEEDED.value if whole else REMOVED  # The rerun would have repeated any unsuccessful task.


def job_facets(
    job: Job, presumed_running: Collection[int] = (), allocatable_of: Callable[[str], Resources] = lambda _: NOTHING
) -> JobFacets:
    """Return the facets of a live or archived job, without the reasons that depend on the nodes.

    `allocatable_of` returns a node's resources, which determine the share of a GPU that a part is.
    """
    record = job.record
    spec = record.spec
    state = State.RUNNING if presumed_running else job.state
    counts = ONE_JOB if state.final else _counts(job, presumed_running, allocatable_of)
    facets = JobFacets(
        id=record.id,
        name=spec.name,
        owner=record.owner,
        account=spec.queueing.account,
        partitions=partition_names(spec.queueing.partition, spec.queueing.partitions if counts.waiting else ()),
        nodes=_used_nodes(job) if job.tasks or job.ranges else (),
        workflow=spec.workflow,
        state=state.value,
        waits_for=waits_for(job).kind,
        submitted_unix_s=record.submitted_unix_s,
        started_unix_s=job.first_start_unix_s,
        ended_unix_s=job.last_active_unix_s if state.final else 0.0,
        text="",
        counts=counts,
        step_state=_step_state(job),
    )
    return with_text(facets, spec.script.title if spec.script else "", spec.image, spec.words)


def with_text(job: JobFacets, title: str, image: str, command: Sequence[str]) -> JobFacets:
    words = [str(job.id), job.name, title, job.owner, job.account, *job.partitions, *job.nodes, image]
    words += [word[:COMMAND_WORD_LENGTH_MAX] for word in command[:COMMAND_WORDS_MAX]]
    return replace(job, text=" ".join(words).casefold())


@lru_cache(maxsize=256)
def partition_names(current: str, others: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(dict.fromkeys((current or ALL_NODES, *others)))


@lru_cache(maxsize=256)
def counts_of(running_tasks: int, waiting_tasks: int, allocated: Resources) -> JobCounts:
    """Return the counts of one job. Equal jobs share the object."""
    return JobCounts(
        jobs=1,
        running=min(1, running_tasks),
        waiting=min(1, waiting_tasks),
        running_tasks=running_tasks,
        waiting_tasks=waiting_tasks,
        cpu_milli=allocated.cpu_milli,
        memory_bytes=allocated.memory_bytes,
        gpus=count_gpus(allocated),
        gpu_parts_milli=round(1000 * counted_parts(allocated).get(GPU, 0)),
    )


def _counts(job: Job, presumed_running: Collection[int], allocatable_of: Callable[[str], Resources]) -> JobCounts:
    if not job.tasks and not job.ranges and job.gangs is None:
        return counts_of(0, job.waiting, NOTHING)
    tasks = task_counts(job)
    # The home has no record of a range's task until it has finished or has become long-running.
    in_ranges = 0
    allocated = NOTHING
    for bound in job.ranges.values():
        running = min(bound.slots, len(bound.left))
        in_ranges += running
        allocated += part_on(job.range_spec(bound).request, allocatable_of(bound.node)) * running
    for index in job.live:
        if job.tasks[index].state is State.RUNNING or index in presumed_running:
            allocated += part_on(job.request_of(index), allocatable_of(job.tasks[index].node))
    unrecorded = min(tasks[State.PENDING], len(presumed_running) + in_ranges)
    return counts_of(tasks[State.RUNNING] + unrecorded, tasks[State.PENDING] - unrecorded, allocated)


def _used_nodes(job: Job) -> tuple[str, ...]:
    nodes = attempt_nodes(job.unpacked.values())
    nodes.update(bound.node for bound in job.ranges.values())
    if isinstance(job.tasks, PackedRecords):
        nodes |= job.tasks.packed_nodes
    return tuple(sorted(nodes - {""}))
