"""Handles the begin and end of node reservations: services leave reserved nodes, and waiting jobs are reviewed.

Owns when this home looks: at each beginning and end, and again while a service could not leave. Nothing is stopped for
a reservation that has no place elsewhere, and batch tasks run on to their end.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from scheduler.core.effects import Effects
from scheduler.home.requeue import Requeues
from scheduler.home.task_actions import HomeComponent, TaskActions
from scheduler.model.job import JobKind

RECHECK_S = 60.0
"""The wall clock may be set meanwhile."""
RETRY_S = 10.0
"""After a service had no place elsewhere."""
TIMER = ("reservations", None)


class ReservedNodes(HomeComponent):
    """For one home. `review_jobs` looks at all waiting jobs anew."""

    def __init__(self, actions: TaskActions, requeues: Requeues, review_jobs: Callable[[Effects], None]) -> None:
        super().__init__(actions)
        self._requeues = requeues
        self._review_jobs = review_jobs
        self._active: frozenset[str] = frozenset()
        self._timers.handle(reservations=self.reconcile)

    def reconcile(self, fx: Effects) -> None:
        """Time has passed, or the cluster's settings changed."""
        active, next_change_s = self._job_policy.reservations(fx.now)
        if self._active != active.keys():
            self._active = frozenset(active)
            self._review_jobs(fx)
        nodes = dict.fromkeys(node for value in active.values() for node in value.nodes)
        stranded = [node for node in nodes if not self._evict_services(fx, node)]
        if next_change_s < inf:
            self._timers.set(TIMER, min(max(next_change_s, fx.now), fx.now + (RETRY_S if stranded else RECHECK_S)))
        else:
            self._timers.cancel(TIMER)

    def _evict_services(self, fx: Effects, node: str) -> bool:
        """Move services off nodes that are reserved now; return whether all could move."""
        stranded = 0
        for id_ in self._attempts.on_node(node):
            job = self._jobs[id_.job]
            if job.spec.kind is not JobKind.SERVICE or not job.is_current(id_, node) or job.tasks[id_.index].leaving:
                continue
            reason = self._job_policy.refusal(job.spec, node, fx.now)
            stranded += reason is not None and not self._requeues.move_service(
                fx, job, id_.index, f"{node} is {reason}"
            )
        return not stranded
