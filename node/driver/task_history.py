"""Record the CPU and memory use of each container on this node over time.

The history is in memory, so it starts again when the agent restarts.
"""

import time
from array import array
from collections import OrderedDict
from collections.abc import Callable, Mapping

import msgspec

from node.containers.runtime.protocol import Usage

STEPS_MAX = 120
FINISHED_MAX = 2_000


class UsageStep(msgspec.Struct, frozen=True, gc=False):
    """A task's mean CPU use and highest sampled memory use between two times."""

    start_unix_s: float
    end_unix_s: float
    cpu_milli: int
    memory_bytes: int


class _Series:
    """The history of one container. When it is full, adjacent steps are merged, so it always covers the whole run."""

    def __init__(self, unix_s: float, usage: Usage) -> None:
        self._times = array("d", [unix_s])
        """The boundaries of the steps."""
        self._cpu_ns = array("q")
        self._memory_bytes = array("q")
        self._samples_per_step = 1
        self._samples_in_step = 0
        self._counter_ns = usage.cpu_ns
        self.latest: UsageStep | None = None

    def add(self, elapsed_s: float, usage: Usage) -> None:
        # The CPU counter of a plain process decreases when one of its children exits.
        used_ns = max(0, usage.cpu_ns - self._counter_ns)
        self._counter_ns = usage.cpu_ns
        start = self._times[-1]
        self.latest = _step(start, start + elapsed_s, used_ns, usage.memory_bytes)
        if self._samples_in_step == 0:
            if len(self._cpu_ns) == STEPS_MAX:
                self._merge_pairs()
            self._times.append(start)
            self._cpu_ns.append(0)
            self._memory_bytes.append(0)
        self._times[-1] += elapsed_s
        self._cpu_ns[-1] += used_ns
        self._memory_bytes[-1] = max(self._memory_bytes[-1], usage.memory_bytes)
        self._samples_in_step = (self._samples_in_step + 1) % self._samples_per_step

    def _merge_pairs(self) -> None:
        self._times = self._times[::2]
        self._cpu_ns = array("q", map(int.__add__, self._cpu_ns[::2], self._cpu_ns[1::2]))
        self._memory_bytes = array("q", map(max, self._memory_bytes[::2], self._memory_bytes[1::2]))
        self._samples_per_step *= 2

    def steps(self) -> list[UsageStep]:
        return list(map(_step, self._times, self._times[1:], self._cpu_ns, self._memory_bytes))


def _step(start_unix_s: float, end_unix_s: float, cpu_ns: int, memory_bytes: int) -> UsageStep:
    cpu_milli = round(cpu_ns / 1e6 / max(end_unix_s - start_unix_s, 0.001))
    return UsageStep(round(start_unix_s, 1), round(end_unix_s, 1), cpu_milli, memory_bytes)


class TaskHistory:
    """The usage history of the running containers and of the last `FINISHED_MAX` finished ones, by container name.

    `containers` returns the current usage of each running container.
    """

    def __init__(self, containers: Callable[[], Mapping[str, Usage]]) -> None:
        self._containers = containers
        self._running: dict[str, _Series] = {}
        self._finished: OrderedDict[str, _Series] = OrderedDict()
        self._sampled_s = 0.0

    def sample(self, now_s: float) -> None:
        """Sample all containers. `now_s` is a monotonic time, so that a clock change does not distort the rates."""
        elapsed_s = now_s - self._sampled_s
        self._sampled_s = now_s
        previous, self._running = self._running, {}
        for name, usage in self._containers().items():
            series = previous.pop(name, None)
            if series:
                series.add(elapsed_s, usage)
            else:
                series = self._finished.pop(name, None)
                if series and series.latest:  # It only seemed finished, because one of its samples had failed.
                    series.add(max(elapsed_s, time.time() - series.latest.end_unix_s), usage)
            self._running[name] = series or _Series(time.time(), usage)
        self._finished.update((name, series) for name, series in previous.items() if series.latest)
        while len(self._finished) > FINISHED_MAX:
            self._finished.popitem(last=False)

    def steps(self, name: str) -> list[UsageStep]:
        """Return a container's history, oldest first. It is empty if the container has fewer than two samples."""
        series = self._running.get(name) or self._finished.get(name)
        return series.steps() if series else []

    def latest(self, name: str) -> UsageStep | None:
        """Return a running container's use during the last sampling interval, or None if it is not known yet."""
        series = self._running.get(name)
        return series.latest if series else None
