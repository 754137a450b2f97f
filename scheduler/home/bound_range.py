"""The home's state of a range that is bound to a node, and its estimate of the run time of a job's tasks."""

from dataclasses import dataclass, field
from math import inf

from scheduler.model.attempt_terms import AttemptTerms
from scheduler.model.job import JobRecord
from scheduler.model.messages import BindRange
from scheduler.model.task_range import LONG_RUNNING_S, RangeId

PER_SLOT_MIN = 16
PER_SLOT_INITIAL = 32
SHRINK_FACTOR = 0.75
SHORT_SHARE_MIN = 0.25
"""A job uses ranges if at least this fraction of its recent tasks finished before they became long-running."""
SAMPLES_MAX = 128
"""The number of recent tasks over which that fraction is averaged."""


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
    terms: AttemptTerms | None = None
    record: JobRecord | None = None
    """The job's record at the time when the range was bound."""
    request: BindRange | None = None
    """The bind request, until the node has responded."""
    loss: str = ""
    """The reason to retry the range's tasks once its unreachable node can no longer write."""
    last_contact_s: float = -inf
    check_due_s: float = inf
    started: int = 0
    initial_slots: int = field(init=False)

    def __post_init__(self) -> None:
        self.initial_slots = self.slots

    def remaining_s(self, now: float) -> float:
        """Estimate how long the node needs for the remaining tasks of this task range, at its rate so far."""
        return (self.keep - self.started) * (now - self.bound_s) / max(1, self.started)


@dataclass(slots=True)
class RangeSizer:
    """The recent history of a job's tasks, which determines whether it uses ranges and how long they are.

    The two possible mistakes are not equally expensive. A range of long tasks costs little more than sending them
    individually. Sending short tasks individually costs ten times as much as a range, and that load makes the tasks of
    a busy cluster look even longer. A few slow tasks or ranges therefore change little.
    """

    short_share: float = 1.0
    """A moving average of the fraction of tasks that were short."""
    samples: int = 0
    refused: bool = False
    """Whether a node has refused a range since the last result. Single tasks follow, because their refusals back
    off."""
    per_slot: int = PER_SLOT_INITIAL
    """The number of tasks per slot in the next range."""
    no_range_nodes: frozenset[str] = frozenset()
    """The nodes that receive this job's tasks individually instead of in ranges."""

    @property
    def known(self) -> bool:
        return self.samples > 0

    @property
    def favours_ranges(self) -> bool:
        return self.short_share >= SHORT_SHARE_MIN and not self.refused

    def add(self, run_s: float) -> None:
        """Record the run time of a task that has finished or has become long-running."""
        self.samples += 1
        sample = 1.0 if run_s < LONG_RUNNING_S else 0.0
        self.short_share += (sample - self.short_share) / min(self.samples, SAMPLES_MAX)
        self.refused = False

    def learn(self, bound: BoundRange) -> None:
        """Adjust the size of the job's next ranges after the range `bound` has finished.

        The size per slot grows at once to twice the number of tasks per slot that `bound` started, and shrinks slowly.
        A range that is too long costs little, because the node returns the unstarted tasks.
        """
        doubled_per_slot = 2 * bound.started // max(1, bound.initial_slots)
        shrunk = self.per_slot if bound.started >= bound.keep else int(self.per_slot * SHRINK_FACTOR)
        self.per_slot = max(doubled_per_slot, shrunk, PER_SLOT_MIN)
