"""Track orphans: tasks whose home node has no record of them because its ledger was lost or restored from a backup.

Orphans continue to run and their results are retained, because the original ledger may return. In that case reporting
to the home node resumes as usual. Orphans that are not claimed within the grace period are stopped. The cause of the
ledger change does not matter here.

The tasks of a removed home node are also reported as orphans, so that their owners can stop them. They have no grace
period, and otherwise run until they exit.
"""

from collections import Counter
from collections.abc import Mapping

from scheduler.core.effects import Effects
from scheduler.executor.allocation import LocalAllocation
from scheduler.model.actions import OrphansChanged
from scheduler.model.notice import Notice, NoticeKind
from scheduler.model.ranges import union_ranges
from scheduler.model.task import Allocation, AllocationId
from scheduler.model.timeline import is_responsible_for
from scheduler.settings.shared import Component, Shared

HOMES_REPORTED_MAX = 8
ORPHANED_REASON = "restarted with no record of this task"


class Orphans(Component):
    """The orphans on one node. `allocations` belongs to the executor and is not modified here."""

    def __init__(self, shared: Shared, allocations: Mapping[AllocationId, LocalAllocation]) -> None:
        super().__init__(shared)
        self._allocations = allocations
        self._ids: dict[AllocationId, str] = {}
        self._of_removed_homes: dict[AllocationId, str] = {}

    def __contains__(self, id_: AllocationId) -> bool:
        return id_ in self._ids

    def is_claimed(self, allocation: Allocation) -> bool:
        """Return whether an allocation's home node still has the ledger that issued its job ID."""
        return is_responsible_for(self._view.timelines(allocation.home), allocation.timeline, allocation.id.job)

    def reconcile(self, fx: Effects, home: str) -> tuple[list[AllocationId], list[AllocationId]]:
        """Update the orphans of a home node, and return the IDs of (new orphans, former orphans).

        An allocation is an orphan while its job ID belongs to none of the timelines (spans of job IDs) that the home
        node publishes. Each new orphan gets a timer for its grace period.
        """
        lost = []
        regained = []
        for id_, local in self._allocations.items():
            if local.allocation.home != home:
                continue
            is_orphan = not self.is_claimed(local.allocation)
            was_orphan = id_ in self._ids
            if was_orphan and not is_orphan:
                regained.append(id_)
            elif is_orphan and not was_orphan:
                lost.append(id_)
        for id_ in lost:
            self._ids[id_] = home
            self._timers.set(("orphan", id_), fx.now + self._config.orphan_grace_s)
        for id_ in regained:
            self.forget(id_)
        for ids, grace_s in ((lost, self._config.orphan_grace_s), (regained, None)):
            if running := tuple(id_ for id_ in ids if self._allocations[id_].result is None):
                fx.act(OrphansChanged(home, running, grace_s))
                self._emit_events(fx, home, running, grace_s)
        return lost, regained

    def on_hosts_changed(self) -> bool:
        """Find the tasks that no agent manages after a removal, and return whether they have changed.

        Service instances do not count, because their controller manages them.
        """
        removed_homes = self._view.removed - self._view.handing_over - {self._me}
        before = self._of_removed_homes
        self._of_removed_homes = {
            id_: local.allocation.home
            for id_, local in self._allocations.items()
            if local.allocation.home in removed_homes and local.allocation.spec.service is None
        }
        return self._of_removed_homes != before

    def _emit_events(self, fx: Effects, home: str, ids: tuple[AllocationId, ...], grace_s: float | None) -> None:
        """Emit an event for each job whose allocations `ids` have lost their record at the home node.

        The tasks stop after `grace_s`. If `grace_s` is None, the event reports that the home node has the record again.
        """
        by_job: dict[int, list[AllocationId]] = {}
        for id_ in ids:
            by_job.setdefault(id_.job, []).append(id_)
        for job, allocation_ids in by_job.items():
            if grace_s is None:
                kind = NoticeKind.TASK_CLAIMED
                text = f"{home} has a record of this task again"
            else:
                kind = NoticeKind.TASK_ORPHANED
                text = f"{home} {ORPHANED_REASON}; the task stops in {grace_s:g} s unless the previous ledger returns"
            tasks = union_ranges((id_.index, id_.index) for id_ in allocation_ids)
            owner = self._allocations[allocation_ids[0]].allocation.owner
            fx.notify(Notice(kind, text, node=self._me, job=job, tasks=tasks, owner=owner))

    def forget(self, id_: AllocationId) -> None:
        self._of_removed_homes.pop(id_, None)
        if self._ids.pop(id_, None) is not None:
            self._timers.cancel(("orphan", id_))

    def running(self, job: int) -> list[AllocationId]:
        return [id_ for id_ in self._running_homes() if id_.job == job]

    def counts(self) -> tuple[tuple[str, int], ...]:
        """Return the number of running orphans per home node, for the node's report."""
        running = Counter(self._running_homes().values())
        return tuple(running.most_common(HOMES_REPORTED_MAX))

    def _running_homes(self) -> dict[AllocationId, str]:
        homes = self._ids | self._of_removed_homes
        return {id_: home for id_, home in homes.items() if self._allocations[id_].result is None}
