"""The home's in-memory state of a job: its record, its attempted tasks and its counters.

`Job` derives the job's state and selects the next task to attempt. An array is one `Job`. Tasks that were never
attempted exist only as ranges (see `untried.py`), so a pending array of a million tasks costs as much as a single job.
No event for one task iterates over all tasks of the job.
"""

import heapq
from collections import Counter
from collections.abc import Iterable
from copy import copy
from dataclasses import dataclass
from math import inf

import msgspec

from scheduler.core.records import JOBS, Rows, read_table, read_tasks_by_job
from scheduler.home.bound_range import BoundRange
from scheduler.home.job_records import JobRecords
from scheduler.home.lifecycle import FINAL, Phase, phase_of
from scheduler.home.queue_status import TaskSize
from scheduler.home.untried import UntriedRows
from scheduler.model.allocated import member_spec, task_request, task_spec
from scheduler.model.array_rows import with_own_row
from scheduler.model.environment import base_of
from scheduler.model.errors import OperationNotAllowed, UnknownJob
from scheduler.model.job import JobRecord, JobSpec, State
from scheduler.model.ranges import (
    Ranges,
    index_ranges,
    intersect_ranges,
    positions_in,
    ranges_contain,
    size,
    subtract_ranges,
    union_ranges,
)
from scheduler.model.resize import resized
from scheduler.model.resources import Resources
from scheduler.model.row_sizes import with_row_size
from scheduler.model.task import TaskRecord
from scheduler.settings.inherited import with_terms


