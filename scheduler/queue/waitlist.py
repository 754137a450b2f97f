"""The leader's record of all waiting jobs, each of which is queued, unschedulable or over quota.

A job is unschedulable if it would not fit even in an empty cluster, or if the tasks that it must be near are not
running. It is over quota if one of its quotas is exhausted. Such jobs are set aside, so that they block no others.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from math import inf

from scheduler.model.messages import PendingJob
from scheduler.model.settings import Ranking
from scheduler.placement.affinity import requires_other_tasks
from scheduler.queue.backfill import QueuedJob
from scheduler.queue.fair_share import RERANK_THRESHOLD, FairShare
from scheduler.queue.over_quota import NOT_BLOCKED, OverQuota
from scheduler.queue.priority_queue import EquivalenceClass, PriorityQueue, equivalence_class
from scheduler.queue.quotas import QuotaTracker
from scheduler.queue.rank import Rank, rank
from scheduler.settings.shared import Component, Shared


@dataclass(slots=True)
class WaitlistEntry:
    """A waiting job."""

    home: str
    pending: PendingJob
    queued: QueuedJob
    directives: dict[int, int] = field(default_factory=dict)
    """The number of units of each directive that the home's latest report does not account for yet, by directive
    number.
    """
    position_sent: int = -1
    start_sent_s: float = inf
    limit_sent: tuple[str, str] = NOT_BLOCKED

    @property
    def remaining(self) -> int:
        """The number of the job's waiting tasks for which no placement has been issued yet. A gang counts as 1."""
        return self.pending.wanted - sum(self.directives.values())


