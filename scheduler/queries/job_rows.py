"""Build the rows of a home's job list, and reuse the encoded rows of unchanged jobs.

Nothing invalidates a row. Each is stored with the inputs from which it was built, and every reader compares those with
the current ones. Code that changes a job therefore needs no knowledge of this cache.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from scheduler.components import UNEXPLAINED, Components
from scheduler.home.aliases import find_aliases
from scheduler.home.archived import FinishedJob
from scheduler.home.jobs import Job
from scheduler.model.job import JobRecord
from scheduler.queries.job_index import JobIndex
from scheduler.queries.job_list import SCAN_BATCH_SIZE, TASKS_LISTED_MAX, JobFilter, ShownTasks, select_in_batches
from scheduler.queries.job_views import job_summary, job_view, listed_indices, with_running
from scheduler.queries.likeness import likeness
from scheduler.queries.listed_reasons import NO_NODE_REASONS, ListedReasons, NodeReasons, Shape, Shapes
from scheduler.queries.views import JobSummary
from scheduler.settings.billing import billing_weights
from scheduler.settings.imposed_constraints import imposed_constraints
from scheduler.settings.store import ClusterSettings, derived

CACHED_BYTES_MAX = 32 << 20
"""The total size of the stored rows. Further rows are built for each reader."""
CACHED_TASKS_MAX = 64
"""A job with more attempted tasks is not stored, because its inputs would be as large as its row."""
TEMPLATES_MAX = 1_000
PART_TASKS = 500
"""The number of one job's tasks that are described at a time."""

Row = tuple[float, int, bytes]
"""A job's submission time, its ID and its encoded summary. Rows sort in the order of the list."""
Encode = Callable[[JobSummary], bytes]
Template = Callable[[JobRecord], bytes]
"""Encodes the summary of any job that has the same `likeness` and the same other inputs as a certain one."""
MakeTemplate = Callable[[JobSummary], Template]


class LongRow(NamedTuple):
    """A job with too many tasks to describe at once. Each of `parts` is the summary with some of the tasks."""

    summary: JobSummary
    parts: Iterator[JobSummary]


class _Entry(msgspec.Struct, frozen=True, gc=False):
    row: Row
    inputs: tuple[object, ...] | None
    shape: Shape | None
    node_reasons: NodeReasons


