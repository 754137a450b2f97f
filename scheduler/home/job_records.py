"""The part of a `Job` that stores its task records and counts them. It does not decide which tasks may start."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from scheduler.home.bound_range import SAMPLES_MAX, BoundRange, RangeSizer
from scheduler.home.eligible_times import EligibleTimes
from scheduler.home.failure_streaks import FailureStreaks, Streak, UnfitNode
from scheduler.home.gang_phases import GangBarrier, GangPhases
from scheduler.home.lifecycle import FINAL, LIVE, Phase, phase_of, state_of
from scheduler.home.queue_status import QueueStatus
from scheduler.home.task_records import PACKED_TASKS_MIN, PackedRecords
from scheduler.home.untried import UntriedRows, UntriedTasks
from scheduler.model.condition import NO_CONDITION, Condition
from scheduler.model.job import JobRecord, JobSpec, PendingReason, State
from scheduler.model.ranges import (
    Ranges,
)
from scheduler.model.shape import Layout
from scheduler.model.spec.rows import RowSizes
from scheduler.model.task import AllocationId, Endpoint, Failure, Resize, Result, TaskRecord
from scheduler.model.task_range import RangeId
from scheduler.settings.exclusive_jobs import AS_REQUESTED, ExclusiveDemand

UNATTEMPTED = TaskRecord()
QUOTED_TASKS_MAX = 100
"""The number of failed tasks per job that retain several lines of their output. The others retain only the last."""


@dataclass(slots=True)
class LedgerWait:
    """The delay of an instance's restart after an etcd outage. `until_s` can be extended up to `deadline_s`."""

    until_s: float
    deadline_s: float


def _failures(index: int, record: TaskRecord) -> Iterator[Failure]:
    """Yield the failed attempts in a task's record. An attempt that was stopped on request is not a failure."""
    for attempt in record.previous:
        if attempt.result is not None and not attempt.result.stopped:
            yield Failure(
                index, attempt.attempt, attempt.node, attempt.reason, attempt.result.ended_unix_s, attempt.result
            )
    if record.state in (State.FAILED, State.LOST):
        ended_unix_s = record.result.ended_unix_s if record.result is not None else 0.0
        yield Failure(index, record.attempt, record.node, record.reason, ended_unix_s, record.result)


