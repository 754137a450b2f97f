"""Notice the GPUs that tasks leave idle. The home node notifies the owner, and cancels the task if that is overdue.

A GPU is idle while every reading shows no utilization. Any other reading, also an unknown one, starts the count again,
and so does a restart of the agent. The count pauses while the task is frozen or its home is unreachable.

Each GPU causes one notice. In a partition that cancels, each idle period has its own, so that a cancellation always
follows a recent warning. A service is never cancelled, because waiting for requests is part of its work.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.executor.allocation import LocalAllocation
from scheduler.executor.part import NodePart, NodeShared
from scheduler.model.condition import GpuIdleness, shorten_text
from scheduler.model.formatting import format_duration
from scheduler.model.gpus import GPU
from scheduler.model.job import JobKind
from scheduler.model.settings import Partition
from scheduler.model.task import AllocationId

_NO_PARTITION = Partition()


@dataclass(slots=True)
class _IdlePeriod:
    length_s: float = 0.0
    cancel_s: float = 0.0
    """The delay of the cancellation that the owner was warned about, or 0."""
    warned_at_s: float = 0.0
    """The length at the time of that warning."""


class IdleGpus(NodePart):
    """`send_condition` reports a task's condition to its home."""

    def __init__(self, node: NodeShared, send_condition: Callable[[Effects, LocalAllocation], None]) -> None:
        super().__init__(node)
        self._send_condition = send_condition
        self._periods: dict[AllocationId, dict[int, _IdlePeriod]] = {}
        """The idle GPUs of each task, by index."""

    def on_reading(
        self, fx: Effects, percents: Mapping[AllocationId, Mapping[int, float | None]], elapsed_s: float
    ) -> None:
        """Count `elapsed_s` for the idle ones among the GPUs of all running tasks."""
        self._periods = {
            id_: {
                index: self._periods.get(id_, {}).get(index, _IdlePeriod())
                for index, percent in gpus.items()
                if percent == 0
            }
            for id_, gpus in percents.items()
        }
        for id_, periods in self._periods.items():
            local = self._allocations[id_]
            if not local.is_frozen and self._view.alive(local.allocation.home):
                for period in periods.values():
                    period.length_s += elapsed_s
            if local.live and _has_requested_gpus(local):
                self._review(fx, local, periods)

    def _review(self, fx: Effects, local: LocalAllocation, periods: Mapping[int, _IdlePeriod]) -> None:
        spec = local.allocation.spec
        partition = self._settings.get(Partition, spec.queueing.partition) or _NO_PARTITION
        notice_s = partition.gpu_idle_notice_s
        cancel_s = partition.gpu_idle_cancel_s if spec.kind is JobKind.BATCH else 0.0
        idle = {index: period for index, period in periods.items() if 0 < notice_s <= period.length_s}
        due = {gpu.index for gpu in local.gpus if gpu.index in idle and not gpu.notices}
        notice = local.idleness.notice if local.idleness else 0
        for index, period in idle.items():
            if period.cancel_s != cancel_s:
                period.cancel_s, period.warned_at_s = cancel_s, period.length_s
                due.add(index)
        if due:
            local.gpus = tuple(replace(gpu, notices=gpu.notices + (gpu.index in due)) for gpu in local.gpus)
            local.write(fx)
            notice = sum(gpu.notices for gpu in local.gpus)
        idleness = None
        if idle:
            gpus = f"{'GPUs' if len(idle) > 1 else 'GPU'} {','.join(map(str, sorted(idle)))} of {self._me}"
            text = shorten_text(f"{gpus} idle for over {format_duration(notice_s)}")
            is_overdue = any(0 < cancel_s <= period.length_s - period.warned_at_s for period in idle.values())
            idleness = GpuIdleness(text, notice, cancel_s, is_overdue)
        if idleness != local.idleness:
            local.idleness = idleness
            self._send_condition(fx, local)


def _has_requested_gpus(local: LocalAllocation) -> bool:
    """Return false for an exclusive task that got its node's GPUs without needing any."""
    spec = local.allocation.spec
    return not spec.queueing.exclusive or bool(spec.request.get(GPU) or local.allocation.gang_gpus)
