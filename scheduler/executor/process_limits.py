"""Emit an event when a task reaches its process limit. The task itself sees only that `fork` fails."""

from collections.abc import Sequence
from math import inf

from scheduler.core.effects import Effects
from scheduler.executor.part import NodePart, NodeShared, emit_task_event
from scheduler.model.events import TaskUse
from scheduler.model.notice import NoticeKind
from scheduler.model.task import AllocationId

REPEAT_S = 3600.0
"""The shortest time between two events about one task."""


class ProcessLimits(NodePart):
    def __init__(self, node: NodeShared) -> None:
        super().__init__(node)
        self._reported: dict[AllocationId, tuple[int, float]] = {}
        """The count of refused processes and the time of each task's last event."""

    def on_sample(self, fx: Effects, uses: Sequence[TaskUse]) -> None:
        self._reported = {id_: report for id_, report in self._reported.items() if id_ in self._allocations}
        for use in uses:
            count, reported_s = self._reported.get(use.id, (0, -inf))
            if use.refused_forks > count and fx.now - reported_s >= REPEAT_S and use.id in self._allocations:
                self._reported[use.id] = use.refused_forks, fx.now
                text = (
                    f"reached its process limit (--pids): {use.refused_forks - count:,} new processes or threads failed"
                )
                emit_task_event(fx, self._me, self._allocations[use.id], NoticeKind.TASK_PROCESS_LIMIT, text)
