"""Sample the CPU and memory demand of this node's containers, for the scheduler's usage model.

Samples are infrequent, because with hundreds of containers each costs tens of milliseconds of CPU. Nothing is missed in
between, because the kernel's counters are cumulative.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import trio

from node.base.host.cgroups import Demand
from scheduler.model.events import TaskUse
from scheduler.model.task import AllocationId

INTERVAL_S = 30.0


class DemandSampler:
    """Samples the containers of one node. `containers` returns each running container's cumulative demand."""

    def __init__(self, containers: Callable[[], Mapping[str, Demand]], interval_s: float = INTERVAL_S) -> None:
        self._containers = containers
        self._interval_s = interval_s
        self._before: Mapping[str, Demand] = {}
        self._sampled_s = trio.current_time()

    def sample(self) -> tuple[TaskUse, ...] | None:
        """Return each container's CPU use, CPU wait and memory since the last sample, or None if no sample is due.

        Containers that started or exited in between are omitted.
        """
        elapsed_s = trio.current_time() - self._sampled_s
        if elapsed_s < self._interval_s:
            return None
        before, self._before = self._before, self._containers()
        self._sampled_s += elapsed_s
        return tuple(
            TaskUse(
                AllocationId.parse(name),
                max(0.0, (now.cpu_ns - before[name].cpu_ns) / elapsed_s / 1e6),
                max(0.0, (now.waited_ns - before[name].waited_ns) / elapsed_s / 1e6),
                now.memory_bytes,
            )
            for name, now in self._before.items()
            if name in before
        )