class Waitlist(Component):
    """All waiting jobs. `is_feasible` returns whether the cluster could run a job class if it were empty."""

    def __init__(self, shared: Shared, is_feasible: Callable[[EquivalenceClass], bool]) -> None:
        super().__init__(shared)
        self._is_feasible = is_feasible
        self.entries: dict[int, WaitlistEntry] = {}
        self.queue = PriorityQueue()
        self.quotas = QuotaTracker(shared.settings)
        self.shares = FairShare(shared.settings)
        self._unschedulable: dict[int, None] = {}
        self._awaiting_tasks: dict[EquivalenceClass, None] = {}
        """The classes of the unschedulable jobs that another task's start or exit can make schedulable."""
        self.over_quota = OverQuota(self.quotas)
        self._clocks: dict[tuple[str, int], float] = {}
        self._capacity_version = -1
        self._moved = False

    @property
    def waiting(self) -> int:
        """The number of waiting jobs, excluding those that exceed a quota or the cluster's capacity."""
        return len(self.entries) - len(self._unschedulable) - len(self.over_quota)

    @property
    def is_idle(self) -> bool:
        """Whether no job is queued or awaits other tasks, and capacity and quotas are as at the last check."""
        if self.queue or self._awaiting_tasks:
            return False
        return self._capacity_version == self._view.capacity_version and not self.over_quota.has_work

    @property
    def ranking(self) -> Ranking:
        return self._settings.ranking

    def share_s(self, entry: WaitlistEntry) -> float:
        """Return the waiting time that fair share contributes to a job's current rank."""
        rank_, weights = entry.queued.rank, self.ranking
        relative_s = rank_.since_s - entry.pending.priority * weights.priority_s - rank_.score
        return relative_s + self.shares.shift * weights.share_s

    def in_order(self) -> Iterator[tuple[int, WaitlistEntry]]:
        """Yield the queued jobs in rank order, then those that are over quota, unschedulable or already placed."""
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
        self._awaiting_tasks.clear()
        self.over_quota = OverQuota(self.quotas)
        self._clocks.clear()
        self._moved = False

    # --- Reports from homes

    def enter(self, now: float, home: str, pending: PendingJob, epoch: int) -> list[int]:
        """Add or update a waiting job from its home's report.

        Return the numbers of the placement directives that the report acknowledges, if it refers to the leader's
        current `epoch`.
        """
        entry = self.entries.get(pending.job)
        # The first report of a home fixes its clock offset, so that its jobs keep their relative order.
        offset_s = self._clocks.setdefault((home, pending.boot_epoch), now - pending.clock_s)
        queued = QueuedJob(
            pending.job, self._rank(pending, pending.since_s + offset_s), equivalence_class(pending), pending.images
        )
        if entry is not None and entry.pending.account != pending.account:  # An operator changed the accounts.
            self.shares.leave(entry.pending.account, entry.pending.owner, pending.job)
        if entry is None:
            entry = self.entries[pending.job] = WaitlistEntry(home, pending, queued)
        else:
            if entry.queued.eq_class != queued.eq_class:  # The updated job may be schedulable.
                self._unschedulable.pop(pending.job, None)
            self._recheck_group(entry)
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
            self.over_quota.remove(job_id)
            self._recheck_group(entry)
            self.quotas.set_in_flight(job_id, (), 0)
        return entry

    def of_home(self, home: str) -> list[int]:
        return [job_id for job_id, entry in self.entries.items() if entry.home == home]

    def forget_clocks(self, home: str) -> None:
        """Discard the clock offsets of an unreachable home."""
        for key in [key for key in self._clocks if key[0] == home]:
            del self._clocks[key]

    # --- Ranking and setting aside

    def _rank(self, pending: PendingJob, since_s: float) -> Rank:
        factor = self.shares.relative_factor(pending.account, pending.owner)
        return rank(pending.priority, since_s, pending.job, factor, self._settings.ranking, pending.tier)

    def rerank_batch(self) -> bool:
        """Re-rank one batch of jobs whose fair share changed.

        Return True if this was the last batch and any batch changed a rank, so that a scheduling pass is needed. A pass
        between batches would see a different head of the queue each time, and hold capacity for it.
        """
        threshold_s = RERANK_THRESHOLD * self._settings.ranking.share_s
        for job_id in self.shares.next_stale():
            entry = self.entries[job_id]
            old = entry.queued.rank
            new = self._rank(entry.pending, old.since_s)
            if abs(new.score - old.score) > threshold_s:
                entry.queued = entry.queued._replace(rank=new)
                self._recheck_group(entry)
                self.update_queue(job_id, entry)
                self._moved = True
        if self.shares.stale:
            return False
        moved, self._moved = self._moved, False
        return moved

    def update_queue(self, job_id: int, entry: WaitlistEntry) -> None:
        """Keep a job in the queue while it has unplaced tasks, unless it is unschedulable or over quota."""
        self.quotas.set_in_flight(job_id, entry.pending.draws, sum(entry.directives.values()))
        if entry.remaining <= 0:
            self.queue.remove(job_id)
            self.over_quota.remove(job_id)
            self._recheck_group(entry)
        elif job_id not in self._unschedulable:
            self.over_quota.remove(job_id)
            # A queued job is checked by the scheduling pass, which also notifies its home.
            if job_id in self.queue or not self.mark_over_quota(entry):
                self.queue.add(job_id, entry.queued.rank, entry.queued.eq_class)

    def mark_over_quota(self, entry: WaitlistEntry) -> bool:
        """If one of a job's quotas is exhausted, take the job out of the queue until it fits, and return True."""
        draws = entry.pending.draws
        if not draws:
            return False
        units, quota, dimension = self.quotas.headroom(draws)
        if not units:
            self.over_quota.add((draws, entry.queued.eq_class), entry.queued.rank, (quota, dimension))
            self.queue.remove(entry.queued.job)
        return not units

    def _recheck_group(self, entry: WaitlistEntry) -> None:
        if entry.pending.draws:
            self.over_quota.recheck((entry.pending.draws, entry.queued.eq_class))

    def mark_unschedulable(self, job_id: int) -> None:
        self._unschedulable[job_id] = None
        self.queue.remove(job_id)
        eq_class = self.entries[job_id].queued.eq_class
        if requires_other_tasks(eq_class.constraints):
            self._awaiting_tasks[eq_class] = None

    def retry_unschedulable(self) -> None:
        """Requeue the unschedulable and over-quota jobs if the cluster's capacity or the quotas now allow them."""
        self._retry_unschedulable()
        self._retry_over_quota()

    def _retry_unschedulable(self) -> None:
        if not self._must_recheck():
            return
        self._capacity_version = self._view.capacity_version
        self._awaiting_tasks.clear()
        for job_id in list(self._unschedulable):
            entry = self.entries[job_id]
            if self._is_feasible(entry.queued.eq_class):
                del self._unschedulable[job_id]
                self.update_queue(job_id, entry)
            else:
                self.mark_unschedulable(job_id)

    def _must_recheck(self) -> bool:
        if self._capacity_version != self._view.capacity_version:
            return True
        has_stale_classes = len(self._awaiting_tasks) > len(self._unschedulable)
        return has_stale_classes or any(map(self._is_feasible, self._awaiting_tasks))

    def _retry_over_quota(self) -> None:
        for job_id in self.over_quota.release() if self.over_quota.has_work else ():
            queued = self.entries[job_id].queued
            self.queue.add(job_id, queued.rank, queued.eq_class)