@dataclass(slots=True)
class JobRecords:
    """The fields of a `Job`, with the methods that read and store the records of its tasks."""

    record: JobRecord
    since_s: float
    """The time since which the job has been waiting, on this node's monotonic clock."""
    tasks: dict[int, TaskRecord] | PackedRecords = field(default_factory=dict)
    live: dict[int, None] = field(default_factory=dict)
    endpoints: dict[int, Endpoint] = field(default_factory=dict)
    conditions: dict[int, Condition] = field(default_factory=dict)
    started_unix_s: dict[int, float] = field(default_factory=dict)
    resizes: dict[int, Resize] = field(default_factory=dict)
    first_start_unix_s: float = 0.0
    last_end_unix_s: float = 0.0
    queue_status: QueueStatus = field(default_factory=QueueStatus)
    unfit: dict[str, UnfitNode] = field(default_factory=dict)
    streaks: FailureStreaks | None = None
    failing_nodes: tuple[str, ...] = ()
    """The nodes on which the job's cohort fails repeatedly. The job prefers other nodes."""
    avoided_nodes: dict[str, Streak] = field(default_factory=dict)
    """The `failing_nodes` that the job does not use at all (see `broken_nodes.py`)."""
    barriers: dict[int, GangBarrier] | None = None
    gangs: GangPhases | None = None
    """Set if `JobSpec.has_layouts`. The job's counters and `indices` then refer to whole gangs."""
    refusals: int = 0
    exclusive_demand: ExclusiveDemand = AS_REQUESTED
    paused_until_s: float = 0.0
    """The time until which no task is placed, because an update is waiting for the job's starting tasks."""
    pending_reasons: tuple[PendingReason, ...] = ()
    """While this is not empty, none of the job's tasks can be placed."""
    failed_dependencies: dict[int, None] = field(default_factory=dict)
    """The positions of the dependencies that can never be satisfied."""
    changed_tasks: set[int] | None = None
    """The tasks that changed since their watchers were notified, or None if no job depends on a single task."""
    begun_s: float | None = None
    """The time since which all tasks have started."""
    waits_per_task: bool = False
    """Whether tasks wait individually, for the corresponding task of another job or for their own dependencies."""
    awaits_rerun: bool = False
    """Whether that other job has an unfinished rerun, which can release more tasks."""
    resumed: dict[int, None] = field(default_factory=dict)
    """The live tasks whose attempts were created before the agent's latest start, or were reinstated."""
    missing: dict[int, float] | None = None
    """The tasks whose attempts are missing (see `missing_attempts.py`), and for how long each retry was delayed."""
    restart_node: str = ""
    """The node that a service's controller prefers for this instance's next attempt."""
    input_node: str | None = None
    """The node that the job prefers because it has its inputs, or None until its dependencies are satisfied."""
    ledger_wait: LedgerWait | None = None
    is_parked: bool = False
    """Whether an instance may not start, because another node controls its service or during `ledger_wait`."""
    stopping: set[int] | None = None
    """The cancelled tasks that may still be in their stop grace period. Dependent jobs wait for them."""
    last_failure: Failure | None = None
    """The most recent failed attempt of any task."""
    ranges: dict[RangeId, BoundRange] = field(default_factory=dict)
    """The ranges of unattempted tasks that are bound to nodes."""
    range_sizer: RangeSizer = field(default_factory=RangeSizer)
    size_bytes: int = 0
    """The approximate amount of data that the submission added to the home."""
    eligible_times: EligibleTimes | None = None
    row_sizes: RowSizes | None = field(init=False)
    """`JobSpec.row_sizes`, which the result of `of_size` keeps too."""
    oversized: dict[int, tuple[PendingReason, ...]] | None = None
    """The limits that keep some sizes of rows from starting, by the number of the size."""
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
        self.waits_per_task = bool(self.spec.queueing.per_task)
        if self.record.failed_dependencies:
            self.failed_dependencies = dict.fromkeys(self.record.failed_dependencies)
        self.indices = self.spec.indices()
        self.gangs = GangPhases() if self.spec.has_layouts else None
        self.row_sizes = sizes = self.spec.row_sizes
        if sizes is None:
            self._untried = UntriedTasks(len(self.indices), locked=self.waits_per_task)
        else:
            numbers = bytes(sizes.numbers[index - 1] for index in self.indices)
            self._untried = UntriedRows(numbers, locked=self.waits_per_task)
        if len(self.indices) >= PACKED_TASKS_MIN:
            self.tasks = PackedRecords(self.indices)

    @property
    def id(self) -> int:
        return self.record.id

    @property
    def spec(self) -> JobSpec:
        return self.record.spec

    def task(self, index: int) -> TaskRecord:
        """Return a task's record, which is empty if the task was never attempted."""
        return self.tasks.get(index, UNATTEMPTED)

    def task_state(self, index: int) -> State:
        """Return the state of one of `indices`, which can stand for a whole gang."""
        if self.gangs is None:
            return self.task(index).state
        return state_of(self.gangs.phases.get(index, Phase.WAITING))

    @property
    def has_finished_task(self) -> bool:
        return any(self._counts[phase] for phase in FINAL)

    # --- Gangs, which any of their members identifies

    def layout(self, index: int) -> Layout:
        """Return the layout of a gang's current attempt, or () if it has none."""
        first = self.task(self.spec.element_of(index))
        return first.layout if first.node else ()

    def members(self, index: int) -> range:
        """Return the indices of a gang's members. A task outside a gang is its only member."""
        gang = self.spec.gang
        if gang is None:
            return range(index, index + 1)
        return self.spec.member_indices(index, gang.size_on(len(self.layout(index)) or gang.nodes))

    def element_tasks(self, index: int) -> list[int]:
        """Return a task's index, and the other placed members of its gang if the task stands for them."""
        if self.gangs is None or self.spec.rank_of(index):
            return [index]
        return [member for member in self.members(index) if member == index or member in self.tasks]

    def is_only_member(self, index: int) -> bool:
        return self.members(index) == range(index, index + 1)

    def live_members(self, index: int) -> list[int]:
        if self.gangs is not None:
            return list(self.gangs.live.get(self.spec.element_of(index), ()))
        return list(self.live) if self.spec.gang is not None else [index]

    def has_finished_member(self, index: int) -> bool:
        if self.gangs is not None:
            return self.spec.element_of(index) in self.gangs.outcomes
        return self.spec.gang is not None and self.has_finished_task

    def barrier_of(self, index: int) -> GangBarrier:
        self.barriers = self.barriers or {}
        return self.barriers.setdefault(self.spec.element_of(index), GangBarrier())

    @property
    def shown_indices(self) -> Sequence[int]:
        """The tasks that users see in a list, which are the elements of an array or the members of a gang."""
        return self.indices if self.gangs is None or self.spec.array is not None else self.members(0)

    # --- Records

    @property
    def attempted(self) -> Mapping[int, object]:
        """The `indices` that have a record."""
        return self.tasks if self.gangs is None else self.gangs.phases

    @property
    def unpacked(self) -> Mapping[int, TaskRecord]:
        """The task records that are stored uncompressed. They are fast to iterate, but may omit succeeded tasks."""
        if isinstance(self.tasks, PackedRecords):
            return self.tasks.others
        return self.tasks

    def succeeded(self) -> Iterator[int]:
        """Yield the indices of the succeeded tasks, in any order."""
        if self.gangs is not None:
            yield from self.gangs.in_phase(Phase.SUCCEEDED)
            return
        yield from (index for index, record in self.unpacked.items() if record.state is State.SUCCEEDED)
        if isinstance(self.tasks, PackedRecords):
            yield from self.tasks.packed()

    def put(self, index: int, record: TaskRecord) -> None:
        phase = phase_of(record)
        counted_index = index
        if self.gangs is not None:
            counted_index = self.spec.element_of(index)
            self.gangs.put(counted_index, index, phase, self._counts)
        else:
            old = self.tasks.get(index)
            if old is not None:
                self._counts[phase_of(old)] -= 1
            self._counts[phase] += 1
        self.tasks[index] = record
        if self.changed_tasks is not None:
            self.changed_tasks.add(counted_index)
        if record.tries_before_loss is not None:
            self.missing = self.missing or {}
            self.missing.setdefault(index, 0.0)
        elif self.missing:
            self.missing.pop(index, None)
        if phase in LIVE:
            self.live[index] = None
        else:
            self.live.pop(index, None)
            self.endpoints.pop(index, None)
            self.conditions.pop(index, None)
            self.resizes.pop(index, None)
            self.started_unix_s.pop(index, None)
            self.resumed.pop(index, None)
        for previous in record.previous:
            if previous.result is not None:
                self._note_start(previous.result.started_unix_s)
        if record.result is not None:
            self._note_start(record.result.started_unix_s)
            self.last_end_unix_s = max(self.last_end_unix_s, record.result.ended_unix_s)
            self.range_sizer.add(record.result.run_s)

    def load_tasks(self, records: dict[int, TaskRecord]) -> None:
        """Add the task records from the ledger. Most are those of succeeded array tasks, which are added at once."""
        if isinstance(self.tasks, PackedRecords) and self.gangs is None:
            first_try_successes = {
                index: (record, record.result)
                for index, record in records.items()
                if record.state is State.SUCCEEDED and record.result is not None and not record.previous
            }
            self.tasks.load(first_try_successes)
            self._counts[Phase.SUCCEEDED] += len(first_try_successes)
            results = [result for _, result in first_try_successes.values()]
            self._note_start(min((result.started_unix_s for result in results if result.started_unix_s), default=0.0))
            self.last_end_unix_s = max((result.ended_unix_s for result in results), default=0.0)
            for result in results[-SAMPLES_MAX:]:
                self.range_sizer.add(result.run_s)
            records = {index: record for index, record in records.items() if index not in first_try_successes}
        for index, record in records.items():
            self.put(index, record)
        self.merge_failures(records)

    def merge_failures(self, records: Mapping[int, TaskRecord]) -> None:
        """Update `last_failure` from task records. In a gang's attempt, the member that failed first is the cause."""
        failures = [self.last_failure] if self.last_failure is not None else []
        failures += (failure for index, record in records.items() for failure in _failures(index, record))
        if self.spec.gang is not None:
            failures = [failure for failure in failures if failure.result is None or not failure.result.success]
        latest = max(failures, key=lambda failure: failure.unix_s, default=None)
        if self.spec.gang is not None and latest and latest.result and latest.result.started_unix_s:
            concurrent = [failure for failure in failures if failure.unix_s > latest.result.started_unix_s]
            latest = min(concurrent, key=lambda failure: (failure.unix_s, failure.index), default=latest)
        self.last_failure = latest

    def set_started(self, index: int, unix_s: float) -> None:
        """Record the start time of a live task, according to its node's wall clock."""
        self.started_unix_s[index] = unix_s
        self._note_start(unix_s)

    def _note_start(self, unix_s: float) -> None:
        if unix_s:
            self.first_start_unix_s = min(self.first_start_unix_s or unix_s, unix_s)

    def set_condition(self, index: int, condition: Condition) -> bool:
        """Record a live task's status (setup activity, health and freezing), and return whether it changed."""
        changed = self.conditions.get(index, NO_CONDITION) != condition
        if condition == NO_CONDITION:
            self.conditions.pop(index, None)
        else:
            self.conditions[index] = condition
        return changed

    def is_current(self, id_: AllocationId, node: str) -> bool:
        """Return whether `id_` is its task's latest attempt and is live on `node`."""
        record = self.tasks.get(id_.index)
        return record is not None and record.attempt == id_.attempt and record.node == node and phase_of(record) in LIVE

    def is_missing(self, id_: AllocationId, node: str) -> bool:
        """Return whether an attempt was lost with the unreachable `node`, and can still be reinstated."""
        if not self.missing or id_.index not in self.missing:
            return False
        record = self.tasks[id_.index]
        return record.attempt == id_.attempt and record.previous[-1].node == node

    def note_failure(self, index: int, reason: str, unix_s: float, result: Result | None = None) -> None:
        """Record a failure as the job's most recent one, for explanations."""
        record = self.tasks[index]
        self.last_failure = Failure(index, record.attempt, record.node, reason, unix_s, result)
        self._failures += 1

    @property
    def quotes_failures(self) -> bool:
        """Whether several output lines of the next task that fails may be stored in its record.

        A large array stores them only for its first failures, up to `QUOTED_TASKS_MAX`.
        """
        return self._failures <= QUOTED_TASKS_MAX or len(self.indices) <= QUOTED_TASKS_MAX
