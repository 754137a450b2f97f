"""Withhold an exited task's capacity until its home has returned its quotas and licences.

The leader receives the capacity from the node, and the quotas later from the home. In between, a job that waits for
the quota would lose the node to a later job. Only that capacity is withheld, so scheduling continues elsewhere.
"""

from __future__ import annotations

from collections import OrderedDict

from scheduler.model.messages import QuotaReturned, QuotaTaskEnded
from scheduler.model.task import AllocationId
from scheduler.queue.waitlist import Waitlist
from scheduler.settings.shared import Component, Shared

TIMEOUT_S = 1.0
"""The longest time for which a slow home or a lost message keeps capacity idle."""
RETURNED_MAX = 1000


class QuotaReturns(Component):
    def __init__(self, shared: Shared, waitlist: Waitlist) -> None:
        super().__init__(shared)
        self._waitlist = waitlist
        self._ended: list[tuple[str, QuotaTaskEnded]] = []
        """The exits of the current event, with their nodes."""
        self._withheld: set[AllocationId] = set()
        self._returned: OrderedDict[AllocationId, None] = OrderedDict()
        """The latest returns, because a node's message can be late or repeated."""
        self._timers.handle(quota_return=lambda _fx, id_: self._release(id_))

    def on_ended(self, node: str, ended: QuotaTaskEnded) -> None:
        self._ended.append((node, ended))

    def on_returned(self, returned: QuotaReturned) -> None:
        for id_ in returned.ids:
            self._release(id_)

    def withhold(self, now: float) -> None:
        """Claim the capacity of the exited tasks. Call this before a pass, once the view has their nodes' reports."""
        for node, ended in self._ended:
            is_new = ended.id not in self._returned and ended.id not in self._withheld
            if is_new and self._view.alive(ended.home) and self._is_contested(ended):
                self._withheld.add(ended.id)
                self._view.claim(("quota", ended.id), node, self._view.occupied_by(node, ended.request), end_s=now)
                self._timers.set(("quota_return", ended.id), now + TIMEOUT_S)
        self._ended.clear()

    def _is_contested(self, ended: QuotaTaskEnded) -> bool:
        """Return whether one job may be waiting for the task's quotas, and another one for its capacity."""
        waitlist = self._waitlist
        if not waitlist.queue:
            return False
        # A job stays in the queue until a pass finds that its quota is exhausted.
        return waitlist.over_quota.waits_for(ended.draws) or not waitlist.quotas.units_left(ended.draws)

    def _release(self, id_: AllocationId) -> None:
        self._returned[id_] = None
        if len(self._returned) > RETURNED_MAX:
            self._returned.popitem(last=False)
        if id_ in self._withheld:
            self._withheld.remove(id_)
            self._view.release(("quota", id_))
            self._timers.cancel(("quota_return", id_))
