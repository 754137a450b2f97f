"""Report the CPU time of long-running tasks to their home nodes, so that usage reports include it before they exit."""

from collections import defaultdict
from collections.abc import Sequence

from scheduler.core.effects import Effects
from scheduler.executor.part import NodePart, NodeShared
from scheduler.model.events import TaskUse
from scheduler.model.messages import BATCH_MAX, CpuUsed
from scheduler.model.task import AllocationId

INTERVAL_S = 120.0


class CpuReports(NodePart):
    """Sends each task's CPU counter when it has changed. The next report or the result makes up for a lost one."""

    def __init__(self, node: NodeShared) -> None:
        super().__init__(node)
        self._due_s = 0.0
        self._reported_ms: dict[AllocationId, int] = {}
        """The tasks that were running at the last report. Newer tasks may be short, and are not reported yet."""

    def on_sample(self, fx: Effects, tasks: Sequence[TaskUse]) -> None:
        if not tasks or fx.now < self._due_s:
            return
        self._due_s = fx.now + INTERVAL_S
        previous_ms, self._reported_ms = self._reported_ms, {}
        by_home: defaultdict[str, list[tuple[AllocationId, int]]] = defaultdict(list)
        for task in tasks:
            local = self._allocations.get(task.id)
            if local is None or not local.live:
                continue
            self._reported_ms[task.id] = task.cpu_ms if task.id in previous_ms else 0
            if task.cpu_ms != previous_ms.get(task.id, task.cpu_ms):
                by_home[local.allocation.home].append((task.id, task.cpu_ms))
        for home, counters in by_home.items():
            for start in range(0, len(counters), BATCH_MAX):
                fx.send(home, CpuUsed(tuple(counters[start : start + BATCH_MAX])))
