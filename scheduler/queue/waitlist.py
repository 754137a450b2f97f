"""The leader's record of all waiting jobs, each of which is queued, unschedulable or over quota.

A job is unschedulable if it would not fit even in an empty cluster, or if the tasks that it must be near are not
running. It is over quota if one of its quotas is exhausted. Such jobs are set aside, so that they block no others.

A job with several partitions has an entry for each, with that partition's rank, nodes and quotas. All entries
draw on the same waiting tasks. A sweep with several sizes has an entry for each too, which draws only on its own rows.
"""

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from itertools import zip_longest
from math import inf

from msgspec.structs import asdict, replace

from scheduler.core.equal_parts import EqualParts
from scheduler.model.messages import Draws, PendingJob
from scheduler.model.settings import Ranking
from scheduler.placement.affinity import requires_other_tasks
from scheduler.placement.flexible import shape_in, with_node_range
from scheduler.queue.equivalence import EquivalenceClass, QueuedJob, equivalence_class
from scheduler.queue.fair_share import RERANK_THRESHOLD, FairShare
from scheduler.queue.licences import LicencePlanner
from scheduler.queue.over_quota import NOT_BLOCKED, OverQuota
from scheduler.queue.priority_queue import PriorityQueue
from scheduler.queue.quotas import QuotaTracker
from scheduler.queue.rank import Rank, job_of, queue_key, rank
from scheduler.queue.scopes import Scope
from scheduler.settings.shared import Component, Shared


class NodeQuotas:
    """Bounds the nodes of a flexible gang by its quotas.

    The gang waits until its quotas cover its fewest nodes. Each further node can draw more, such as its memory, so the
    gang spreads only as far as the quotas allow at its start.
    """

    def __init__(self, quotas: QuotaTracker) -> None:
        self._quotas = quotas
        self._in_flight: dict[int, dict[int, Draws]] = {}
        """The draws of further nodes that the homes have not reported yet, by job and directive."""

    def bounded(self, queued: QueuedJob, pending: PendingJob) -> QueuedJob:
        """Return the job with only as many nodes in its range as its quotas allow now."""
        shape = shape_in(pending.constraints) if pending.node_draws else None
        if shape is None:
            return queued
        further = self._quotas.units_beside(pending.draws, pending.node_draws, queued.rank, pending.estimate_s)
        fewest = shape.counts.nodes_min
        constraints = with_node_range(pending.constraints, fewest, min(fewest + further, shape.counts.nodes_max))
        return queued._replace(eq_class=queued.eq_class._replace(constraints=constraints))

    def on_placed(self, pending: PendingJob, directive: int, nodes: int) -> None:
        shape = shape_in(pending.constraints) if pending.node_draws else None
        if shape is not None:
            further = nodes - shape.counts.nodes_min
            draws = tuple((name, amount * further) for name, amount in pending.node_draws)
            self._in_flight.setdefault(pending.job, {})[directive] = draws

    def update(self, job: int, directives: Collection[int]) -> None:
        """Count the further nodes of exactly these directives of a job."""
        if job not in self._in_flight:
            return
        current = {number: draws for number, draws in self._in_flight.pop(job).items() if number in directives}
        if current:
            self._in_flight[job] = current
        # The negated ID cannot collide with a queue key.
        self._quotas.set_in_flight(-job, tuple(draw for draws in current.values() for draw in draws), units=1)


@dataclass(slots=True)
class WaitlistEntry:
    """A job that waits in one partition."""

    home: str
    pending: PendingJob
    queued: QueuedJob
    directives: dict[int, int] = field(default_factory=dict)
    """The number of units of each directive that the home's latest report does not account for yet, by directive
    number. All entries of a job share this dictionary.
    """
    position_sent: int = -1
    start_sent_s: float = inf
    uncontested_sent: bool = False
    head_sent: bool = False
    limit_sent: tuple[str, str] = NOT_BLOCKED
    of_size: int | None = None
    """In a sweep with several sizes, the number of this entry's rows for which no placement has been issued yet."""

    @property
    def remaining(self) -> int:
        """The number of the job's waiting tasks for which no placement has been issued yet. A gang counts as 1."""
        remaining = self.pending.wanted - sum(self.directives.values())
        return remaining if self.of_size is None else min(remaining, self.of_size)


