"""Run one scheduling pass: place jobs in rank order, reserve capacity for the first blocked jobs, and backfill.

The first feasible job that does not fit gets a reservation, which holds enforce on the nodes. Later jobs may start
where they do not delay it (see `backfill.py`). A pass places a bounded number of tasks and makes a bounded number of
tries, so that the agent stays responsive. The next pass continues with the remaining work.
"""

from __future__ import annotations

from collections.abc import Callable

from scheduler.core.counts import Count
from scheduler.core.effects import Effects
from scheduler.model.messages import PlaceGang, PlaceTasks
from scheduler.placement.node import Node
from scheduler.placement.reasons import backfilled_past, chosen_by_policy
from scheduler.queue.backfill import BackfillPlan, QueuedJob
from scheduler.queue.holds import HoldSender
from scheduler.queue.placement_directives import PlacementDirectives
from scheduler.queue.preemption import PreemptionPlanner
from scheduler.queue.waitlist import Waitlist, WaitlistEntry
from scheduler.queue.yielding import YieldPlanner
from scheduler.settings.shared import Component, Shared

TRIES_PER_PASS = 1000
"""The maximum number of job classes that one pass tries to backfill. It bounds the duration of the pass."""

SKIPS_PER_TRY = 10
"""The number of classes that are too large for any node that a pass may skip per try."""
CHANGED_NODES_MAX = 256
"""The number of changed nodes that may accumulate unprocessed while no job is waiting."""


