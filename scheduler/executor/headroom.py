"""Estimate this node's headroom, which is the CPU and memory that new tasks can really use.

A *new* task counts with its request, because it may not have reached its usual size. The *settled* tasks count with the
node's measured usage, plus a margin for growth. That usage includes the new tasks, so the settled tasks never count for
more than their requests, unless the measurements prove an excess. Without overcommit and without such an excess, the
headroom therefore covers all uncommitted capacity, and does not affect placement.
"""

from collections.abc import Hashable
from dataclasses import dataclass
from math import inf

from scheduler.model.resources import NOTHING, Resources

SETTLE_S = 60.0
"""The run time after which a task's measured usage replaces its request."""
PEAK_SETTLE_S = 3600.0
"""The same for a task with a peak from an earlier attempt. It may take long to reach that peak again."""
GROWTH_PERCENT = 10
"""The margin by which the measured usage is expected to grow."""
NOISE_PERCENT = 2
"""An excess below this share of the node is ignored, so that it does not prevent an exact fit."""


@dataclass(slots=True)
class _Task:
    request: Resources
    peak_bytes: int

    @property
    def expected(self) -> Resources:
        return Resources(self.request.cpu_milli, max(self.request.memory_bytes, self.peak_bytes))


class HeadroomEstimator:
    """Combines the reservations of one node with its measured usage."""

    def __init__(self) -> None:
        self._tasks: dict[Hashable, _Task] = {}
        self._settles_s: dict[Hashable, float] = {}
        """The time at which each new task settles. It is infinite before the task starts, and for a range's slots."""
        self._new = NOTHING
        self._settled = NOTHING
        self._used = NOTHING
        self._excess = NOTHING
        """The usage beyond the requests, by burstable tasks or by other programs of the host."""
        self._measured_s = 0.0

    @property
    def used(self) -> Resources:
        """The latest measured use of the allocatable capacity."""
        return self._used

    def add(self, key: Hashable, request: Resources, peak_bytes: int = 0) -> None:
        """Count a new task. `peak_bytes` is the memory that an earlier attempt used before its eviction."""
        self._insert(key, _Task(request, peak_bytes), settles_s=inf)

    def is_new(self, key: Hashable) -> bool:
        return key in self._settles_s

    def on_started(self, now: float, key: Hashable) -> None:
        if key in self._settles_s:
            self._settles_s[key] = now + (PEAK_SETTLE_S if self._tasks[key].peak_bytes else SETTLE_S)

    def resize(self, key: Hashable, request: Resources) -> None:
        """Change a task's request. A task that grows, such as a site that wakes up, is new again."""
        old = self._tasks[key]
        settles_s = self._settles_s.get(key)
        if request.cpu_milli > old.request.cpu_milli or request.memory_bytes > old.request.memory_bytes:
            settles_s = max(settles_s or 0.0, self._measured_s + SETTLE_S)
        self.remove(key)
        self._insert(key, _Task(request, old.peak_bytes), settles_s)

    def remove(self, key: Hashable) -> None:
        expected = self._tasks.pop(key).expected
        if self._settles_s.pop(key, None) is None:
            self._settled -= expected
        else:
            self._new -= expected

    def measure(self, now: float, used: Resources) -> None:
        """Record how much of the allocatable capacity is in use."""
        for key in [key for key, settles_s in self._settles_s.items() if settles_s <= now]:
            task = self._tasks[key]
            self.remove(key)
            self._insert(key, task, settles_s=None)
        self._measured_s = now
        self._used = used
        # The new tasks use between nothing and their requests. Within these bounds, the last estimate remains valid.
        excess_max = used - self._settled
        excess_min = excess_max - self._new
        self._excess = Resources(
            max(0, excess_min.cpu_milli, min(self._excess.cpu_milli, excess_max.cpu_milli)),
            max(0, excess_min.memory_bytes, min(self._excess.memory_bytes, excess_max.memory_bytes)),
        )

    def headroom(self, allocatable: Resources, *, overcommits_cpu: bool) -> Resources:
        """Return the headroom, which is negative if the tasks are expected to need more than the node has."""
        # Without overcommit, the kernel gives a new task its requested CPU, however much the other tasks burst.
        cpu_excess = self._excess.cpu_milli if overcommits_cpu else 0
        cpu = _left(allocatable.cpu_milli, self._used.cpu_milli, self._settled.cpu_milli, cpu_excess)
        memory = _left(
            allocatable.memory_bytes, self._used.memory_bytes, self._settled.memory_bytes, self._excess.memory_bytes
        )
        return Resources(cpu - self._new.cpu_milli, memory - self._new.memory_bytes)

    def _insert(self, key: Hashable, task: _Task, settles_s: float | None) -> None:
        self._tasks[key] = task
        if settles_s is None:
            self._settled += task.expected
        else:
            self._settles_s[key] = settles_s
            self._new += task.expected


def _left(allocatable: int, used: int, requested: int, excess: int) -> int:
    """Return the amount of one resource that the settled tasks are expected to leave unused."""
    if excess * 100 <= allocatable * NOISE_PERCENT:
        excess = 0
    return allocatable - min(_with_growth(used), requested + _with_growth(excess))


def _with_growth(amount: int) -> int:
    return amount * (100 + GROWTH_PERCENT) // 100
