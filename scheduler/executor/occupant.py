"""The common view of a task on this node, whether it has its own allocation or runs in a range."""

from math import inf
from typing import NamedTuple

from scheduler.model.condition import NO_CONDITION, Condition
from scheduler.model.gpu_usage import GpuUsage
from scheduler.model.task import Allocation, Result


class Occupant(NamedTuple):
    """A read-only view of a task on this node.

    - `live`: whether the task has neither finished nor begun to stop.
    - `end_s`: the time at which its capacity is expected to become free.
    - `started_unix_s`: its start time, or 0 if that is unknown, as in a range.
    - `result`: its result, if it has finished and its home node has not acknowledged that.
    - `gpu`: the usage of its GPUs so far.
    """

    allocation: Allocation
    running: bool = False
    live: bool = False
    end_s: float = inf
    started_unix_s: float = 0.0
    condition: Condition = NO_CONDITION
    result: Result | None = None
    gpu: GpuUsage | None = None
