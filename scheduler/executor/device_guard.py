"""Report the errors of a task's devices, and evict the task if one of them has failed. An eviction uses no retry."""

from scheduler.core.effects import Effects
from scheduler.executor.part import NodePart, NodeShared, StopTaskCallback, emit_task_event
from scheduler.model.events import DeviceError
from scheduler.model.notice import NoticeKind


class DeviceGuard(NodePart):
    def __init__(self, node: NodeShared, evict: StopTaskCallback) -> None:
        super().__init__(node)
        self._evict = evict

    def on_error(self, fx: Effects, event: DeviceError) -> None:
        local = self._allocations.get(event.id)
        if local is None or local.result is not None:
            return
        if not event.is_fatal:
            emit_task_event(fx, self._me, local, NoticeKind.TASK_DEVICE_ERROR, event.text)
        elif not local.stopping:
            self._evict(fx, local, event.text, 0.0)