class SchedulingPass(Component):
    """Runs the leader's scheduling passes. `send_status` sends a job's queue status to its home."""

    def __init__(
        self,
        shared: Shared,
        waitlist: Waitlist,
        plan: BackfillPlan,
        directives: PlacementDirectives,
        holds: HoldSender,
        preemption: PreemptionPlanner,
        yields: YieldPlanner,
        send_status: Callable[[Effects, WaitlistEntry], None],
    ) -> None:
        super().__init__(shared)
        self._waitlist = waitlist
        self._plan = plan
        self._directives = directives
        self._holds = holds
        self._preemption = preemption
        self._yields = yields
        self._send_status = send_status
        self._grown: dict[str, Node] = {}
        self._idle = False

    def clear(self) -> None:
        self._grown.clear()
        self._idle = False

    @property
    def is_idle(self) -> bool:
        """Whether a scheduling pass would have nothing to do."""
        return self._idle and self._waitlist.is_idle and len(self._view.changed) < CHANGED_NODES_MAX

    def run(self, fx: Effects) -> bool:
        """Run a scheduling pass over the queue, and return whether another pass is needed immediately."""
        if self.is_idle:
            return False
        fx.count(Count.SCHEDULING_PASS)
        self._refresh()
        self._waitlist.retry_unschedulable()
        more = self._place_head(fx)
        self._refresh()  # The placements may move the next job's reservation.
        self._idle = not self._waitlist.queue
        if self._config.queue_policy == "fcfs" or more:
            return more
        holds_relaxed = self._plan.reserve(fx.now, self._to_reserve())
        if not self._waitlist.queue:
            self._grown.clear()
            self._holds.update(fx, self._plan.holds, self._home_of)
            return False
        if self._try_preempt(fx):
            holds_relaxed = self._plan.reserve(fx.now, self._to_reserve()) or holds_relaxed
        grown, self._grown = self._grown, {}
        nodes = self._plan.free_nodes if holds_relaxed else grown
        self._waitlist.queue.activate_fitting([node.free for node in nodes.values()])
        self._holds.update(fx, self._plan.holds, self._home_of)
        return self._backfill(fx)

    def _refresh(self) -> None:
        changed, self._view.changed = self._view.changed, {}
        self._grown.update((node.name, node) for node in self._plan.refresh(changed))

    # --- The head of the queue

    def _place_head(self, fx: Effects) -> bool:
        """Place jobs in rank order while they fit. Return whether the pass ran out of budget first."""
        budget = self._config.order_batch
        while self._waitlist.queue and budget > 0:
            entry = self._waitlist.first()
            if self._mark_over_quota(fx, entry):
                continue
            reservations = self._plan.reservations
            if reservations and reservations[0].queued == entry.queued and not reservations[0].ready:
                return False
            count = min(entry.remaining, budget, self._waitlist.quotas.units_left(entry.pending.draws))
            placed = self._issue(fx, entry, self._choose_for_head(fx, entry.queued, count))
            budget -= max(placed, 1)
            if placed < count and not placed and not self._plan.is_feasible(entry.queued.eq_class):
                self._waitlist.mark_unschedulable(entry.queued.job)
            elif placed < count:
                return False
        return bool(self._waitlist.queue)

    def _choose_for_head(self, fx: Effects, queued: QueuedJob, count: int) -> dict[str, int]:
        """Choose nodes for up to `count` tasks of the first job in the queue, which may use reserved capacity."""
        eq_class = queued.eq_class
        if eq_class.nodes:
            return self._plan.place(queued, 1, fx.now)
        return self._view.place(eq_class.amount, eq_class.constraints, count, queued.job, queued.images)

    def _mark_over_quota(self, fx: Effects, entry: WaitlistEntry) -> bool:
        """If one of a job's quotas is exhausted, take the job out of the queue, notify its home and return True."""
        over_quota = self._waitlist.mark_over_quota(entry)
        if over_quota:
            self._send_status(fx, entry)
        return over_quota

    # --- Reservations

    def _to_reserve(self) -> list[QueuedJob]:
        depth = 1 if self._config.queue_policy == "easy" else self._config.reservations_max
        queue = self._waitlist.queue
        jobs = queue.first(depth)
        if self._yields.pinned:  # Without a hold, a worker's replacement would take the capacity that it has freed.
            jobs += sorted((job for job in self._yields.pinned if job in queue and job not in jobs), key=queue.position)
        return [self._waitlist.entries[job_id].queued for job_id in jobs]

    def _try_preempt(self, fx: Effects) -> bool:
        """Try to preempt lower-tier tasks for the head of the queue. Return whether a preemption started."""
        if not self._plan.reservations:
            return False
        first = self._plan.reservations[0]
        entry = self._waitlist.entries[first.queued.job]
        started = self._preemption.try_preempt(fx, first.queued, entry.remaining, first.due_s)
        if started:
            self._send_status(fx, entry)
        return started

    def _home_of(self, job_id: int) -> tuple[str, int]:
        entry = self._waitlist.entries[job_id]
        return entry.home, entry.pending.attempt

    # --- Backfill

    def _backfill(self, fx: Effects) -> bool:
        """Start lower-ranked jobs that do not delay reserved ones. Return whether any remain for the next pass."""
        queue = self._waitlist.queue
        if not self._plan.free_nodes or not queue.has_active:
            return False
        largest = self._plan.largest_free()
        queue.begin_pass(SKIPS_PER_TRY * TRIES_PER_PASS)
        for _ in range(TRIES_PER_PASS):
            job_id = queue.next_active(largest)
            if job_id is None:
                break
            entry = self._waitlist.entries[job_id]
            if self._mark_over_quota(fx, entry):
                queue.activate(entry.queued.eq_class)
                continue
            units_left = self._waitlist.quotas.units_left(entry.pending.draws)
            count = min(entry.remaining, self._config.order_batch, units_left)
            placements = self._plan.place(entry.queued, count, fx.now)
            if placements:
                self._issue(fx, entry, placements)
                queue.activate(entry.queued.eq_class)
                largest = self._plan.largest_free()
        return queue.has_active

    # --- Directives

    def _issue(self, fx: Effects, entry: WaitlistEntry, placements: dict[str, int]) -> int:
        """Send the job's home directives for these placements. Return the number of tasks, where a gang counts as 1."""
        if not placements:
            return 0
        reason = self._reason(entry, placements)
        if entry.queued.eq_class.nodes:
            self._issue_gang(fx, entry, placements, reason)
            placed = 1
        else:
            for node, count in placements.items():
                self._issue_tasks(fx, entry, node, count, reason)
            placed = sum(placements.values())
        self._plan.started(entry.queued.job)
        self._waitlist.update_queue(entry.queued.job, entry)
        return placed

    def _reason(self, entry: WaitlistEntry, placements: dict[str, int]) -> str:
        """Return the explanation of a placement. It is empty unless the job has a single waiting task or is a gang."""
        job, _, eq_class, images = entry.queued
        if entry.pending.wanted != 1:
            return ""
        first = self._waitlist.queue.first(1)[0]
        usable = self._plan.usable if first != job or eq_class.nodes else None
        others = self._view.runners_up(eq_class.amount, eq_class.constraints, job, images, placements, usable)
        if first != job:
            return backfilled_past(first, others)
        return chosen_by_policy(self._config.policy, others, eq_class.constraints)

    def _issue_tasks(self, fx: Effects, entry: WaitlistEntry, node: str, count: int, reason: str) -> None:
        job, rank, eq_class, _ = entry.queued
        number = self._directives.issue(
            fx, job, count, {node: eq_class.amount}, {node: count}, eq_class.estimate_s, entry.pending.tags
        )
        self._record_directive(entry, number, count, (node,))
        message = PlaceTasks(self._directives.epoch, number, job, node, count, tuple(rank), reason)
        self._directives.send(number, entry.home, message)

    def _issue_gang(self, fx: Effects, entry: WaitlistEntry, placements: dict[str, int], reason: str) -> None:
        job, rank, eq_class, _ = entry.queued
        tasks = dict.fromkeys(placements, entry.pending.per_node)
        requests = eq_class.amounts_on(tasks) if eq_class.members else dict.fromkeys(tasks, entry.pending.request)
        number = self._directives.issue(fx, job, 1, requests, tasks, eq_class.estimate_s, entry.pending.tags)
        self._record_directive(entry, number, 1, tuple(placements))
        message = PlaceGang(self._directives.epoch, number, job, tuple(placements), tuple(rank), reason)
        self._directives.send(number, entry.home, message)

    def _record_directive(self, entry: WaitlistEntry, number: int, units: int, nodes: tuple[str, ...]) -> None:
        """Record that the placement directive `number` places `units` of a job's tasks, where a gang counts as 1.

        Capacity is no longer held, and tasks are no longer preempted, for the job on `nodes`.
        """
        entry.directives[number] = units
        for node in nodes:
            self._holds.started(entry.queued.job, node)
            self._preemption.on_placed(entry.queued.job, node)
