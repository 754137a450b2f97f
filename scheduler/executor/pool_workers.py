"""Report this node's pool workers to the queue leader, and pass its requests to yield on to them.

The report is soft state, which is repeated while the node has any worker. See `scheduler/queue/yielding.py`.
"""

from itertools import islice

from scheduler.core.effects import Effects
from scheduler.executor.part import NodePart, NodeShared
from scheduler.model.actions import RequestYield
from scheduler.model.messages import BATCH_MAX, YIELD_INTERVAL_S, PoolWorker, PoolWorkers, YieldWorkers
from scheduler.model.task import AllocationId
from scheduler.settings.associations import charged_account
from scheduler.settings.quotas import quota_demands

_TIMER = ("pool_workers", None)


class NodePoolWorkers(NodePart):
    """The running tasks of one node that have `queueing.worker_pool`."""

    def __init__(self, node: NodeShared) -> None:
        super().__init__(node)
        self._ids: dict[AllocationId, None] = {}
        self._timers.handle(pool_workers=self._on_timer)

    def on_started(self, fx: Effects, id_: AllocationId) -> None:
        if self._allocations[id_].allocation.spec.queueing.worker_pool:
            self._ids[id_] = None
            self._timers.set_if_unset(_TIMER, fx.now)

    def on_yield_workers(self, fx: Effects, leader: str, item: YieldWorkers) -> None:
        if leader != self._view.leader:
            return
        for id_ in item.ids:
            if id_ in self._ids:
                fx.act(RequestYield(id_))

    def flush(self, fx: Effects) -> None:
        """Report an exit together with the capacity that it frees, so that the leader does not count it twice."""
        if self._ids and self._drop_finished():
            self._report(fx)

    def _drop_finished(self) -> bool:
        count = len(self._ids)
        for id_ in list(self._ids):
            local = self._allocations.get(id_)
            if local is None or local.result is not None:
                del self._ids[id_]
        return len(self._ids) < count

    def _on_timer(self, fx: Effects) -> None:
        self._drop_finished()
        self._report(fx)
        if not self._reporter.accepting:  # A busy pool would otherwise never leave a cordoned node.
            for id_ in self._ids:
                fx.act(RequestYield(id_))
        if self._ids:
            self._timers.set(_TIMER, fx.now + YIELD_INTERVAL_S)

    def _report(self, fx: Effects) -> None:
        youngest_first = islice(reversed(self._ids), BATCH_MAX)
        fx.send(self._view.leader, PoolWorkers(tuple(map(self._describe, youngest_first))))

    def _describe(self, id_: AllocationId) -> PoolWorker:
        allocation = self._allocations[id_].allocation
        spec = allocation.spec
        return PoolWorker(
            id=id_,
            owner=allocation.owner,
            account=charged_account(self._settings, allocation.owner, spec.queueing.account),
            pool=spec.queueing.worker_pool,
            tier=self._job_policy.tier(spec),
            priority=self._job_policy.priority(spec),
            request=spec.request,
            draws=quota_demands(self._settings, allocation.owner, spec),
        )