class Waitlist(Component):
    """All waiting jobs. `is_feasible` returns whether the cluster could run a job class if it were empty."""

    def __init__(
        self,
        shared: Shared,
        is_feasible: Callable[[EquivalenceClass], bool],
        scope_of: Callable[[EquivalenceClass], Scope],
    ) -> None:
        super().__init__(shared)
        self._scope_of = scope_of
        self._is_feasible = is_feasible
        self.entries: dict[int, WaitlistEntry] = {}
        """The first entry of each job."""
        self._equal_parts = EqualParts("request", "constraints", "images", "draws", "owner", "account")
        self._others: dict[int, WaitlistEntry] = {}
        """The entries for further partitions, by queue key."""
        self._selected: dict[int, dict[int, str]] = {}
        """For each job with several partitions, the partition of each directive by its number."""
        self._promoted: set[int] = set()
        self._set_aside: set[int] = set()
        """The jobs that are unschedulable or over quota in all their partitions."""
        self.queue = PriorityQueue(self._scope_of)
        self.quotas = QuotaTracker(shared.settings)
        self.node_quotas = NodeQuotas(self.quotas)
        self.shares = FairShare(shared.settings)
        self._unschedulable: dict[int, None] = {}
        self._awaiting_tasks: dict[EquivalenceClass, None] = {}
        """The classes of the unschedulable jobs that another task's start or exit can make schedulable."""
        self.over_quota = OverQuota(self.quotas)
        self.licences = LicencePlanner(self.quotas)
        self._clocks: dict[tuple[str, int], float] = {}
        self._capacity_version = -1
        self._ranks_changed = False

    @property
    def waiting(self) -> int:
        """The number of waiting jobs, excluding those that exceed a quota or the cluster's capacity."""
        return len(self.entries) - len(self._set_aside)

    @property
    def is_idle(self) -> bool:
        """Whether no job is queued or awaits other tasks, and capacity and quotas are as at the last check."""
        if self.queue or self._awaiting_tasks or not self.licences.is_idle:
            return False
        return self._capacity_version == self._view.capacity_version and not self.over_quota.has_work

    @property
    def ranking(self) -> Ranking:
        return self._settings.ranking

    def share_s(self, entry: WaitlistEntry) -> float:
        """Return the waiting time that fair share contributes to a job's current rank."""
        rank_ = entry.queued.rank
        weights = self.ranking
        if entry.queued.key in self._promoted:
            return self.shares.factor(entry.pending.account, entry.pending.owner) * weights.share_s
        relative_s = rank_.since_s - entry.pending.priority * weights.priority_s - rank_.score
        return relative_s + self.shares.shift * weights.share_s

    def in_order(self) -> Iterator[tuple[int, WaitlistEntry]]:
        """Yield the queued jobs in rank order, then those that are over quota, unschedulable or already placed."""
        yield from ((job_of(key), self.entry(key)) for key in self.queue.jobs())
        if len(self.queue) < len(self.entries):
            for job_id, entry in self.entries.items():
                if not self.queue.has_job(job_id):
                    yield job_id, entry

    def first(self) -> WaitlistEntry:
        return self.entry(self.queue.first(1)[0])

    def entry(self, key: int) -> WaitlistEntry:
        return self.entries.get(key) or self._others[key]

    def entries_of(self, job_id: int) -> list[WaitlistEntry]:
        """Return a job's entry in each of its partitions."""
        entries = [self.entries[job_id]] if job_id in self.entries else []
        while self._others:
            next_key = queue_key(job_id, option=len(entries))
            if next_key not in self._others:
                break
            entries.append(self._others[next_key])
        return entries

    def limit_of(self, job_id: int) -> tuple[str, str]:
        """Return the quota and the dimension that block a job. Both are empty if any of its partitions allows it."""
        if job_id not in self._set_aside:
            return NOT_BLOCKED
        return max(self.over_quota.limit_of(entry.queued.key) for entry in self.entries_of(job_id))

    def units_left(self, entry: WaitlistEntry) -> int:
        """Return how many of a job's waiting tasks its quotas allow now. A gang counts as 1."""
        allowed = self.quotas.units_left(entry.pending.draws, entry.queued.rank, entry.pending.estimate_s)
        return min(entry.remaining, allowed)

    def clear(self) -> None:
        self.entries.clear()
        self._others.clear()
        self._selected.clear()
        self._promoted.clear()
        self._set_aside.clear()
        self.queue = PriorityQueue(self._scope_of)
        self.quotas.clear()
        self.node_quotas = NodeQuotas(self.quotas)
        self.shares = FairShare(self._settings)
        self._unschedulable.clear()
        self._awaiting_tasks.clear()
        self.over_quota = OverQuota(self.quotas)
        self.licences = LicencePlanner(self.quotas)
        self._clocks.clear()
        self._ranks_changed = False

    # --- Reports from homes

    def enter(self, now: float, home: str, pending: PendingJob, epoch: int) -> list[int]:
        """Add or update a waiting job from its home's report.

        Return the numbers of the placement directives that the report acknowledges, if it refers to the leader's
        current `epoch`.
        """
        pending = self._equal_parts.share(pending)
        entry = self.entries.get(pending.job)
        # The first report of a home fixes its clock offset, so that its jobs keep their relative order.
        offset_s = self._clocks.setdefault((home, pending.boot_epoch), now - pending.clock_s)
        since_s = pending.since_s + offset_s
        queued = self._queued(pending, since_s, pending.job)
        if entry is not None and entry.pending.account != pending.account:  # An operator changed the accounts.
            self.shares.leave(entry.pending.account, entry.pending.owner, pending.job)
        if entry is None:
            entry = self.entries[pending.job] = WaitlistEntry(home, pending, queued)
        else:
            if entry.queued.eq_class != queued.eq_class:  # The updated job may be schedulable.
                self._unschedulable.pop(pending.job, None)
            self._recheck_group(entry)
            entry.pending = pending
            entry.queued = queued
        if pending.epoch == epoch:
            acknowledged = [number for number in entry.directives if number <= pending.last_directive_id]
        else:
            acknowledged = []
        for number in acknowledged:
            del entry.directives[number]
        self.shares.enter(pending.account, pending.owner, pending.job)
        self._enter_other_partitions(entry, since_s)
        self.update_queue(pending.job)
        return acknowledged

    def _queued(self, pending: PendingJob, since_s: float, key: int) -> QueuedJob:
        eq_class = equivalence_class(pending)
        if pending.not_before_unix_s:
            # Rounding keeps equal jobs in one class while the offset of the wall clock varies.
            not_before_s = round(self._wall.to_monotonic(pending.not_before_unix_s), 1)
            eq_class = eq_class._replace(not_before_s=not_before_s, victims=())
        rank_ = self._rank(pending, since_s, key)
        return QueuedJob(pending.job, rank_, eq_class, pending.images, has_sizes=bool(pending.size_counts))

    def _enter_other_partitions(self, first: WaitlistEntry, since_s: float) -> None:
        job_id = first.pending.job
        for entry in self.entries_of(job_id)[1:]:
            self._discard(entry)
        for number, option in enumerate(first.pending.other_partitions, 1):
            key = queue_key(job_id, number)
            pending = replace(first.pending, **asdict(option))
            queued = self._queued(pending, since_s, key)
            self._others[key] = WaitlistEntry(first.home, pending, queued, first.directives)

    def remove(self, job_id: int) -> WaitlistEntry | None:
        for entry in self.entries_of(job_id):
            self._discard(entry)
        first = self.entries.pop(job_id, None)
        if first is not None:
            self.shares.leave(first.pending.account, first.pending.owner, job_id)
            self._selected.pop(job_id, None)
            self.node_quotas.update(job_id, directives=())
            self._set_aside.discard(job_id)
        return first

    def _discard(self, entry: WaitlistEntry) -> None:
        self._dequeue(entry)
        self._unschedulable.pop(entry.queued.key, None)
        self._others.pop(entry.queued.key, None)
        self.quotas.set_in_flight(entry.queued.key, draws=(), units=0)

    def _dequeue(self, entry: WaitlistEntry) -> None:
        key = entry.queued.key
        self.queue.remove(key)
        self.over_quota.remove(key)
        self.licences.remove(key)
        self._recheck_group(entry)

    def of_home(self, home: str) -> list[int]:
        return [job_id for job_id, entry in self.entries.items() if entry.home == home]

    def forget_clocks(self, home: str) -> None:
        """Discard the clock offsets of an unreachable home."""
        for clock_home, boot_epoch in list(self._clocks):
            if clock_home == home:
                del self._clocks[home, boot_epoch]

    # --- Ranking and setting aside

    def _rank(self, pending: PendingJob, since_s: float, key: int) -> Rank:
        factor = self.shares.relative_factor(pending.account, pending.owner)
        rank_ = rank(pending.priority, since_s, key, factor, self._settings.ranking, pending.tier)
        return rank_._replace(score=-inf) if key in self._promoted else rank_

    def promote(self, keys: set[int]) -> None:
        """Rank exactly these jobs first in their tiers, because capacity is being freed for them.

        Otherwise a better-ranked job would take the capacity of victims that its own QOS may not preempt.
        """
        changed = keys ^ self._promoted
        self._promoted = keys
        for key in sorted(changed):
            if key in self.entries or key in self._others:
                entry = self.entry(key)
                self._set_rank(entry, self._rank(entry.pending, entry.queued.rank.since_s, key))

    def _set_rank(self, entry: WaitlistEntry, new: Rank) -> None:
        entry.queued = entry.queued._replace(rank=new)
        self._recheck_group(entry)
        self._update_entry(entry)

    def rerank_batch(self) -> bool:
        """Re-rank one batch of jobs whose fair share changed.

        Return True if this was the last batch and any batch changed a rank, so that a scheduling pass is needed. A pass
        between batches would see a different head of the queue each time, and hold capacity for it.
        """
        threshold_s = RERANK_THRESHOLD * self._settings.ranking.share_s
        for job_id in self.shares.next_stale():
            for entry in self.entries_of(job_id):
                old = entry.queued.rank
                new = self._rank(entry.pending, old.since_s, old.job)
                if abs(new.score - old.score) > threshold_s:
                    self._set_rank(entry, new)
                    self._ranks_changed = True
        if self.shares.stale:
            return False
        ranks_changed, self._ranks_changed = self._ranks_changed, False
        return ranks_changed

    def on_placed(self, entry: WaitlistEntry) -> None:
        """Update a job after a directive for `entry`."""
        partition = entry.pending.partition
        if partition:
            earlier = self._selected.get(entry.pending.job, {})
            self._selected[entry.pending.job] = {number: earlier.get(number, partition) for number in entry.directives}
        self.update_queue(entry.pending.job)

    def update_queue(self, job_id: int) -> None:
        """Keep a job in the queue while it has unplaced tasks, unless it is unschedulable or over quota."""
        entries = self.entries_of(job_id)
        for entry, count in zip_longest(entries, entries[0].pending.size_counts[: len(entries)]):
            units = self._units_in_flight(entry)
            entry.of_size = None if count is None else count - units
            self.quotas.set_in_flight(entry.queued.key, entry.pending.draws, units)
        self.node_quotas.update(job_id, entries[0].directives)
        for entry in entries:
            self._update_entry(entry)

    def _units_in_flight(self, entry: WaitlistEntry) -> int:
        partition = entry.pending.partition
        if not partition:
            return sum(entry.directives.values())
        selected = self._selected.get(entry.pending.job, {})
        return sum(units for number, units in entry.directives.items() if selected.get(number, partition) == partition)

    def _update_entry(self, entry: WaitlistEntry) -> None:
        key = entry.queued.key
        if entry.remaining <= 0:
            self._dequeue(entry)
        elif key not in self._unschedulable:
            self.over_quota.remove(key)
            self.licences.add(entry.queued, entry.pending.draws)
            # A queued job is checked by the scheduling pass, which also notifies its home.
            if key in self.queue or not self.mark_over_quota(entry):
                self.queue.add(key, entry.queued.rank, entry.queued.eq_class)
        self._recount(entry.pending.job)

    def _recount(self, job_id: int) -> None:
        if job_id not in self._unschedulable and job_id not in self.over_quota:  # The job's ID is its first key.
            self._set_aside.discard(job_id)
            return
        for entry in self.entries_of(job_id):
            key = entry.queued.key
            if key not in self._unschedulable and key not in self.over_quota:
                self._set_aside.discard(job_id)
                return
        self._set_aside.add(job_id)

    def mark_over_quota(self, entry: WaitlistEntry) -> bool:
        """If one of a job's quotas is exhausted, take the job out of the queue until it fits, and return True."""
        draws = entry.pending.draws
        if not draws:
            return False
        units, quota, dimension = self.quotas.headroom(draws, entry.queued.rank, entry.pending.estimate_s)
        if not units:
            self.over_quota.add((draws, entry.queued.eq_class), entry.queued.rank, (quota, dimension))
            self.queue.remove(entry.queued.key)
            self._recount(entry.pending.job)
        return not units

    def _recheck_group(self, entry: WaitlistEntry) -> None:
        if entry.pending.draws:
            self.over_quota.recheck((entry.pending.draws, entry.queued.eq_class))

    def mark_unschedulable(self, key: int) -> None:
        self._unschedulable[key] = None
        self.queue.remove(key)
        self.licences.remove(key)
        self._recount(job_of(key))
        eq_class = self.entry(key).queued.eq_class
        if requires_other_tasks(eq_class.constraints):
            self._awaiting_tasks[eq_class] = None

    def retry_unschedulable(self) -> None:
        """Requeue the unschedulable jobs that the cluster could now run."""
        if not self._must_recheck():
            return
        self._capacity_version = self._view.capacity_version
        self._awaiting_tasks.clear()
        for key in list(self._unschedulable):
            entry = self.entry(key)
            if self._is_feasible(entry.queued.eq_class):
                del self._unschedulable[key]
                self._update_entry(entry)
            else:
                self.mark_unschedulable(key)

    def _must_recheck(self) -> bool:
        if self._capacity_version != self._view.capacity_version:
            return True
        has_stale_classes = len(self._awaiting_tasks) > len(self._unschedulable)
        return has_stale_classes or any(map(self._is_feasible, self._awaiting_tasks))

    def retry_over_quota(self) -> None:
        """Requeue the jobs that their quotas now allow."""
        if self.over_quota.has_work:
            for key in self.over_quota.release():
                queued = self.entry(key).queued
                self.queue.add(key, queued.rank, queued.eq_class)
                self._set_aside.discard(queued.job)
