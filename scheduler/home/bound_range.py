"""What a home knows of a range that it has bound to a node, and of how fast a job's tasks go."""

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
    """`left`: the indices of its tasks of which its node has told nothing yet. `keep`: how many of its first tasks may
    begin. `record`: the job's when it was bound. `order`: until its node has answered."""

    id: RangeId
    node: str
    boot_epoch: int
    slots: int
    left: set[int]
    bound_s: float
    keep: int = 0
    reason: str = ""
    record: JobRecord | None = None
    request: BindRange | None = None
    last_contact_s: float = -inf
    started: int = 0
    initial_slots: int = field(init=False)

    def __post_init__(self) -> None:
        self.initial_slots = self.slots

    def remaining_s(self, now: float) -> float:
        """Return how long its node will take for the rest, at its rate so far."""
        return (self.keep - self.started) * (now - self.bound_s) / max(1, self.started)


@dataclass(slots=True)
class RangeSizer:
    """`run_s`: how long a job's tasks ran of late; until one is `known` they are taken for short. `per_slot`: how many
    to put into a range for each slot. `singly_on`: nodes that get no ranges of it."""

    run_s: float = 0.0
    known: bool = False
    per_slot: int = PER_SLOT_INITIAL
    no_range_nodes: frozenset[str] = frozenset()

    def add(self, run_s: float) -> None:
        self.run_s += (run_s - self.run_s) * (NEWEST_WEIGHT if self.known else 1)
        self.known = True

    def learn(self, bound: BoundRange) -> None:
        """A range is over. The next ones are twice as long as what it got through: what is given back costs little."""
        twice = 2 * bound.started // max(1, bound.initial_slots)
        self.per_slot = max(twice, self.per_slot if bound.started >= bound.keep else PER_SLOT_MIN)
