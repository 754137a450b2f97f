"""Sample the usage of each running container, for the tasks' history, the hourly usage and the scheduler's model.

One scan serves all. Scans become less frequent as the number of containers grows, which limits their cost. Nothing is
missed in between, because CPU counters are cumulative and each supervisor tracks its task's memory peak.
"""

from collections.abc import Callable, Mapping
from math import inf
from typing import NamedTuple

from node.containers.runtime.protocol import Usage
from node.driver.task_history import TaskHistory
from scheduler.model.events import TaskUse
from scheduler.model.task import AllocationId

PERIOD_S = 30.0
"""The default time between two samples for the scheduler."""
SCAN_PAUSE_S = 0.02
"""The minimum time between two scans, per container."""
OBSERVED_MIN_S = 0.5
"""The shortest time over which a CPU rate is meaningful."""


class _Reading(NamedTuple):
    at_s: float
    usage: Usage


class TaskSampler:
    """Samples the containers of one node. `containers` returns the usage of each running container."""

    def __init__(self, containers: Callable[[], Mapping[str, Usage]], period_s: float, now_s: float) -> None:
        self._containers = containers
        self._period_s = period_s
        self._period_started_s = now_s
        self._next_scan_s = -inf
        self._latest: Mapping[str, Usage] = {}
        self._first: dict[str, _Reading] = {}
        """Each running container's first reading in the current period."""
        self.history = TaskHistory(lambda: self._latest)
        self.observers: list[Callable[[float, Mapping[str, Usage]], None]] = []
        """The functions that receive the time and the result of each scan."""

    def sample(self, now_s: float) -> tuple[TaskUse, ...] | None:
        """Scan the containers if that is due. At the end of a period, return their usage, and otherwise None.

        A container that started during the period is measured from its first scan.
        """
        is_period_over = now_s - self._period_started_s >= self._period_s
        if is_period_over or now_s >= self._next_scan_s:
            self._scan(now_s)
        if not is_period_over:
            return None
        uses = tuple(
            _task_use(name, first.usage, self._latest[name], now_s - first.at_s)
            for name, first in self._first.items()
            if now_s - first.at_s >= OBSERVED_MIN_S
        )
        self._period_started_s = now_s
        self._first = {name: _Reading(now_s, usage) for name, usage in self._latest.items()}
        return uses

    def _scan(self, now_s: float) -> None:
        self._latest = self._containers()
        self._first = {name: self._first.get(name) or _Reading(now_s, usage) for name, usage in self._latest.items()}
        self._next_scan_s = now_s + max(OBSERVED_MIN_S, SCAN_PAUSE_S * len(self._latest))
        self.history.sample(now_s)
        for observe in self.observers:
            observe(now_s, self._latest)


def _task_use(name: str, before: Usage, after: Usage, elapsed_s: float) -> TaskUse:
    cpu_milli = max(0, after.cpu_ns - before.cpu_ns) / elapsed_s / 1e6
    waited_milli = None
    if after.waited_ns is not None and before.waited_ns is not None:
        waited_milli = max(0, after.waited_ns - before.waited_ns) / elapsed_s / 1e6
    # The kernel's statistics can lag, so that new cache briefly appears as used. The supervisor's peak excludes it.
    resident_bytes = min(after.memory_bytes, after.peak_bytes or after.memory_bytes)
    memory_bytes = resident_bytes + after.swapped_bytes
    cpu_ms = after.cpu_ns // 1_000_000
    return TaskUse(
        AllocationId.parse(name), cpu_milli, waited_milli, memory_bytes, after.peak_bytes, after.refused_forks, cpu_ms
    )
