"""Relieves this node when its tasks have wanted more CPU than it has for a while, because it was overcommitted.

Only for nodes that learn how much to overcommit: a fixed ratio is the operator's choice. While the shortage lasts, it
takes these steps in order. Tasks that use more than their request get a smaller weight. Batch tasks of the lowest tier
are frozen one by one, the hungriest first. Then the task that loses least is moved to another node. Meanwhile nothing
new is promised. Each step is an event. Samples come from the shell, some seconds apart.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from scheduler.core.effects import Effects
from scheduler.executor.freezing import PreemptionFreezer
from scheduler.executor.part import EndTask, NodePart, NodeShared, burden_of, cost_of, tell_of
from scheduler.model.actions import WeighContainer
from scheduler.model.events import TaskUse
from scheduler.model.notice import NoticeKind, phrase
from scheduler.model.resources import format_amount
from scheduler.model.task import AllocationId
from scheduler.overcommit.relief import choose_victim

FREEZE_AFTER, MOVE_AFTER, CALM_AFTER = 4, 20, 2
"""Samples in a row with too little CPU before a task is frozen, and moved; and with enough before the shortage is over.
"""
LIGHT_PERMILLE = 100
"""So much of its weight has a task that takes too much."""
GRACE_S = 30.0
FROZEN_S = 600.0
"""How long a task is frozen at most. If there is still too little CPU then, another one is frozen."""


class CpuGuard(NodePart):
    def __init__(self, node: NodeShared, freezer: PreemptionFreezer, end: EndTask) -> None:
        super().__init__(node)
        self._freezer = freezer
        self._end = end
        self._light: set[AllocationId] = set()
        self._busy = self._calm = 0

    @property
    def short(self) -> bool:
        return self._busy > 0

    def allocation_ended(self, id_: AllocationId) -> None:
        self._light.discard(id_)

    def on_sample(self, fx: Effects, tasks: Iterable[TaskUse], *, over: bool) -> None:
        """Take a sample; `over`: the tasks wanted more than there is of what they asked for."""
        self._calm = 0 if over else self._calm + 1
        if over:
            self._busy += 1
        elif self._calm >= CALM_AFTER:
            self._busy = 0
        live = {each.id: each for each in tasks if each.id in self._allocations and self._allocations[each.id].live}
        self._weigh(fx, live)
        if not over or self._busy <= FREEZE_AFTER:
            return
        frozen = self._freezer.freeze_lowest(fx, {id_: each.cpu_milli for id_, each in live.items()}, FROZEN_S)
        if not frozen and self._busy > MOVE_AFTER:
            self._send_away(fx, live)

    def _weigh(self, fx: Effects, live: Mapping[AllocationId, TaskUse]) -> None:
        """Tasks above their request have less weight until they are below it, or the shortage is over.

        A task below its request gets its full weight back: then all tasks are equally short.
        """
        excess = {
            id_: each.cpu_milli - self._allocations[id_].allocation.spec.request.cpu_milli for id_, each in live.items()
        }
        for id_ in excess if self.short else ():
            if id_ not in self._light and excess[id_] > 0:
                self._light.add(id_)
                fx.act(WeighContainer(id_, LIGHT_PERMILLE))
                more = format_amount("cpu", round(excess[id_]))
                why = f"{self._me} is low on CPU and the task uses {more} more than it requested"
                tell_of(fx, self._me, self._allocations[id_], NoticeKind.TASK_SQUEEZED, phrase("throttled", why))
            elif id_ in self._light and excess[id_] < 0:
                self._ease(fx, id_, "the task no longer uses more than it requested")
        for id_ in () if self.short else tuple(self._light):
            self._ease(fx, id_, f"{self._me} has enough CPU again")

    def _ease(self, fx: Effects, id_: AllocationId, why: str) -> None:
        self._light.discard(id_)
        fx.act(WeighContainer(id_, 1000))
        tell_of(fx, self._me, self._allocations[id_], NoticeKind.TASK_EASED, phrase("no longer throttled", why))

    def _send_away(self, fx: Effects, live: Mapping[AllocationId, TaskUse]) -> None:
        """Move the batch task of the lowest tier that loses least, unless one is ending already."""
        if any(each.sent_away and each.result is None for each in self._allocations.values()):
            return
        chosen = choose_victim(burden_of(fx.now, self._allocations[id_], self._job_policy) for id_ in live)
        if chosen is not None and chosen.movable:
            assert isinstance(chosen.key, AllocationId)
            why = f"{self._me} committed more CPU than it has; {cost_of(chosen)}"
            self._end(fx, self._allocations[chosen.key], why, GRACE_S)
