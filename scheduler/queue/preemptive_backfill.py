"""Let jobs preempt behind a head that cannot preempt enough, if they finish before that head could start.

A head's holds are not sufficient to decide this. They ignore the grace period of the later job's victims, and a job
that would fit beside a hold would also preempt the head's victims before the head can start.
"""

from collections.abc import Collection, Iterator
from functools import cache
from math import inf

from scheduler.core.effects import Effects
from scheduler.model.resources import NOTHING
from scheduler.queue.backfill import BackfillPlan
from scheduler.queue.equivalence import EquivalenceClass, QueuedJob
from scheduler.queue.followers import JOBS_SCANNED_MAX
from scheduler.queue.preemption import PreemptionPlanner
from scheduler.queue.rank import job_of
from scheduler.queue.waitlist import Waitlist, WaitlistEntry
from scheduler.settings.quotas import units_within
from scheduler.settings.shared import Component, Shared

SEARCH_PAUSE_S = 1.0
"""The backoff after a search without a result, because a search examines every node for each class."""
CLASSES_TRIED_MAX = 20


class PreemptiveBackfill(Component):
    def __init__(self, shared: Shared, waitlist: Waitlist, plan: BackfillPlan, preemption: PreemptionPlanner) -> None:
        super().__init__(shared)
        self._waitlist = waitlist
        self._plan = plan
        self._preemption = preemption
        self._overtaken: dict[int, list[int]] = {}
        """The heads that each preempting job overtakes. All are queue keys."""
        self._next_search_s = -inf

    def keys_to_reserve(self) -> Iterator[int]:
        """Yield the jobs that await their victims, and the heads that they displace if `by_qos` ranks them first."""
        for key, heads in list(self._overtaken.items()):
            if self._preemption.preempting_node_count(job_of(key)):
                yield from (key, *heads)
            else:
                del self._overtaken[key]

    def try_preempt(self, fx: Effects, heads: Collection[int]) -> WaitlistEntry | None:
        """Start a preemption for the best-ranked job behind `heads` that delays none of them, and return that job."""
        if not self._preemption.is_on or fx.now < self._next_search_s:
            return None
        first_chance_s = cache(self._preemption.first_chance_s)
        for entry in self._candidates(heads):
            queued = entry.queued
            ahead = self._planned_ahead(queued)
            end_s = fx.now + self._settings.preemption.grace_s + queued.eq_class.estimate_s
            if any(first_chance_s(head, fx.now) < end_s for head in ahead if head.eq_class.victims):
                continue
            due_s = self._plan.earliest_start_s(fx.now, queued.eq_class)
            if self._preemption.try_preempt(fx, queued, self._units_left(entry), due_s):
                self._overtaken[queued.key] = [head.key for head in ahead]
                return entry
        self._next_search_s = fx.now + SEARCH_PAUSE_S
        return None

    def _candidates(self, heads: Collection[int]) -> Iterator[WaitlistEntry]:
        """Yield the first job of each class that may preempt, unless it is a head."""
        seen: set[EquivalenceClass] = set()
        for key in self._waitlist.queue.first(JOBS_SCANNED_MAX):
            entry = self._waitlist.entry(key)
            eq_class = entry.queued.eq_class
            if not eq_class.victims or eq_class in seen or not self._units_left(entry):
                continue
            seen.add(eq_class)
            if key not in heads:
                yield entry
            if len(seen) >= len(heads) + CLASSES_TRIED_MAX:
                return

    def _units_left(self, entry: WaitlistEntry) -> int:
        """Return how many of a job's tasks its quotas allow once the jobs that await their victims have started."""
        units = self._waitlist.units_left(entry)
        if not units or not entry.pending.draws:
            return units
        used = {quota: self._waitlist.quotas.totals.get(quota, NOTHING) for quota, _ in entry.pending.draws}
        for key in self._plan.reservations:
            if self._preemption.preempting_node_count(job_of(key)):
                preemptor = self._waitlist.entry(key)
                for quota, amount in preemptor.pending.draws:
                    used[quota] = used.get(quota, NOTHING) + amount * preemptor.remaining
        allowed_units, _, _ = units_within(self._settings, used, entry.pending.draws)
        return min(units, allowed_units)

    def _planned_ahead(self, queued: QueuedJob) -> list[QueuedJob]:
        """Return the better-ranked jobs that have a reservation and could use one of a job's nodes."""
        nodes = self._plan.scopes.scope(queued.eq_class).by_preemption
        return [
            planned.queued
            for planned in self._plan.reservations.values()
            if planned.queued.rank < queued.rank and nodes & (planned.scope.nodes | planned.scope.by_preemption)
        ]
