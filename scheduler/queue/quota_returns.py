"""Withhold an exited task's capacity until its home has returned its quotas and licences.

The leader receives the capacity from the node, and the quotas later from the home. In between, a job that waits for
the quota would lose the node to a later job. Only that capacity is withheld, so scheduling continues elsewhere.
"""

from collections import OrderedDict

from scheduler.core.effects import Effects
from scheduler.model.messages import QuotaReturned, QuotaTaskEnded
from scheduler.model.report import Report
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
        self._early_reports: dict[str, Report] = {}
        self._timers.handle(quota_return=lambda _fx, id_: self._release(id_), early_report=self._apply_early_report)

    def defers(self, now: float, gossiped: Report) -> bool:
        """Delay a report of an exit that has overtaken the node's direct message, and return whether it is one."""
        if not self._waitlist.queue or not self._waitlist.over_quota:
            return False
        node = self._view.get(gossiped.node)
        old = node.report if node is not None else None
        if old is None or (old.boot_epoch, old.clock_off_s) != (gossiped.boot_epoch, gossiped.clock_off_s):
            return False
        if gossiped.sequence <= old.sequence or gossiped.containers >= old.containers:
            return False
        self._early_reports[gossiped.node] = gossiped
        self._timers.set_if_unset(("early_report", gossiped.node), now + TIMEOUT_S)
        return True

    def _apply_early_report(self, fx: Effects, node: str) -> None:
        report = self._early_reports.pop(node)
        if self._view.alive(node):
            self._view.update_gossiped_report(report, is_planning=self._waitlist.waiting > 0)

    def on_ended(self, node: str, ended: QuotaTaskEnded) -> None:
        self._ended.append((node, ended))

    def on_returned(self, returned: QuotaReturned) -> None:
        for id_ in returned.ids:
            self._release(id_)

    def withhold(self, now: float) -> None:
        """Claim the capacity of the exited tasks. Call this before a pass, once the view has their nodes' reports."""
        while self._ended:
            node, ended = self._ended.pop()
            is_new = ended.id not in self._returned and ended.id not in self._withheld
            if is_new and self._view.alive(ended.home) and self._is_contested(ended):
                self._withheld.add(ended.id)
                self._view.claim(("quota", ended.id), node, self._view.occupied_by(node, ended.request), end_s=now)
                self._timers.set(("quota_return", ended.id), now + TIMEOUT_S)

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
