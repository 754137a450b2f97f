"""Protect tasks from failed devices, and from their neighbours on a shared GPU.

A task whose device has failed is evicted, which uses no retry. A task that exceeds its part of a GPU is killed, unless
the kernel enforces the limit. The node reads its GPUs before it reports a failure, so the excess is found before the
result of a neighbour that it has caused to fail.
"""

from collections import Counter
from math import inf

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.executor.allocation import LocalAllocation
from scheduler.executor.part import NodePart, NodeShared, StopTaskCallback, emit_task_event
from scheduler.model.events import DeviceError, GpusMeasured, ResourcesMeasured
from scheduler.model.notice import Notice, NoticeKind
from scheduler.model.reason_tags import OUT_OF_GPU_MEMORY, is_out_of_gpu_memory
from scheduler.model.resources import MIB
from scheduler.model.task import AllocationId, Result

AFTERMATH_S = 60.0
"""How long a failure is attributed to a neighbour's excess. A program can take a while to exit after an error."""
EXCUSES_MAX = 3
"""The failures of one task that this node attributes to neighbours. A task that fails by itself must not loop."""
EXCUSED_TASKS_MAX = 1_000
UNMEASURED_MAX_S = 20.0
NEIGHBOUR_EXCEEDED = "it failed while another task exceeded its part of their GPU"
UNMEASURABLE = "its driver does not report the memory of each task, so it is no longer shared"


class DeviceGuard(NodePart):
    def __init__(self, node: NodeShared, evict: StopTaskCallback) -> None:
        super().__init__(node)
        self._evict = evict
        self._limited: set[str] = set()
        """The GPUs on which the kernel limits each part."""
        self._is_measurable: dict[str, bool] = {}
        """The GPUs for which parts have shown whether the memory of a task can be measured."""
        self._unmeasured_s: dict[str, float] = {}
        """The time since which every reading of a GPU has lacked the memory of a part."""
        self._disturbed_s: dict[AllocationId, float] = {}
        """The time of the last reading in which a task's neighbour exceeded its part."""
        self._excuses = Counter[tuple[int, int]]()

    def on_error(self, fx: Effects, event: DeviceError) -> None:
        local = self._allocations.get(event.id)
        if local is None or local.result is not None:
            return
        if not event.is_fatal:
            emit_task_event(fx, self._me, local, NoticeKind.TASK_DEVICE_ERROR, event.text)
        elif not local.stopping:
            self._evict(fx, local, event.text, 0.0)

    def with_shareable_gpus(self, event: ResourcesMeasured) -> ResourcesMeasured:
        """Return a measurement in which the GPUs that have proven unmeasurable give no parts."""
        if not event.gpus:
            return event
        self._limited = {gpu.id for gpu in event.gpus if gpu.has_memory_limit}
        gpus = (
            gpu if self._is_measurable.get(gpu.id, True) else replace(gpu, is_shareable=False) for gpu in event.gpus
        )
        return replace(event, gpus=tuple(gpus))

    def on_gpus_measured(self, fx: Effects, event: GpusMeasured) -> None:
        earlier_s, self._unmeasured_s = self._unmeasured_s, {}
        for sample in event.gpus:
            for id_, use in sample.tasks:
                local = self._allocations.get(id_)
                if local is None or local.result is not None or not local.allocation.gpu_part_bytes:
                    continue
                (gpu,) = local.allocation.gpus
                if gpu in self._limited:
                    continue
                if use.memory_bytes:
                    self._is_measurable[gpu] = True
                    self._enforce(fx, local, use.memory_bytes)
                elif use.memory_bytes is None and sample.use.memory_bytes is not None:  # The driver responds.
                    self._unmeasured_s[gpu] = earlier_s.get(gpu, fx.now)
                    self._on_unmeasured(fx, local, sample.index)

    def _enforce(self, fx: Effects, local: LocalAllocation, used_bytes: int) -> None:
        allocation = local.allocation
        if used_bytes <= allocation.gpu_part_bytes:
            return
        for id_, other in self._allocations.items():
            if other is not local and other.result is None and other.allocation.gpus == allocation.gpus:
                self._disturbed_s[id_] = fx.now
        if local.eviction_reason:
            return
        used, part = (f"{-(-size // MIB)} MiB" for size in (used_bytes, allocation.gpu_part_bytes))
        reason = f"{OUT_OF_GPU_MEMORY}: the task used {used}, and requested {part}"
        emit_task_event(fx, self._me, local, NoticeKind.TASK_OOM, reason)
        self._evict(fx, local, reason, 0.0)

    def _on_unmeasured(self, fx: Effects, local: LocalAllocation, index: int) -> None:
        """End the sharing of a GPU on which nothing would keep a task within its part."""
        (gpu,) = local.allocation.gpus
        text = f"gpu {index} of {self._me}: {UNMEASURABLE}"
        if gpu not in self._is_measurable and fx.now - self._unmeasured_s[gpu] >= UNMEASURED_MAX_S:
            self._is_measurable[gpu] = False
            fx.notify(Notice(NoticeKind.DEVICE_ERROR, text, node=self._me))
        if not self._is_measurable.get(gpu, True) and not local.stopping:
            self._evict(fx, local, text, 0.0)

    def annotate_result(self, now: float, local: LocalAllocation, result: Result) -> Result | None:
        """Return the result of a task that exceeded its part or may have suffered from another's excess, or None."""
        id_ = local.allocation.id
        disturbed_s = self._disturbed_s.pop(id_, -inf)
        if is_out_of_gpu_memory(local.eviction_reason):
            return replace(result, oom_killed=True, error=local.eviction_reason)
        has_other_cause = result.stopped or result.timed_out or result.oom_killed or result.error is not None
        task = id_.job, id_.index
        if now - disturbed_s > AFTERMATH_S or result.success or has_other_cause or self._excuses[task] >= EXCUSES_MAX:
            return None
        self._excuses[task] += 1
        if len(self._excuses) > EXCUSED_TASKS_MAX:
            del self._excuses[next(iter(self._excuses))]
        return replace(result, unfit=True, error=f"{NEIGHBOUR_EXCEEDED} ({result.describe()})")
