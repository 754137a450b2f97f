"""Relieve sustained CPU pressure on an overcommitted node.

The guard runs only on nodes that learn their overcommit ratio, because a fixed ratio is the operator's choice. The
driver supplies a sample every few seconds. While the shortage lasts, the node stops overcommitting further and
escalates in this order:

- Tasks that use more CPU than they requested get a lower weight.
- Batch tasks of the lowest tier are frozen one at a time, the heaviest user first.
- The task that would lose the least work is evicted to another node.

Each step emits an event.
"""

from collections.abc import Iterable, Mapping

from scheduler.core.effects import Effects
from scheduler.executor.freezing import PreemptionFreezer
from scheduler.executor.part import (
    NodePart,
    NodeShared,
    StopTaskCallback,
    describe_lost_work,
    emit_task_event,
    eviction_candidate,
)
from scheduler.model.actions import SetCpuWeight
from scheduler.model.events import TaskUse
from scheduler.model.notice import NoticeKind, format_notice_text
from scheduler.model.resources import format_amount
from scheduler.model.task import AllocationId
from scheduler.overcommit.relief import choose_victim

FREEZE_AFTER = 4
EVICT_AFTER = 20
RECOVER_AFTER = 2
"""Consecutive overloaded samples before a task is frozen or evicted, and consecutive normal samples that end a
shortage.
"""
NORMAL_PERMILLE = 1000
THROTTLED_PERMILLE = 100
"""The CPU weight of a throttled task, in thousandths of its normal weight."""
GRACE_S = 30.0
FREEZE_MAX_S = 600.0
"""Maximum duration of a freeze. If the shortage persists after it, another task is frozen."""


class CpuGuard(NodePart):
    def __init__(self, node: NodeShared, freezer: PreemptionFreezer, stop_task: StopTaskCallback) -> None:
        super().__init__(node)
        self._freezer = freezer
        self._stop_task = stop_task
        self._throttled: set[AllocationId] = set()
        self._overloaded_samples = self._normal_samples = 0

    @property
    def under_pressure(self) -> bool:
        return self._overloaded_samples > 0

    def allocation_ended(self, id_: AllocationId) -> None:
        self._throttled.discard(id_)

    def on_sample(self, fx: Effects, tasks: Iterable[TaskUse], *, overloaded: bool) -> None:
        """Process a CPU sample. `overloaded` means that the tasks' demand within their requests exceeded the node's
        capacity.
        """
        self._normal_samples = 0 if overloaded else self._normal_samples + 1
        if overloaded:
            self._overloaded_samples += 1
        elif self._normal_samples >= RECOVER_AFTER:
            self._overloaded_samples = 0
        live = {task.id: task for task in tasks if task.id in self._allocations and self._allocations[task.id].live}
        self._update_weights(fx, live)
        if not overloaded or self._overloaded_samples <= FREEZE_AFTER:
            return
        frozen = self._freezer.freeze_lowest(fx, {id_: usage.cpu_milli for id_, usage in live.items()}, FREEZE_MAX_S)
        if not frozen and self._overloaded_samples > EVICT_AFTER:
            self._evict_one(fx, live)

    def _update_weights(self, fx: Effects, live: Mapping[AllocationId, TaskUse]) -> None:
        """Lower the CPU weight of tasks that use more than they requested, while the node is short of CPU.

        A task gets its full weight back when it drops below its request or the shortage ends.
        """
        excess = {
            id_: usage.cpu_milli - self._allocations[id_].allocation.spec.request.cpu_milli
            for id_, usage in live.items()
        }
        if self.under_pressure:
            for id_ in excess:
                if id_ not in self._throttled and excess[id_] > 0:
                    self._throttled.add(id_)
                    fx.act(SetCpuWeight(id_, THROTTLED_PERMILLE))
                    excess_text = format_amount("cpu", round(excess[id_]))
                    reason = f"{self._me} is low on CPU and the task uses {excess_text} more than it requested"
                    emit_task_event(
                        fx,
                        self._me,
                        self._allocations[id_],
                        NoticeKind.TASK_SQUEEZED,
                        format_notice_text("throttled", reason),
                    )
                elif id_ in self._throttled and excess[id_] < 0:
                    self._unthrottle(fx, id_, "the task no longer uses more than it requested")
        else:
            for id_ in tuple(self._throttled):
                self._unthrottle(fx, id_, f"{self._me} has enough CPU again")

    def _unthrottle(self, fx: Effects, id_: AllocationId, reason: str) -> None:
        self._throttled.discard(id_)
        fx.act(SetCpuWeight(id_, NORMAL_PERMILLE))
        emit_task_event(
            fx,
            self._me,
            self._allocations[id_],
            NoticeKind.TASK_EASED,
            format_notice_text("no longer throttled", reason),
        )

    def _evict_one(self, fx: Effects, live: Mapping[AllocationId, TaskUse]) -> None:
        """Evict the lowest-tier batch task that would lose the least work, unless an eviction is in progress."""
        if any(allocation.eviction_reason and allocation.result is None for allocation in self._allocations.values()):
            return
        victim = choose_victim(eviction_candidate(fx.now, self._allocations[id_], self._job_policy) for id_ in live)
        if victim is not None and victim.movable:
            assert isinstance(victim.key, AllocationId)
            reason = f"{self._me} committed more CPU than it has; {describe_lost_work(victim)}"
            self._stop_task(fx, self._allocations[victim.key], reason, GRACE_S)
