"""All waiting jobs as the queue leader knows them: in the queue, unschedulable, or over a quota.

Owns: what homes reported of each job, its rank, and where it stands. A job that no node could take even when empty is
unschedulable, and one with an exhausted quota is over quota; both are taken out of the queue, lest they hold others up.
May not know: orders and reservations.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import cache
from math import inf

from scheduler.model.messages import PendingJob
from scheduler.queue.backfill import QueuedJob
from scheduler.queue.fair_share import RERANK_THRESHOLD, FairShare
from scheduler.queue.priority_queue import EquivalenceClass, PriorityQueue, equivalence_class
from scheduler.queue.quotas import QuotaTracker
from scheduler.queue.rank import Rank, rank
from scheduler.settings.shared import Component, Shared


@dataclass(slots=True)
class WaitlistEntry:
    """A waiting job. `wanted` reflects the orders up to `go_seen`; `orders` are the newer ones: {number: count}."""

    home: str
    pending: PendingJob
    queued: QueuedJob
    directives: dict[int, int] = field(default_factory=dict)
    position_sent: int = -1
    start_sent_s: float = inf

    @property
    def remaining(self) -> int:
        """How many tasks (a gang is one) have neither a place nor an order on its way."""
        return self.pending.wanted - sum(self.directives.values())


class Waitlist(Component):
    """`is_feasible`: whether the cluster could take a job of this class, were it empty."""

    def __init__(self, shared: Shared, is_feasible: Callable[[EquivalenceClass], bool]) -> None:
        super().__init__(shared)
        self._is_feasible = is_feasible
        self.entries: dict[int, WaitlistEntry] = {}
        self.queue = PriorityQueue()
        self.quotas = QuotaTracker(shared.settings)
        self.shares = FairShare(shared.settings)
        self._unschedulable: dict[int, None] = {}
        self._over_quota: dict[int, str] = {}
        self._clocks: dict[tuple[str, int], float] = {}
        self._quotas_version = 0
        self._capacity_version = -1
        self._moved = False

    @property
    def waiting(self) -> int:
        """How many jobs are in the queue, without those kept out of it, which hold nobody up."""
        return len(self.entries) - len(self._unschedulable) - len(self._over_quota)

    @property
    def is_idle(self) -> bool:
        """Whether the queue is empty, and nothing has changed that would bring a job back."""
        return (
            not self.queue
            and self._capacity_version == self._view.capacity_version
            and self._quotas_version == self.quotas.version
        )

    def quota_of(self, job_id: int) -> str:
        """Return the quota that is exhausted for a job, "" if none."""
        return self._over_quota.get(job_id, "")

    def in_order(self) -> Iterator[tuple[int, WaitlistEntry]]:
        """Yield the waiting jobs in order, those out of the queue last."""
        yield from ((job_id, self.entries[job_id]) for job_id in self.queue.jobs())
        if len(self.queue) < len(self.entries):
            yield from (pair for pair in self.entries.items() if pair[0] not in self.queue)

    def first(self) -> WaitlistEntry:
        return self.entries[self.queue.first(1)[0]]

    def clear(self) -> None:
        self.entries.clear()
        self.queue = PriorityQueue()
        self.quotas.clear()
        self.shares = FairShare(self._settings)
        self._unschedulable.clear()
        self._over_quota.clear()
        self._clocks.clear()
        self._moved = False

    # --- what homes report

    def enter(self, now: float, home: str, pending: PendingJob, epoch: int) -> list[int]:
        """Take a home's report of a job; return the orders that it shows to have, if it is of this epoch."""
        entry = self.entries.get(pending.job)
        # The first report of a home fixes the offset of its clock, so that its jobs keep their order among themselves.
        offset_s = self._clocks.setdefault((home, pending.boot_epoch), now - pending.clock_s)
        queued = QueuedJob(
            pending.job, self._rank(pending, pending.since_s + offset_s), equivalence_class(pending), pending.images
        )
        if entry is not None and entry.pending.account != pending.account:  # operators have set others
            self.shares.leave(entry.pending.account, entry.pending.owner, pending.job)
        if entry is None:
            entry = self.entries[pending.job] = WaitlistEntry(home, pending, queued)
        else:
            if entry.queued.eq_class != queued.eq_class:  # the job was changed: it may be schedulable
                self._unschedulable.pop(pending.job, None)
            entry.pending, entry.queued = pending, queued
        acknowledged = (
            [number for number in entry.directives if number <= pending.last_directive_id]
            if pending.epoch == epoch
            else []
        )
        for number in acknowledged:
            del entry.directives[number]
        self.shares.enter(pending.account, pending.owner, pending.job)
        self.update_queue(pending.job, entry)
        return acknowledged

    def remove(self, job_id: int) -> WaitlistEntry | None:
        entry = self.entries.pop(job_id, None)
        if entry is not None:
            self.queue.remove(job_id)
            self.shares.leave(entry.pending.account, entry.pending.owner, job_id)
            self._unschedulable.pop(job_id, None)
            self._over_quota.pop(job_id, None)
            self.quotas.set_in_flight(job_id, (), 0)
        return entry

    def of_home(self, home: str) -> list[int]:
        return [job_id for job_id, entry in self.entries.items() if entry.home == home]

    def forget_clocks(self, home: str) -> None:
        """A home is out of reach: the offset of its clock is to be found anew."""
        for key in [key for key in self._clocks if key[0] == home]:
            del self._clocks[key]

    # --- where they stand

    def _rank(self, pending: PendingJob, since_s: float) -> Rank:
        factor = self.shares.relative_factor(pending.account, pending.owner)
        return rank(pending.priority, since_s, pending.job, factor, self._settings.ranking, pending.tier)

    def rerank_batch(self) -> bool:
        """Give some jobs whose share changed their new rank. Once all have it, return whether the order changed.

        A pass before that would see a different first job each time, and hold capacity for it.
        """
        threshold_s = RERANK_THRESHOLD * self._settings.ranking.share_s
        for job_id in self.shares.next_stale():
            entry = self.entries[job_id]
            old = entry.queued.rank
            new = self._rank(entry.pending, old.since_s)
            if abs(new.score - old.score) > threshold_s:
                entry.queued = entry.queued._replace(rank=new)
                self.update_queue(job_id, entry)
                self._moved = True
        if self.shares.stale:
            return False
        moved, self._moved = self._moved, False
        return moved

    def update_queue(self, job_id: int, entry: WaitlistEntry) -> None:
        """Put a job in the queue while some of its tasks have no order, unless it is unschedulable or over a quota."""
        self.quotas.set_in_flight(job_id, entry.pending.draws, sum(entry.directives.values()))
        if entry.remaining <= 0:
            self.queue.remove(job_id)
            self._over_quota.pop(job_id, None)
        elif job_id not in self._unschedulable and job_id not in self._over_quota:
            self.queue.add(job_id, entry.queued.rank, entry.queued.eq_class)

    def mark_over_quota(self, entry: WaitlistEntry) -> bool:
        """Take a job with an exhausted quota out of the queue, lest it hold others up; return whether it has one."""
        job_id = entry.queued.job
        if not entry.pending.draws or self.quotas.units_left(entry.pending.draws) > 0:
            return False
        self._over_quota[job_id] = self.quotas.exhausted_quota(entry.pending.draws)
        self.queue.remove(job_id)
        return True

    def mark_unschedulable(self, job_id: int) -> None:
        self._unschedulable[job_id] = None
        self.queue.remove(job_id)

    def retry_unschedulable(self) -> None:
        """What the cluster could take may have changed, or what was given back, or a limit."""
        self._retry_unschedulable()
        self._retry_over_quota()

    def _retry_unschedulable(self) -> None:
        if self._capacity_version == self._view.capacity_version:
            return
        self._capacity_version = self._view.capacity_version
        for job_id in list(self._unschedulable):
            entry = self.entries[job_id]
            if self._is_feasible(entry.queued.eq_class):
                del self._unschedulable[job_id]
                self.update_queue(job_id, entry)

    def _retry_over_quota(self) -> None:
        if self._quotas_version == self.quotas.version:
            return
        self._quotas_version = self.quotas.version
        units_left = cache(self.quotas.units_left)  # most are of a few owners, and alike
        for job_id in list(self._over_quota):
            entry = self.entries[job_id]
            if units_left(entry.pending.draws) > 0:
                del self._over_quota[job_id]
                self.update_queue(job_id, entry)
