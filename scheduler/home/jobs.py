"""A job in its home's memory: its record, the tasks ever attempted, and counters.

Owns which task is tried next and what the job's state is. An array is one of these: tasks that were never attempted
exist only as ranges (`untried.py`), so a waiting array of a million costs what one job costs, and nothing here walks
over all tasks of a job for one task's event.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf

import msgspec

from scheduler.core.records import JOBS, TASKS, Rows, parse_task_key, read_table
from scheduler.home.bound_range import BoundRange, RangeSizer
from scheduler.home.lifecycle import FINAL, LIVE, Phase, phase_of
from scheduler.home.task_records import PACKED_TASKS_MIN, PackedRecords
from scheduler.home.untried import UntriedTasks
from scheduler.model.condition import NO_CONDITION, Condition
from scheduler.model.errors import OperationNotAllowed, UnknownJob
from scheduler.model.job import JobRecord, JobSpec, PendingReason, State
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
from scheduler.model.task import AllocationId, Endpoint, Failure, Result, TaskRecord
from scheduler.model.task_range import RangeId

UNATTEMPTED = TaskRecord()
QUOTED_TASKS_MAX = 100
"""How many failed tasks of a job keep the last lines of their output."""


TASK_RANGES_MAX = 5_000
"""The most ranges of a job's tasks that users have cancelled or held one by one."""


def check_range_count(chosen: Ranges) -> Ranges:
    """Return ranges that a job's record can keep; NotPossible where there are too many."""
    if len(chosen) > TASK_RANGES_MAX:
        raise OperationNotAllowed(
            f"Cannot track more than {TASK_RANGES_MAX:,} separate ranges of tasks for one job. "
            "Select consecutive tasks, such as 0-24."
        )
    return chosen


class QueueStatus(msgspec.Struct, gc=False):
    """What was last sent to the leader of this job and answered, and the newest of its orders that was carried out."""

    version: int = 0
    wanted: int = 0
    epoch: int = 0
    directive_id: int = 0
    position: int = -1
    quota: str = ""
    preempting_nodes: int = 0
    start_s: float = inf


@dataclass(slots=True)
class UnfitNode:
    """A node that could not run a task of the job: why, and until when others are asked, for the `times`-th time."""

    why: str
    until_s: float
    times: int = 0
    excluded: bool = True


def _failures(index: int, record: TaskRecord) -> Iterator[Failure]:
    """Yield which attempts of a task went wrong, as its record has it; those that were told to end did not."""
    for each in record.previous:
        if each.result is not None and not each.result.stopped:
            yield Failure(index, each.attempt, each.node, each.reason, each.result.ended_unix_s, each.result)
    if record.state in (State.FAILED, State.LOST):
        ended_unix_s = record.result.ended_unix_s if record.result is not None else 0.0
        yield Failure(index, record.attempt, record.node, record.reason, ended_unix_s, record.result)


