"""Ranges: batches of short array tasks that one node receives at once and runs in a fixed number of slots.

Requesting, admitting, reporting and recording a task takes longer than many commands run. A range is admitted once, and
the node then starts its tasks one after another without contacting the home.

Two limits preserve the behavior of individually scheduled tasks. First, a long-running task leaves the range and
becomes a regular allocation. Second, a range starts tasks only for a short time. After that, its slots return to the
queue and its unstarted tasks return to the home.
"""

from typing import Annotated

import msgspec

from scheduler.model.array_rows import with_own_row
from scheduler.model.config import SchedulerConfig, expected_run_s
from scheduler.model.job import JobSpec
from scheduler.model.option_row import RANGE
from scheduler.model.ranges import Ranges, RangeSequence
from scheduler.model.report import RANGES as RANGES
from scheduler.model.spec.rows import Rows
from scheduler.model.task import Allocation, AllocationId, Result
from scheduler.model.used_options import option_preventing

RANGE_S = 1.0
"""How long a range starts new tasks. This is the maximum extra delay that a range can cause for a better-ranked job."""
EXTENDED_RANGE_S = 5.0
"""RANGE_S while no other job waits. The home stops such a range as soon as another job has to wait."""
LONG_RUNNING_S = 0.5
"""The run time after which a task leaves its range, takes its slot along and becomes a regular allocation."""
RANGE_TASKS_MAX = 1000
RANGE_ROWS_BYTES_MAX = 512 << 10
"""The size of the rows of one range. With the rest of the largest spec, they fit into one message."""
ARRAY_TASKS_MIN = 50
"""The minimum array size for ranges. Smaller arrays finish before a range would pay off."""
FIRST_ATTEMPT = 1
"""Ranges contain only tasks that have never been attempted."""

RANGES_FOR_ALL = "all"
"""The value of the label RANGES on nodes that run ranges."""

Indices = Annotated[tuple[int, ...], msgspec.Meta(max_length=RANGE_TASKS_MAX)]


class RangeId(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Identifies a range by its job, the home's boot epoch and a counter within that boot."""

    job: int
    boot_epoch: int
    number: int

    def __str__(self) -> str:
        return f"{self.job}.{self.boot_epoch}.{self.number}"


class RangeRows(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The part of a sweep's table that belongs to one range. `values` has the row of each task, by index."""

    columns: tuple[str, ...]
    values: dict[int, tuple[str, ...]]


class TaskRange(msgspec.Struct, frozen=True, gc=False):
    """A range, with all the data that a node needs to run it."""

    id: RangeId
    home: str
    owner: str
    spec: JobSpec
    places: Ranges
    """The positions of the range's tasks within the job. The tasks start in this order."""
    slots: int
    timeline: str = ""
    extended: bool = False
    failures_max: int = 0
    """The number of consecutive failures after which a slot starts no more tasks, or 0 for no limit."""
    rows: RangeRows | None = None
    """The rows that fill the placeholders of `spec`, which has no table."""

    @property
    def duration_s(self) -> float:
        """How long the range starts new tasks."""
        return EXTENDED_RANGE_S if self.extended else RANGE_S

    def indices(self) -> list[int]:
        job_indices = self.spec.indices()
        return [job_indices[position] for position in RangeSequence(self.places)]

    def allocation(self, index: int) -> Allocation:
        """Return the allocation that a task of this task range would have if it had been scheduled individually."""
        id_ = AllocationId(self.id.job, index, FIRST_ATTEMPT)
        spec = self.spec
        if self.rows is not None:
            only_row = Rows(columns=self.rows.columns, values=(self.rows.values[index],))
            spec = with_own_row(msgspec.structs.replace(spec, rows=only_row), 1)
        return Allocation(id_, self.home, self.owner, spec, timeline=self.timeline)


class RangeProgress(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A progress report for some tasks of a range, by index. Each task appears in only one list, once."""

    id: RangeId
    slots: int
    """The number of slots that the range still has. With 0, the range is finished."""
    ended: Annotated[tuple[tuple[int, Result], ...], msgspec.Meta(max_length=RANGE_TASKS_MAX)] = ()
    long_running: Indices = ()
    """Long-running tasks that have become regular allocations."""
    untouched: Indices = ()
    """Tasks that the range has not started and will not start."""
    unknown: Indices = ()
    """Tasks that may or may not have run."""
    cause: Annotated[str, msgspec.Meta(max_length=1000)] = ""
    """The reason why this node cannot run the job's tasks in ranges."""

    def indices(self) -> tuple[int, ...]:
        return (*(index for index, _ in self.ended), *self.long_running, *self.untouched, *self.unknown)


def occupancy_s(spec: JobSpec, config: SchedulerConfig) -> float:
    """Return how long one placement of a job can occupy its resources.

    A range starts tasks for up to `RANGE_S`, and the last one can then run for its whole time limit. Backfill must use
    the same duration that nodes report. Otherwise each new range would postpone the first job in the queue again.
    """
    return expected_run_s(spec, config) + (RANGE_S if can_use_ranges(spec) else 0.0)


def can_use_ranges(spec: JobSpec) -> bool:
    """Return whether a job's tasks may be sent to nodes in batches (task ranges) rather than one by one.

    The option table decides this for each option. The remaining conditions depend on an option's value.
    """
    if spec.array is None or len(spec.array) < ARRAY_TASKS_MIN:
        return False
    return not (
        option_preventing(RANGE, spec)
        or spec.limit.memory_bytes > spec.request.memory_bytes  # A task must not exceed the memory of its slot.
        or not spec.on_lost.may_resume
        or spec.files.personal_volumes
        or (spec.is_batch_script and not spec.image and spec.user is None)  # A plain process needs a script file.
    )