@dataclass(slots=True)
class Job(JobRecords):
    """One of this home's jobs.

    A task's *index* is the number that users see. Its *position* is its offset in `indices`. Sets of tasks are stored
    as ranges of positions.
    """

    def replace_spec(self, spec: JobSpec) -> None:
        """Replace the spec. The gang size or the aftercorr dependency may change only before any task has been
        attempted.
        """
        if spec.env is not self.spec.env:
            base = base_of(self.spec.env)
            spec = msgspec.structs.replace(spec, env=tuple(spec.env) if base is None else base.share(spec.env))
        former = self.spec
        record = msgspec.structs.replace(self.record, spec=spec)
        positions = {dependency: position for position, dependency in enumerate(spec.queueing.after)}
        stored = (former.queueing.after[position] for position in record.settled)
        settled = tuple(positions[dependency] for dependency in stored if dependency in positions)
        self.record = msgspec.structs.replace(record, settled=settled)
        self.row_sizes = spec.row_sizes
        has_other_tasks = spec.indices() != self.indices or spec.has_layouts != former.has_layouts
        if has_other_tasks or spec.queueing.per_task != former.queueing.per_task:
            self.record = msgspec.structs.replace(self.record, released=())
            self.released_ranges = ()
            self.__post_init__()
            self.resume()

    # `JobFilter.select_common` reads these under the same names as in `JobFacets`.
    @property
    def owner(self) -> str:
        return self.record.owner

    @property
    def name(self) -> str:
        return self.record.spec.name

    @property
    def submitted_unix_s(self) -> float:
        return self.record.submitted_unix_s

    @property
    def task_time_limits(self) -> dict[int, float | None]:
        """The time limits that were set for individual pending tasks, by index. Finished tasks are omitted."""
        limits = ((index, limit_s) for index, attempt, limit_s in self.record.own_time_limits if not attempt)
        return {index: limit_s for index, limit_s in limits if self.is_unfinished(index)}

    @property
    def planning_spec(self) -> JobSpec:
        """The spec with the longest time limit of any unfinished task. Backfill, reservations and limits use it."""
        spec = self.record.spec
        if not self.record.own_time_limits:
            return spec
        limit_s = max((spec.time_limit_s, *self.task_time_limits.values()), key=lambda limit_s: limit_s or inf)
        return msgspec.structs.replace(spec, time_limit_s=limit_s)

    @property
    def next_spec(self) -> JobSpec:
        """The `planning_spec` with the memory of the next task to be placed."""
        spec = self.planning_spec
        return self.with_task_size(spec, self._retries[0]) if self.has_raised_retry else spec

    @property
    def has_raised_retry(self) -> bool:
        """Whether the next task to be placed needs more memory than the job requests."""
        may_be_raised = self._retries and self.record.spec.retry_memory_bytes and self.row_sizes is None
        return bool(may_be_raised) and self.has_raised_memory(self._retries[0])

    def has_raised_memory(self, index: int) -> bool:
        return self.task(index).memory_bytes > self.spec.request.memory_bytes

    def with_task_size(self, spec: JobSpec, index: int) -> JobSpec:
        """Return one of the job's specs with a task's row size, and the memory that it has reached by running out."""
        return self._with_size(spec, self._size_of(index))

    def _size_of(self, index: int) -> TaskSize:
        return TaskSize(self.row_sizes.numbers[index - 1] if self.row_sizes else 0, self.task(index).memory_bytes)

    def _with_size(self, spec: JobSpec, task_size: TaskSize) -> JobSpec:
        number, memory_bytes = task_size
        if self.row_sizes is not None:
            spec = with_row_size(spec, self.row_sizes.sizes[number])
        return resized(spec, memory_bytes=memory_bytes) if memory_bytes > spec.request.memory_bytes else spec

    def direct(self, task_size: TaskSize | None) -> None:
        """Offer only the tasks of one size for placement, or with None all of them again."""
        self.queue_status.directed_size = task_size
        self.queue_status.directed_spec = task_size and self._with_size(self.spec, task_size)

    def of_size(self, task_size: TaskSize) -> Job:
        """Return a read-only copy of a sweep, as if all its waiting rows had one of its sizes."""
        job = copy(self)
        job.queue_status = copy(self.queue_status)
        job.direct(task_size)
        job.record = msgspec.structs.replace(self.record, spec=job.starting_spec)
        job.pending_reasons += (self.oversized or {}).get(task_size.number, ())
        return job

    def of_first_size(self) -> Job:
        """Return `of_size` for the rows that are next, or the job itself if no rows with their own size are ready."""
        return next(map(self.of_size, self.waiting_sizes), self)

    @property
    def waiting_sizes(self) -> dict[TaskSize, int]:
        """The number of ready rows of each size, if the job has `row_sizes`. Retries and earlier rows come first."""
        rows = self._untried
        if not isinstance(rows, UntriedRows):
            return {}
        counts = Counter(map(self._size_of, sorted(self._retries)))
        for number in rows.open_sizes():
            counts[TaskSize(number)] += rows.counts[number]
        return counts

    @property
    def placeable_sizes(self) -> dict[TaskSize, int]:
        """The `waiting_sizes` that are within the limits on a single job."""
        oversized = self.oversized or ()
        return {each: count for each, count in self.waiting_sizes.items() if each.number not in oversized}

    @property
    def starting_spec(self) -> JobSpec:
        """The spec for the attempts that are being placed."""
        return self.queue_status.directed_spec or self.record.spec

    def time_limit_of(self, index: int, attempt: int) -> float | None:
        terms = self.task(index).terms_of(attempt)
        if terms is not None and terms.element is not None:
            return terms.element.time_limit_s
        return self.record.time_limit_of(index, attempt)

    def is_unfinished(self, index: int) -> bool:
        return not (self.task_state(index).final or self.is_cancelled(index))

    def request_of(self, index: int, attempt: int = 0) -> Resources:
        """Return the request of a task's attempt, by default the latest. It does not follow a resize of the attempt."""
        layout = self.task(index).layout_of(attempt) if self.gangs is not None else ()
        record = self.task(index)
        terms = record.terms_of(attempt) if attempt and record.memory_bytes else record.terms
        return task_request(with_terms(self.spec, terms), index, layout)

    def range_spec(self, bound: BoundRange) -> JobSpec:
        return with_terms(self.spec, bound.terms)

    def spec_for_node(self, index: int, spec: JobSpec) -> JobSpec:
        """Return the job's current or updated spec as it applies to a live task."""
        spec = with_own_row(spec, index)
        if spec.files.subsets:
            spec = msgspec.structs.replace(spec, files=spec.files.of_task(index))
        if self.gangs is None:
            return task_spec(spec, index)
        return member_spec(spec, self.task(index).layout[0], self.layout(index))

    # --- Waiting tasks

    @property
    def untouched(self) -> int:
        """The number of tasks that were never attempted, excluding individually cancelled ones."""
        return len(self.indices) - len(self.attempted) - self._cancelled_untried

    @property
    def unattempted_ranges(self) -> tuple[Ranges, Ranges]:
        """The array positions of the tasks that were never attempted, as the pair (not held, held)."""
        bound = subtract_ranges(self._bound, self.record.cancelled_tasks)
        held = self._untried.held
        if self._untried.locked:
            held = union_ranges(held, intersect_ranges(self._untried.locked, self.record.holds))
        return union_ranges(subtract_ranges(self._untried.all_positions, held), bound), held

    @property
    def _bound(self) -> Ranges:
        return self._positions_of(index for bound in self.ranges.values() for index in bound.left)

    def _positions_of(self, indices: Iterable[int]) -> Ranges:
        return tuple(index_ranges(sorted(map(self.indices.index, indices))))

    @property
    def slots(self) -> int:
        """The number of this job's tasks that may be running now.

        It counts the individually placed tasks, plus the tasks that each batch on a node (task range) runs at once.
        """
        if self.gangs is not None:
            return len(self.gangs.live)
        if not self.ranges:
            return len(self.live)
        return len(self.live) + sum(bound.slots for bound in self.ranges.values())

    @property
    def open_count(self) -> int:
        """The number of tasks that are ready for their first attempt.

        This excludes tasks that are held, wait for a dependency, or are already assigned to a node in a task range.
        """
        directed = self.queue_status.directed_size
        if directed is None or not isinstance(self._untried, UntriedRows):
            return self._untried.open_count
        return 0 if directed.raised_memory_bytes else self._untried.counts[directed.number]

    @property
    def _offered_retries(self) -> list[int]:
        directed = self.queue_status.directed_size
        if directed is None:
            return self._retries
        return sorted(index for index in self._retries if self._size_of(index) == directed)

    @property
    def has_retries(self) -> bool:
        return bool(self._offered_retries)

    def next_retries(self, count: int) -> list[TaskRecord]:
        """Return the records of up to `count` tasks that are ready for a retry, starting with the next one."""
        return [self.task(index) for index in self._offered_retries[:count]]

    def resend_to_leader(self) -> None:
        """Force a new report to the queue leader, because the job's constraints have changed."""
        self.queue_status.wanted = -1

    @property
    def placeable(self) -> int:
        """The number of tasks that the job's own rules allow to be placed now. A complete waiting gang counts as 1."""
        record = self.record
        spec = record.spec
        if record.cancelled or self.pending_reasons or (spec.max_failures and self.has_too_many_failures):
            return 0
        if self.oversized and self.queue_status.directed_size is None:
            pending = sum(self.placeable_sizes.values())
        else:
            pending = self.open_count + len(self._offered_retries)
        if spec.gang is not None and self.gangs is None:
            return 1 if pending == spec.gang.size else 0
        if spec.retry_memory_bytes and self._retries and self.row_sizes is None:
            pending = 1  # The queue leader places tasks of one size, and each retry can have another.
        throttle = spec.array.throttle if spec.array else 0
        return min(pending, max(0, throttle - self.slots)) if throttle else pending

    @property
    def has_too_many_failures(self) -> bool:
        return 0 < self.spec.max_failures <= self._counts[Phase.FAILED] + self._counts[Phase.LOST]

    @property
    def positions_not_live(self) -> Ranges:
        live = self._positions_of({self.spec.element_of(index) for index in self.live})
        return subtract_ranges(((0, len(self.indices) - 1),), live)

    @property
    def waiting(self) -> int:
        """The number of unplaced tasks, regardless of why they are waiting."""
        if self.record.cancelled:
            return 0
        return self.untouched + self._counts[Phase.WAITING]

    @property
    def unfinished(self) -> int:
        """The number of `indices` that are waiting or live."""
        return self.waiting + len(self.live if self.gangs is None else self.gangs.live)

    @property
    def held_waiting(self) -> int:
        """The number of waiting tasks that were put on hold individually, rather than with the whole job."""
        if self.record.cancelled:
            return 0
        return size(self._untried.held) + len(self._held_retries)

    def select_positions(self, tasks: Ranges) -> Ranges:
        """Return the positions of the tasks with these indices, or () if they are the whole job.

        Raises OperationNotAllowed if they are only a part of a gang.
        """
        chosen = self.find_positions(tasks)
        if size(chosen) == len(self.shown_indices):
            return ()
        if chosen and self.spec.array is None:
            raise OperationNotAllowed(
                f"Cannot select individual tasks of job {self.id}: it is a gang, whose tasks start and stop together."
            )
        return chosen

    def find_positions(self, tasks: Ranges) -> Ranges:
        """Return the positions of the tasks with these indices. Raises UnknownJob if none of them exists."""
        chosen = positions_in(self.shown_indices, tasks)
        if tasks and not chosen:
            first = self.indices[0]
            last = self.shown_indices[-1]
            valid = f"{first} to {last}" if last > first else str(first)
            raise UnknownJob(f"Job {self.id} has no such task. Valid task indices: {valid}.")
        return chosen

    def is_among(self, index: int, chosen: Ranges) -> bool:
        """Return whether the task `index` is selected by `chosen`. An empty `chosen` selects all tasks.

        `chosen` contains zero-based positions in the job's list of task indices.
        """
        if self.gangs is not None:
            index = self.spec.element_of(index)
        return not chosen or ranges_contain(chosen, self.indices.index(index))

    def live_among(self, chosen: Ranges) -> list[int]:
        """Return the indices of the placed, unfinished tasks at the array positions `chosen`.

        An empty `chosen` selects all tasks.
        """
        return [index for index in self.live if self.is_among(index, chosen)]

    def release_tasks(self, indices: Ranges) -> None:
        """Unblock the tasks with these indices, because their own dependencies are satisfied."""
        self.released_ranges = union_ranges(self.released_ranges, indices)
        self._untried.unlock(positions_in(self.indices, indices), self.record.holds)

    @property
    def never_released(self) -> Ranges:
        """The positions of the tasks that still wait for their own dependencies."""
        return self._untried.locked

    def pop_released(self) -> Ranges:
        """Return the positions of the tasks whose own hold or dependency has ended since the last call."""
        released, self._untried.released = self._untried.released, ()
        return released

    def next_index(self) -> int:
        """Remove and return the index of the next task to attempt. Retries come before unattempted tasks."""
        if self.queue_status.directed_size is None:
            return heapq.heappop(self._retries) if self._retries else self.indices[self._untried.take()]
        for index in self._offered_retries:
            self.remove_retry(index)
            return index
        ((position, _),) = self.take_open(1)
        return self.indices[position]

    def take_open(self, count: int) -> Ranges:
        """Remove and return the positions of the first `count` tasks that are ready for a first attempt.

        The caller assigns them to a node as a task range.
        """
        directed = self.queue_status.directed_size
        if directed is not None and isinstance(self._untried, UntriedRows):
            return self._untried.take_of_size(directed.number, count)
        return self._untried.take_many(count)

    def return_unstarted(self, indices: Iterable[int]) -> None:
        """Make tasks available for placement again, because the node that received them in a batch never started them.

        Tasks that were cancelled in the meantime stay cancelled.
        """
        self._untried.add(subtract_ranges(self._positions_of(indices), self.record.cancelled_tasks), self.record.holds)

    def uncancel(self, index: int) -> None:
        """Remove a task from the job's `cancelled_tasks`, the set of tasks that were cancelled before they started.

        Use this when a node reports that it had already started the task. The caller must create the task's record.
        """
        cancelled = subtract_ranges(self.record.cancelled_tasks, self._positions_of((index,)))
        self.record = msgspec.structs.replace(self.record, cancelled_tasks=cancelled)
        self._cancelled_untried = size(cancelled)

    def retry_now(self, index: int) -> None:
        """Make a task ready for another attempt. A held task waits for its release first."""
        self._delayed.pop(index, None)
        if self.record.holds and self.is_among(index, self.record.holds):
            self._held_retries[index] = None
        else:
            heapq.heappush(self._retries, index)

    def retry_later(self, index: int) -> None:
        """Delay a task until `retry_now` is called for it."""
        self._delayed[index] = None

    def remove_retry(self, index: int) -> None:
        """Cancel one task's pending retry."""
        self._delayed.pop(index, None)
        self._held_retries.pop(index, None)
        if index in self._retries:
            self._retries.remove(index)
            heapq.heapify(self._retries)

    def is_delayed(self, index: int) -> bool:
        return index in self._delayed

    def apply_holds(self) -> None:
        """Apply a change of the job's per-task holds, so that held tasks do not start and released ones can."""
        self._untried.apply_holds(self.record.holds)
        waiting = [*self._retries, *self._held_retries]
        self._retries = []
        self._held_retries = {}
        for index in waiting:
            self.retry_now(index)

    def clear_waiting(self, chosen: Ranges = ()) -> list[int]:
        """Cancel the pending retries of the tasks at the array positions `chosen`, and return those tasks' indices.

        An empty `chosen` selects all tasks.
        """
        waiting = [*self._retries, *self._held_retries, *self._delayed]
        cleared = [index for index in waiting if self.is_among(index, chosen)]
        removed = set(cleared)
        self._retries = sorted(set(self._retries) - removed)
        self._held_retries = {index: None for index in self._held_retries if index not in removed}
        self._delayed = {index: None for index in self._delayed if index not in removed}
        return cleared

    def resume(self) -> None:
        """Rebuild the in-memory lists of tasks that wait for a first attempt or a retry, after an agent restart."""
        is_complete = len(self.attempted) == len(self.indices)
        positions = map(self.indices.index, self.attempted)
        if is_complete:
            tried = [(0, len(self.indices) - 1)]
        else:
            tried = [(position, position) for position in positions]
        self._untried.remove(union_ranges(tried, self.record.cancelled_tasks, self._bound))
        self._cancelled_untried = size(self.record.cancelled_tasks)
        if self.record.released:
            self.release_tasks(self.record.released)
        waiting = (index for index, record in self.unpacked.items() if phase_of(record) is Phase.WAITING)
        self._retries = sorted(waiting if self.gangs is None else self.gangs.in_phase(Phase.WAITING))
        self.apply_holds()
        self.resumed.update(self.live)

    # --- User-visible state

    @property
    def state(self) -> State:
        if not self.tasks and not self._cancelled_untried:  # Lists read this for every job of a backlog.
            return State.CANCELLED if self.record.cancelled else State.PENDING
        if not self.finished:
            any_started = self._counts[Phase.RUNNING] or any(self._counts[phase] for phase in FINAL)
            return State.RUNNING if any_started else State.PENDING
        # All tasks of a cancelled array can turn out to have finished in their ranges.
        if self.record.cancelled and (self.untouched or self.spec.array is not None):
            return State.CANCELLED
        # Tasks that were cancelled individually or with their gang matter less than failures of other tasks.
        precedence = (State.FAILED, State.LOST, State.CANCELLED)
        counts = self.counts()
        if self.record.cancelled:
            precedence = (State.CANCELLED, State.FAILED, State.LOST)
        return next((state for state in precedence if counts[state]), State.SUCCEEDED)

    @property
    def succeeded_count(self) -> int:
        return self._counts[Phase.SUCCEEDED]

    @property
    def all_started(self) -> bool:
        """Whether all tasks have started."""
        waiting = self._counts[Phase.WAITING] + self._counts[Phase.REQUESTED] + self._counts[Phase.ADMITTED]
        return self.finished or (self.untouched == 0 and waiting == 0)

    @property
    def finished(self) -> bool:
        unattempted = 0 if self.record.cancelled else self.untouched
        if unattempted or self.live:
            return False
        return not self.tasks or sum(self._counts.get(phase, 0) for phase in FINAL) == len(self.attempted)

    def counts(self) -> dict[State, int]:
        """Return the number of tasks in each state, including unattempted tasks."""
        counts = dict.fromkeys(State, 0)
        for phase, count in self._counts.items():
            if phase in (Phase.WAITING, Phase.REQUESTED, Phase.ADMITTED):
                counts[State.PENDING] += count
            else:
                counts[State(phase.value)] += count
        counts[State.CANCELLED if self.record.cancelled else State.PENDING] += self.untouched
        counts[State.CANCELLED] += self._cancelled_untried
        return counts

    def is_cancelled(self, index: int) -> bool:
        """Return whether an unattempted task has been cancelled."""
        cancelled = self.record.cancelled_tasks
        return self.record.cancelled or (bool(cancelled) and self.is_among(index, cancelled))

    @property
    def ended_unix_s(self) -> float:
        """The time when the last task finished or was cancelled, or 0 if unknown."""
        return max(self.last_end_unix_s, self.record.cancelled_unix_s)

    @property
    def last_active_unix_s(self) -> float:
        """A finished job's finish time, or its submission time if that is unknown."""
        return self.ended_unix_s or self.record.submitted_unix_s

    def cancel(self, reason: str, unix_s: float, chosen: Ranges = (), canceller: str = "", unmet: bool = False) -> None:
        """Mark the whole job, or the unattempted tasks at the `chosen` positions, as cancelled.

        The caller stops live tasks. `canceller` is the user who requested this, unless that is the owner. `unmet`
        means that a dependency can never be satisfied.
        """
        unmet = unmet or (self.record.cancelled and bool(self.record.unmet))
        self.record = msgspec.structs.replace(
            self.record, canceller=canceller or msgspec.UNSET, unmet=unmet or msgspec.UNSET
        )
        if not chosen:
            failed = tuple(self.failed_dependencies) or msgspec.UNSET
            self.record = msgspec.structs.replace(
                self.record, cancelled=True, why_cancelled=reason, cancelled_unix_s=unix_s, failed_dependencies=failed
            )
            return
        unattempted = union_ranges(self._untried.all_positions, self._bound)
        cancelled = union_ranges(self.record.cancelled_tasks, intersect_ranges(unattempted, chosen))
        self.record = msgspec.structs.replace(
            self.record, cancelled_tasks=cancelled, why_cancelled=reason, cancelled_unix_s=unix_s
        )
        self._untried.remove(chosen)
        self._cancelled_untried = size(cancelled)


def any_unfinished(rows: Rows) -> bool:
    jobs = {record.id: Job(record, since_s=0.0) for record in read_table(rows, JOBS, JobRecord).values()}
    for job_id, records in read_tasks_by_job(rows):
        if job_id in jobs:
            jobs[job_id].load_tasks(records)
    for job in jobs.values():
        job.resume()
    return not all(job.finished for job in jobs.values())