@dataclass(slots=True)
class Job:
    """One job of this home. `since_s`: waiting since, on this node's monotonic clock; `begun_s`: since when every task
    has begun. While there are `pending_reasons` none of its tasks asks for a place. `waits_per_task`: its tasks wait,
    one by one, for those of another job. `last_failure`: of all its tasks' attempts, the last that went wrong.
    `indices` are those of its tasks, in order; a task's place among them is what ranges of tasks are made of.
    `resumed`: its live tasks whose attempts are older than this agent. `ranges`: of untouched tasks, bound to nodes.
    """

    record: JobRecord
    since_s: float
    tasks: dict[int, TaskRecord] | PackedRecords = field(default_factory=dict)
    live: dict[int, None] = field(default_factory=dict)
    endpoints: dict[int, Endpoint] = field(default_factory=dict)
    conditions: dict[int, Condition] = field(default_factory=dict)
    started_unix_s: dict[int, float] = field(default_factory=dict)
    first_start_unix_s: float = 0.0
    last_end_unix_s: float = 0.0
    queue_status: QueueStatus = field(default_factory=QueueStatus)
    unfit: dict[str, UnfitNode] = field(default_factory=dict)
    refusals: int = 0
    pending_reasons: tuple[PendingReason, ...] = ()
    begun_s: float | None = None
    waits_per_task: bool = False
    resumed: set[int] = field(default_factory=set)
    last_failure: Failure | None = None
    ranges: dict[RangeId, BoundRange] = field(default_factory=dict)
    range_sizer: RangeSizer = field(default_factory=RangeSizer)
    _failures: int = 0
    indices: Sequence[int] = field(init=False)
    _counts: Counter[Phase] = field(default_factory=Counter)
    _untried: UntriedTasks = field(init=False)
    _retries: list[int] = field(default_factory=list)
    _held_retries: dict[int, None] = field(default_factory=dict)
    _delayed: dict[int, None] = field(default_factory=dict)
    released_ranges: Ranges = ()
    _cancelled_untried: int = 0

    def __post_init__(self) -> None:
        self.waits_per_task = self.spec.queueing.corresponding is not None
        self.indices = self.spec.indices()
        self._untried = UntriedTasks(len(self.indices), locked=self.waits_per_task)
        if len(self.indices) >= PACKED_TASKS_MIN:
            self.tasks = PackedRecords(self.indices)

    def replace_spec(self, spec: JobSpec) -> None:
        """Take another spec. Only while none of its tasks was attempted may it have others, or another aftercorr."""
        former, record = self.spec, msgspec.structs.replace(self.record, spec=spec)
        after = spec.queueing.after
        met = tuple(after.index(each) for at in record.met if (each := former.queueing.after[at]) in after)
        self.record = msgspec.structs.replace(record, met=met)
        if (spec.gang, spec.queueing.corresponding) != (former.gang, former.queueing.corresponding):
            self.record, self.released_ranges = msgspec.structs.replace(self.record, released=()), ()
            self.__post_init__()
            self.resume()

    @property
    def id(self) -> int:
        return self.record.id

    @property
    def spec(self) -> JobSpec:
        return self.record.spec

    def task(self, index: int) -> TaskRecord:
        """Return a task's record, an empty one for a task that was never attempted."""
        return self.tasks.get(index, UNATTEMPTED)

    @property
    def unpacked(self) -> Mapping[int, TaskRecord]:
        """The records that are quick to walk through: all but some that have succeeded."""
        return self.tasks.others if isinstance(self.tasks, PackedRecords) else self.tasks

    def succeeded(self) -> Iterator[int]:
        """Yield the indices of the tasks that have, in any order."""
        yield from (index for index, record in self.unpacked.items() if record.state is State.SUCCEEDED)
        yield from self.tasks.packed() if isinstance(self.tasks, PackedRecords) else ()

    def put(self, index: int, record: TaskRecord) -> None:
        old = self.tasks.get(index)
        if old is not None:
            self._counts[phase_of(old)] -= 1
        self.tasks[index] = record
        phase = phase_of(record)
        self._counts[phase] += 1
        if phase in LIVE:
            self.live[index] = None
        else:
            self.live.pop(index, None)
            self.endpoints.pop(index, None)
            self.conditions.pop(index, None)
            self.started_unix_s.pop(index, None)
            self.resumed.discard(index)
        if record.result is not None:
            self._note_start(record.result.started_unix_s)
            self.last_end_unix_s = max(self.last_end_unix_s, record.result.ended_unix_s)
            self.range_sizer.add(record.result.run_s)

    def set_started(self, index: int, unix_s: float) -> None:
        """Remember since when a live task runs, by its node's wall clock."""
        self.started_unix_s[index] = unix_s
        self._note_start(unix_s)

    def _note_start(self, unix_s: float) -> None:
        if unix_s:
            self.first_start_unix_s = min(self.first_start_unix_s or unix_s, unix_s)

    def set_condition(self, index: int, condition: Condition) -> bool:
        """Remember what a live task is doing; return whether that is new."""
        changed = self.conditions.get(index, NO_CONDITION) != condition
        if condition == NO_CONDITION:
            self.conditions.pop(index, None)
        else:
            self.conditions[index] = condition
        return changed

    def is_current(self, id_: AllocationId, node: str) -> bool:
        """Whether this is the task's newest attempt, still live, on that node."""
        record = self.tasks.get(id_.index)
        return record is not None and record.attempt == id_.attempt and record.node == node and phase_of(record) in LIVE

    def note_failure(self, index: int, reason: str, unix_s: float, result: Result | None = None) -> None:
        """Remember a task's newest failure, to explain what went wrong."""
        record = self.tasks[index]
        self.last_failure = Failure(index, record.attempt, record.node, reason, unix_s, result)
        self._failures += 1

    @property
    def quotes_failures(self) -> bool:
        """Whether the next failure's last words may be kept with its task."""
        return self._failures <= QUOTED_TASKS_MAX or len(self.indices) <= QUOTED_TASKS_MAX

    # --- which tasks wait

    @property
    def untouched(self) -> int:
        """How many tasks were never attempted, and were not cancelled one by one."""
        return len(self.indices) - len(self.tasks) - self._cancelled_untried

    @property
    def unattempted_ranges(self) -> tuple[Ranges, Ranges]:
        """The places of the untouched tasks: of those that are not held, and of those that are."""
        bound = subtract_ranges(self._bound, self.record.cancelled_tasks)
        return union_ranges(subtract_ranges(self._untried.all_positions, self._untried.held), bound), self._untried.held

    @property
    def _bound(self) -> Ranges:
        return self._positions_of(index for each in self.ranges.values() for index in each.left)

    def _positions_of(self, indices: Iterable[int]) -> Ranges:
        return tuple(index_ranges(sorted(map(self.indices.index, indices))))

    @property
    def slots(self) -> int:
        """How many of its tasks may be running: the live ones, and those in the slots of its ranges."""
        return len(self.live) + sum(each.slots for each in self.ranges.values()) if self.ranges else len(self.live)

    @property
    def open_count(self) -> int:
        """How many untouched tasks nothing of their own keeps back."""
        return self._untried.open_count

    @property
    def has_retries(self) -> bool:
        return bool(self._retries)

    @property
    def placeable(self) -> int:
        """How many tasks could be placed now, as far as the job itself is concerned. A gang waits as one, and whole."""
        record = self.record
        if record.cancelled or self.pending_reasons:
            return 0
        pending, spec = self._untried.open_count + len(self._retries), record.spec
        if spec.gang is not None:
            return int(pending == spec.gang.size)
        throttle = spec.array.throttle if spec.array else 0
        return min(pending, max(0, throttle - self.slots)) if throttle else pending

    @property
    def waiting(self) -> int:
        """How many tasks have no place, whatever keeps them from asking for one."""
        return 0 if self.record.cancelled else self.untouched + self._counts[Phase.WAITING]

    @property
    def held_waiting(self) -> int:
        """How many waiting tasks are held one by one."""
        return 0 if self.record.cancelled else size(self._untried.held) + len(self._held_retries)

    def select_positions(self, tasks: Ranges) -> Ranges:
        """Return the places of the tasks with these indices, () for a whole job; NotPossible for some of a gang."""
        chosen = self.find_positions(tasks)
        if size(chosen) == len(self.indices):
            return ()
        if chosen and self.spec.gang is not None:
            raise OperationNotAllowed(
                f"Cannot select individual tasks of job {self.id}: it is a gang, whose tasks start and stop together."
            )
        return chosen

    def find_positions(self, tasks: Ranges) -> Ranges:
        """Return the places of the tasks with these indices; UnknownJob where there are none."""
        chosen = positions_in(self.indices, tasks)
        if tasks and not chosen:
            first, last = self.indices[0], self.indices[-1]
            raise UnknownJob(
                f"Job {self.id} has no such task. Valid task indices: {first}{f' to {last}' * (last > first)}."
            )
        return chosen

    def is_among(self, index: int, chosen: Ranges) -> bool:
        """Whether a task's place is among these; () stands for all."""
        return not chosen or ranges_contain(chosen, self.indices.index(index))

    def live_among(self, chosen: Ranges) -> list[int]:
        """Return the live tasks that are at these places; of () all."""
        return [index for index in self.live if self.is_among(index, chosen)]

    def release_tasks(self, indices: Ranges) -> None:
        """Let those of these tasks start that wait one by one."""
        self.released_ranges = union_ranges(self.released_ranges, indices)
        self._untried.unlock(positions_in(self.indices, indices), self.record.holds)

    @property
    def never_released(self) -> Ranges:
        """The places of the untouched tasks whose corresponding ones have not succeeded."""
        return self._untried.locked

    def next_index(self) -> int:
        """Take the next task to try: one that was tried before, else the first untouched one."""
        return heapq.heappop(self._retries) if self._retries else self.indices[self._untried.take()]

    def take_open(self, count: int) -> Ranges:
        """Take the places of the first untouched tasks, for a range."""
        return self._untried.take_many(count)

    def return_unstarted(self, indices: Iterable[int]) -> None:
        """These tasks of a range were never begun."""
        self._untried.add(subtract_ranges(self._positions_of(indices), self.record.cancelled_tasks), self.record.holds)

    def uncancel(self, index: int) -> None:
        """A task of a range was cancelled as untouched, and had begun: it gets a record of its own."""
        cancelled = subtract_ranges(self.record.cancelled_tasks, self._positions_of((index,)))
        self.record = msgspec.structs.replace(self.record, cancelled_tasks=cancelled)
        self._cancelled_untried = size(cancelled)

    def retry_now(self, index: int) -> None:
        """Let a task wait for another attempt, or for its release."""
        self._delayed.pop(index, None)
        if self.record.holds and self.is_among(index, self.record.holds):
            self._held_retries[index] = None
        else:
            heapq.heappush(self._retries, index)

    def retry_later(self, index: int) -> None:
        """Keep a task back until `retry_now`."""
        self._delayed[index] = None

    def is_delayed(self, index: int) -> bool:
        return index in self._delayed

    def apply_holds(self) -> None:
        """The record's holds of single tasks have changed."""
        self._untried.apply_holds(self.record.holds)
        waiting = [*self._retries, *self._held_retries]
        self._retries, self._held_retries = [], {}
        for index in waiting:
            self.retry_now(index)

    def clear_waiting(self, chosen: Ranges = ()) -> list[int]:
        """Take tasks that were tried before and wait for another attempt out of the queue; return them."""
        waiting = [*self._retries, *self._held_retries, *self._delayed]
        cleared = [index for index in waiting if self.is_among(index, chosen)]
        removed = set(cleared)
        self._retries = sorted(set(self._retries) - removed)
        self._held_retries = {index: None for index in self._held_retries if index not in removed}
        self._delayed = {index: None for index in self._delayed if index not in removed}
        return cleared

    def resume(self) -> None:
        """After a restart: find the waiting tasks from the records."""
        tried = ((position, position) for position in map(self.indices.index, self.tasks))
        self._untried.remove(union_ranges(tried, self.record.cancelled_tasks, self._bound))
        self._cancelled_untried = size(self.record.cancelled_tasks)
        if self.record.released:
            self.release_tasks(self.record.released)
        self._retries = sorted(index for index, record in self.unpacked.items() if phase_of(record) is Phase.WAITING)
        self.apply_holds()
        self.resumed.update(self.live)
        failures = (failure for index, record in self.tasks.items() for failure in _failures(index, record))
        self.last_failure = max(failures, key=lambda each: each.unix_s, default=None)

    # --- what users see

    @property
    def state(self) -> State:
        if not self.finished:
            all_started = self._counts[Phase.RUNNING] or any(self._counts[phase] for phase in FINAL)
            return State.RUNNING if all_started else State.PENDING
        if self.record.cancelled and self.untouched:
            return State.CANCELLED
        # These were cancelled one by one, or with their gang: the results of the others tell more.
        precedence = (State.FAILED, State.LOST, State.CANCELLED)
        counts = self.counts()
        if self.record.cancelled:
            precedence = (State.CANCELLED, State.FAILED, State.LOST)
        return next((state for state in precedence if counts[state]), State.SUCCEEDED)

    @property
    def has_finished_task(self) -> bool:
        return any(self._counts[phase] for phase in FINAL)

    @property
    def succeeded_count(self) -> int:
        return self._counts[Phase.SUCCEEDED]

    @property
    def all_started(self) -> bool:
        """Whether no task is left that has not begun."""
        waiting = self._counts[Phase.WAITING] + self._counts[Phase.REQUESTED] + self._counts[Phase.ADMITTED]
        return self.finished or (self.untouched == 0 and waiting == 0)

    @property
    def finished(self) -> bool:
        unattempted = 0 if self.record.cancelled else self.untouched
        return unattempted == 0 and sum(self._counts[phase] for phase in FINAL) == len(self.tasks)

    def counts(self) -> dict[State, int]:
        """Return how many tasks are in each state, untouched ones included."""
        counts = dict.fromkeys(State, 0)
        for phase, count in self._counts.items():
            counts[
                State.PENDING if phase in (Phase.WAITING, Phase.REQUESTED, Phase.ADMITTED) else State(phase.value)
            ] += count
        counts[State.CANCELLED if self.record.cancelled else State.PENDING] += self.untouched
        counts[State.CANCELLED] += self._cancelled_untried
        return counts

    def is_cancelled(self, index: int) -> bool:
        """Whether a task that was never attempted is not to be."""
        cancelled = self.record.cancelled_tasks
        return self.record.cancelled or (bool(cancelled) and self.is_among(index, cancelled))

    @property
    def ended_unix_s(self) -> float:
        """When its last task ended, or was cancelled before it ran; 0 if neither is known."""
        return max(self.last_end_unix_s, self.record.cancelled_unix_s)

    def cancel(self, reason: str, unix_s: float, chosen: Ranges = ()) -> None:
        """Mark the job cancelled, or the untouched tasks at these places, for which nothing else has to be done."""
        if not chosen:
            self.record = msgspec.structs.replace(
                self.record, cancelled=True, why_cancelled=reason, cancelled_unix_s=unix_s
            )
            return
        cancelled = union_ranges(
            self.record.cancelled_tasks,
            intersect_ranges(union_ranges(self._untried.all_positions, self._bound), chosen),
        )
        self.record = msgspec.structs.replace(
            self.record, cancelled_tasks=cancelled, why_cancelled=reason, cancelled_unix_s=unix_s
        )
        self._untried.remove(chosen)
        self._cancelled_untried = size(cancelled)


def any_unfinished(rows: Rows) -> bool:
    jobs = {record.id: Job(record, 0.0) for record in read_table(rows, JOBS, JobRecord).values()}
    for key, task in read_table(rows, TASKS, TaskRecord).items():
        job_id, index = parse_task_key(key)
        if job_id in jobs:
            jobs[job_id].put(index, task)
    for job in jobs.values():
        job.resume()
    return not all(job.finished for job in jobs.values())