class JobRows:
    """The summaries and the stored rows of one home's jobs."""

    def __init__(self, parts: Components) -> None:
        self._parts = parts
        self._shapes = Shapes()
        self._entries: dict[ShownTasks, dict[int, _Entry]] = {tasks: {} for tasks in ShownTasks}
        self._templates: dict[object, tuple[Template, _Entry]] = {}
        self._common_inputs: tuple[object, ...] = ()
        self._size_bytes = 0
        self.index = JobIndex(parts, self._inputs, self._new_reasons)
        parts.home.jobs.on_removed = self._forget

    def summaries(self, jobs: Iterable[Job], job_filter: JobFilter) -> Iterator[JobSummary]:
        """Yield a new summary of each job."""
        reasons = self._new_reasons()
        for job in jobs:
            summary, _, _ = self._summary(job, job_filter.tasks, reasons)
            yield summary

    def in_batches(
        self, job_filter: JobFilter, encode: Encode, make_template: MakeTemplate
    ) -> Iterator[list[Row] | LongRow]:
        """Yield the matching rows in batches of bounded cost. The scheduler may handle events between batches.

        The result of `encode` must depend only on the summary, because all readers share it.
        """
        reasons = self._new_reasons()
        tasks = job_filter.tasks
        ids = sorted(job_filter.ids)
        for batch in select_in_batches(self._parts.home.jobs, job_filter, PART_TASKS):
            self._check_common_inputs(encode)
            reasons.begin_batch()
            if batch and _is_long(batch[0], tasks):  # Such a job is alone in its batch.
                yield self._long_row(batch[0], tasks, reasons, ids)
            else:
                yield self._rows(batch, tasks, reasons, encode, make_template, ids)

    def of_archived(
        self, jobs: Iterable[FinishedJob], job_filter: JobFilter, encode: Encode
    ) -> Iterator[list[Row] | LongRow]:
        """Like `in_batches`, for archived jobs of any home. The rows are in any order, and are not stored."""
        reasons = self._new_reasons()
        tasks = job_filter.tasks
        ids = sorted(job_filter.ids)
        rows: list[Row] = []
        for finished in jobs:
            if _is_long(finished.job, tasks):
                summary, parts = self._long_row(finished.job, tasks, reasons, ids)
                yield LongRow(replace(summary, home=finished.home), parts)
                continue
            summary = self._with_aliases(finished.job, tasks, reasons, ids)
            rows.append((summary.submitted_unix_s, summary.id, encode(replace(summary, home=finished.home))))
            if len(rows) == SCAN_BATCH_SIZE:
                yield rows
                rows = []
        yield rows

    def _new_reasons(self) -> ListedReasons:
        return ListedReasons(self._parts.job_policy, self._parts.diagnoses, self._shapes)

    def _check_common_inputs(self, encode: Encode) -> None:
        inputs = (_generation(self._parts.job_policy.settings), encode)
        if inputs != self._common_inputs:
            self._common_inputs = inputs
            self._size_bytes = 0
            self._templates.clear()
            for entries in self._entries.values():
                entries.clear()

    def _rows(
        self,
        jobs: list[Job],
        tasks: ShownTasks,
        reasons: ListedReasons,
        encode: Encode,
        make_template: MakeTemplate,
        ids: list[int],
    ) -> list[Row]:
        with_tasks = self._entries[tasks]
        without_tasks = self._entries[ShownTasks.NONE]
        rows = []
        for job in jobs:
            if ids and find_aliases(job.id, job.spec, ids):  # This row depends on the request, so it is not stored.
                summary = self._with_aliases(job, tasks, reasons, ids)
                rows.append((summary.submitted_unix_s, summary.id, encode(summary)))
                continue
            entries = with_tasks if job.tasks else without_tasks
            inputs = self._inputs(job)
            entry = entries.get(job.record.id)
            if entry is None or entry.inputs != inputs or not _has_current_reasons(entry, job, reasons):
                entry = self._new_entry(job, inputs, tasks, reasons, encode, make_template)
                self._store(entries, entry)
            rows.append(entry.row)
        return rows

    def _new_entry(
        self,
        job: Job,
        inputs: tuple[object, ...] | None,
        tasks: ShownTasks,
        reasons: ListedReasons,
        encode: Encode,
        make_template: MakeTemplate,
    ) -> _Entry:
        record = job.record
        key = (alike, inputs[1:]) if inputs is not None and (alike := likeness(job)) else None
        if key in self._templates:
            template, entry = self._templates[key]
            if _has_current_reasons(entry, job, reasons):
                row = (record.submitted_unix_s, record.id, template(record))
                return _Entry(row, inputs, entry.shape, entry.node_reasons)
        summary, shape, node_reasons = self._summary(job, tasks, reasons)
        if summary.why == UNEXPLAINED:
            key = inputs = None
        if key is None:
            return _Entry((record.submitted_unix_s, record.id, encode(summary)), inputs, shape, node_reasons)
        template = make_template(summary)
        entry = _Entry((record.submitted_unix_s, record.id, template(record)), inputs, shape, node_reasons)
        if len(self._templates) >= TEMPLATES_MAX:
            self._templates.clear()
        self._templates[key] = template, replace(entry, inputs=None)  # The inputs would retain a deleted job.
        return entry

    def _inputs(self, job: Job) -> tuple[object, ...] | None:
        """Return the immutable values that determine a job's summary, or None if its row must not be reused."""
        if job.ranges or job.unfit or job.avoided_nodes or len(job.tasks) > CACHED_TASKS_MAX:
            return None
        status = job.queue_status
        inputs = (
            job.record,
            job.pending_reasons,
            tuple(job.failed_dependencies),
            job.awaits_rerun,
            job.released_ranges,
            job.exclusive_demand,
            status.quota,
            status.quota_dimension,
            status.is_behind_others,
            self._parts.home.jobs.newest_rerun(job.record),
        )
        if not job.tasks:
            return inputs
        return (
            *inputs,
            job.placeable,
            job.held_waiting,
            job.first_start_unix_s,
            job.last_end_unix_s,
            tuple(job.tasks.items()),
            tuple(job.conditions.items()),
            tuple(job.endpoints.items()),
            tuple(job.started_unix_s.items()),
            tuple(job.resizes.items()),
            tuple(self._parts.home.batch_grace.presumed_running(job)) if job.resumed else (),
        )

    def _store(self, entries: dict[int, _Entry], entry: _Entry) -> None:
        _, job_id, encoded = entry.row
        self._discard(entries, job_id)
        has_capacity = self._size_bytes + len(encoded) <= CACHED_BYTES_MAX
        if entry.inputs is not None and has_capacity and job_id in self._parts.home.jobs:
            entries[job_id] = entry
            self._size_bytes += len(encoded)

    def _discard(self, entries: dict[int, _Entry], job_id: int) -> None:
        entry = entries.pop(job_id, None)
        if entry is not None:
            _, _, encoded = entry.row
            self._size_bytes -= len(encoded)

    def _forget(self, job_id: int) -> None:
        self.index.forget(job_id)
        for entries in self._entries.values():
            self._discard(entries, job_id)

    def _long_row(self, job: Job, tasks: ShownTasks, reasons: ListedReasons, ids: list[int]) -> LongRow:
        """Select the tasks now, so that each one is either listed or among the summary's unattempted tasks."""
        summary = self._with_aliases(job, ShownTasks.NONE, reasons, ids)
        indices = list(listed_indices(job, tasks))
        return LongRow(summary, self._parts_of(job, summary, indices[:TASKS_LISTED_MAX]))

    def _parts_of(self, job: Job, summary: JobSummary, indices: list[int]) -> Iterator[JobSummary]:
        for first in range(0, len(indices), PART_TASKS):
            view = job_view(job, summary.home, explain=str, chosen=indices, first=first, count=PART_TASKS)
            view = with_running(view, self._parts.home.batch_grace.presumed_running(job))
            yield replace(summary, tasks=view.tasks)

    def _with_aliases(self, job: Job, tasks: ShownTasks, reasons: ListedReasons, ids: list[int]) -> JobSummary:
        summary, _, _ = self._summary(job, tasks, reasons)
        if not ids:
            return summary
        return replace(summary, aliases=find_aliases(job.id, job.spec, ids))

    def _summary(
        self, job: Job, tasks: ShownTasks, reasons: ListedReasons
    ) -> tuple[JobSummary, Shape | None, NodeReasons]:
        """Return a job's summary, its shape if it waits for nodes, and the reasons that were found for that shape."""
        summary = job_summary(job, self._parts.node, tasks)
        summary = with_running(summary, self._parts.home.batch_grace.presumed_running(job))
        summary = self._with_settings(summary, job)
        if rerun := self._parts.home.jobs.newest_rerun(job.record):
            summary = replace(summary, rerun=rerun)
        if summary.waits_for not in ("resources", "priority"):
            return summary, None, NO_NODE_REASONS
        try:
            shape = reasons.shape_of(job)
            node_reasons = reasons.find(shape, job)
        except Exception as bug:  # noqa: BLE001 (one job must not fail the list)
            self._parts.on_unexplained(job.id, bug)
            return replace(summary, why=UNEXPLAINED), None, NO_NODE_REASONS
        return node_reasons.add_to(summary), shape, node_reasons

    def _with_settings(self, summary: JobSummary, job: Job) -> JobSummary:
        policy = self._parts.job_policy
        settings = policy.settings
        if settings.empty:
            return summary
        spec = job.spec
        former_partitions = {terms.partition for terms in job.record.former_terms}
        if spec.array is not None:
            former_partitions.update(spec.queueing.partitions)
        former_partitions.discard(spec.queueing.partition)
        return replace(
            summary,
            qos_priority=policy.priority(spec) - spec.priority,
            billing_weights=dict(billing_weights(settings, spec.queueing.partition)),
            imposed_constraints=imposed_constraints(settings, spec),
            former_billing_weights={name: dict(billing_weights(settings, name)) for name in former_partitions},
        )


def _is_long(job: Job, tasks: ShownTasks) -> bool:
    return tasks is not ShownTasks.NONE and len(job.tasks) > PART_TASKS


def _has_current_reasons(entry: _Entry, job: Job, reasons: ListedReasons) -> bool:
    try:
        return entry.shape is None or entry.node_reasons == reasons.find(entry.shape, job)
    except Exception:  # noqa: BLE001 (building the summary again reports the error)
        return False


@derived
def _generation(_settings: ClusterSettings) -> object:
    """Return an object that is replaced whenever a setting changes."""
    return object()
