"""Give a preempted batch script time to save its work, as Slurm's GraceTime does.

The script's steps receive SIGCONT and SIGTERM at once. The script itself continues until the notice expires, and is
then stopped as usual. Notices are not durable, so the home node's next request gives a restarted agent a new one.
"""

from collections.abc import Callable

from scheduler.core.effects import Effects
from scheduler.executor.allocation import LocalAllocation
from scheduler.executor.part import NodePart, NodeShared
from scheduler.model.actions import SignalContainer
from scheduler.model.gang_members import runs_script
from scheduler.model.task import AllocationId
from scheduler.settings.preemption_notice import notice_s


class PreemptionNotices(NodePart):
    """The notices of one node's tasks. `stop` stops a task for a reason."""

    def __init__(self, node: NodeShared, stop: Callable[[Effects, LocalAllocation, str], None]) -> None:
        super().__init__(node)
        self._stop = stop
        self._timers.handle(preemption_notice=self._on_expired)

    def begin(self, fx: Effects, local: LocalAllocation) -> bool:
        """Signal a task that has just been preempted, and return whether it may continue for now."""
        allocation = local.allocation
        if not allocation.spec.is_batch_script or not local.live:
            return False
        if local.frozen_for or local.condition.frozen:
            return False
        duration_s = notice_s(self._settings, allocation.spec)
        life = allocation.spec.life
        if self._settings.preemption.warn_signal and life.warn_signal:
            if not life.warn_alone:
                fx.act(SignalContainer(allocation.id, ("CONT", life.warn_signal), "steps"))
            elif runs_script(allocation):
                fx.act(SignalContainer(allocation.id, ("CONT", life.warn_signal), "command"))
        elif duration_s:
            fx.act(SignalContainer(allocation.id, ("CONT", "TERM"), "steps_only"))
        # The home node stops the other members of a gang when the script has exited.
        if duration_s and runs_script(allocation):
            self._timers.set(("preemption_notice", allocation.id), fx.now + duration_s)
        return duration_s > 0

    def allocation_ended(self, id_: AllocationId) -> None:
        self._timers.cancel(("preemption_notice", id_))

    def _on_expired(self, fx: Effects, id_: AllocationId) -> None:
        self._stop(fx, self._allocations[id_], "the notice of its preemption has expired")
