"""Ranges: many short tasks of an array that one node gets at once, and works off in so many slots.

To ask for, admit, tell and write a task takes agents longer than many a command runs. A range is admitted once, and its
node starts one task after the other without asking. Two bounds keep all else as it is for single tasks: a task that
lasts becomes an allocation of its own, and a range begins tasks only for a moment. Then its slots go back to the queue,
and its untouched tasks to their home.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from scheduler.model.job import JobKind, JobSpec, OnLost
from scheduler.model.ranges import Ranges, RangeSequence
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT
from scheduler.model.spec.placement import Placement
from scheduler.model.task import Allocation, AllocationId, Result

RANGE_S = 1.0
"""For how long a range begins tasks: so much later at most than without ranges does a better-ranked job get a slot."""
LONG_RUNNING_S = 0.5
"""A task that has run for so long leaves its range with its slot, and is an allocation like any other."""
RANGE_TASKS_MAX = 1000
ARRAY_TASKS_MIN = 50
"""Smaller arrays are over before a range would pay."""
FIRST_ATTEMPT = 1
"""Only tasks that were never tried are in ranges."""

RANGES, RANGES_FOR_ALL, RANGES_FOR_REUSE = "ranges", "all", "kept"
"""The label of nodes that work off ranges: of all arrays (plain processes), or of those that share containers."""

Indices = Annotated[tuple[int, ...], msgspec.Meta(max_length=RANGE_TASKS_MAX)]
_NO_PLACEMENT_RULES = Placement()


class RangeId(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The `number`-th range that a job's home bound in one life of its agent."""

    job: int
    boot_epoch: int
    number: int

    def __str__(self) -> str:
        return f"{self.job}.{self.boot_epoch}.{self.number}"


class TaskRange(msgspec.Struct, frozen=True, gc=False):
    """All that a node needs to work one off. `places`: of its tasks among the job's, which begin in this order."""

    id: RangeId
    home: str
    owner: str
    spec: JobSpec
    places: Ranges
    slots: int
    timeline: str = ""

    def indices(self) -> list[int]:
        return list(map(self.spec.indices().__getitem__, RangeSequence(self.places)))

    def allocation(self, index: int) -> Allocation:
        """Return what one of its tasks would be if it had come alone."""
        id_ = AllocationId(self.id.job, index, FIRST_ATTEMPT)
        return Allocation(id_, self.home, self.owner, self.spec, timeline=self.timeline)


class RangeProgress(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What became of some tasks of a range, by their indices. Each task is in one of these lists, once.

    `slots`: how many the range still has; with none it is over. `lasting`: allocations of their own by now.
    `untouched`: never begun, nor will they be. `unknown`: they may have run, and nobody can tell. `cause`: why this
    node can't run this job's tasks in ranges.
    """

    id: RangeId
    slots: int
    ended: Annotated[tuple[tuple[int, Result], ...], msgspec.Meta(max_length=RANGE_TASKS_MAX)] = ()
    long_running: Indices = ()
    untouched: Indices = ()
    unknown: Indices = ()
    cause: Annotated[str, msgspec.Meta(max_length=1000)] = ""

    def indices(self) -> tuple[int, ...]:
        return (*(index for index, _ in self.ended), *self.long_running, *self.untouched, *self.unknown)


def can_use_ranges(spec: JobSpec) -> bool:
    """Whether a job's tasks may begin before their home and their node's guards know of it.

    So they must bear a second run, need nothing that is handed out or watched task by task, and be unable to take more
    memory than their slots have.
    """
    if spec.array is None or len(spec.array) < ARRAY_TASKS_MIN or spec.kind is not JobKind.BATCH:
        return False
    monitored = spec.attached or spec.life.health is not None or spec.limit.memory_bytes > spec.request.memory_bytes
    monitored = monitored or spec.life.image_health is not None or spec.life.terminal or spec.life.stdin_open
    personal_volume = any(each.name == PERSONAL_VOLUMES_ROOT for each in spec.files.volumes)
    assigned_per_task = spec.request.extra or spec.limits.devices or spec.files.root_bytes or personal_volume
    return (
        spec.on_lost is OnLost.REQUEUE
        and spec.placement == _NO_PLACEMENT_RULES
        and not monitored
        and not assigned_per_task
    )
