"""The home's state of a range that is bound to a node, and its estimate of the run time of a job's tasks."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf

from scheduler.model.job import JobRecord
from scheduler.model.messages import BindRange
from scheduler.model.task_range import RangeId

PER_SLOT_MIN, PER_SLOT_INITIAL = 4, 32
NEWEST_WEIGHT = 1 / 8


@dataclass(slots=True)
class BoundRange:
    """A range that this home has bound to a node."""

    id: RangeId
    node: str
    boot_epoch: int
    slots: int
    left: set[int]
    """The indices of the tasks that the node has not reported on yet."""
    bound_s: float
    keep: int = 0
    """Only this many tasks from the start of the range may start."""
    reason: str = ""
    record: JobRecord | None = None
    """The job's record at the time when the range was bound."""
    request: BindRange | None = None
    """The bind request, until the node has responded."""
    last_contact_s: float = -inf
    started: int = 0
    initial_slots: int = field(init=False)

    def __post_init__(self) -> None:
        self.initial_slots = self.slots

    def remaining_s(self, now: float) -> float:
        """Estimate how long the node needs for the remaining tasks of this task range, at its rate so far."""
        return (self.keep - self.started) * (now - self.bound_s) / max(1, self.started)


@dataclass(slots=True)
class RangeSizer:
    """The recent run time of a job's tasks, which determines the size of its ranges."""

    run_s: float = 0.0
    """A moving average of the run time. Tasks are assumed to be short until `known` is true."""
    known: bool = False
    per_slot: int = PER_SLOT_INITIAL
    """The number of tasks per slot in the next range."""
    no_range_nodes: frozenset[str] = frozenset()
    """The nodes that receive this job's tasks individually instead of in ranges."""

    def add(self, run_s: float) -> None:
        self.run_s += (run_s - self.run_s) * (NEWEST_WEIGHT if self.known else 1)
        self.known = True

    def learn(self, bound: BoundRange) -> None:
        """Adjust the size of the job's next batches of tasks (task ranges) after the batch `bound` has finished.

        The size per parallel slot grows to twice the number of tasks per slot that `bound` started. A batch that is too
        long costs little, because the node returns the unstarted tasks.
        """
        twice = 2 * bound.started // max(1, bound.initial_slots)
        self.per_slot = max(twice, self.per_slot if bound.started >= bound.keep else PER_SLOT_MIN)
