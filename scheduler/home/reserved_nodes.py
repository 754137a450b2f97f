"""React to the start and end of node reservations by moving services away and re-evaluating waiting jobs.

The home checks at every start and end of a reservation, and repeats the check while a service cannot move. A service is
never stopped for a reservation unless another node has capacity for it. Batch tasks run to completion.
"""

from collections.abc import Callable
from math import inf

from scheduler.core.effects import Effects
from scheduler.home.requeue import Requeues
from scheduler.home.task_actions import HomeComponent, TaskActions
from scheduler.model.job import JobKind

RECHECK_S = 60.0
"""The maximum interval between checks, because the wall clock may be adjusted."""
RETRY_S = 10.0
"""The retry interval while a service has no other node to move to."""
TIMER = ("reservations", None)


class ReservedNodes(HomeComponent):
    """Enforces node reservations for one home. `review_jobs` re-evaluates all waiting jobs."""

    def __init__(self, actions: TaskActions, requeues: Requeues, review_jobs: Callable[[Effects], None]) -> None:
        super().__init__(actions)
        self._requeues = requeues
        self._review_jobs = review_jobs
        self._active: frozenset[str] = frozenset()
        self._timers.handle(reservations=self.reconcile)

    def reconcile(self, fx: Effects) -> None:
        """Apply the active reservations. This runs on a timer and whenever the settings change."""
        active, next_change_s = self._job_policy.reservations.active(fx.now)
        if self._active != active.keys():
            self._active = frozenset(active)
            self._review_jobs(fx)
        nodes = dict.fromkeys(node for reservation in active.values() for node in reservation.nodes)
        stranded = [node for node in nodes if not self._evict_services(fx, node)]
        if next_change_s < inf:
            recheck_s = fx.now + (RETRY_S if stranded else RECHECK_S)
            self._timers.set(TIMER, min(max(next_change_s, fx.now), recheck_s))
        else:
            self._timers.cancel(TIMER)

    def _evict_services(self, fx: Effects, node: str) -> bool:
        """Move this home's services off a reserved node, and return whether all of them could move."""
        all_moved = True
        for id_ in self._attempts.on_node(node):
            job = self._jobs[id_.job]
            if job.spec.kind is not JobKind.SERVICE or not job.is_current(id_, node) or job.tasks[id_.index].leaving:
                continue
            reason = self._job_policy.reservations.refusal(job.spec, node, fx.now)
            if reason is not None and not self._requeues.move_service(fx, job, id_.index, f"{node} is {reason}"):
                all_moved = False
        return all_moved
