"""Run one scheduling pass: place the heads of the queue, reserve capacity for those that must wait, and backfill.

A head (see `heads.py`) that does not fit gets a reservation, which holds enforce on the nodes. Later jobs may start
where they do not delay it (see `backfill.py`). A pass places a bounded number of tasks and makes a bounded number of
tries, so that the agent stays responsive. The next pass continues with the remaining work.
"""

from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from operator import attrgetter

from scheduler.core.counts import Count
from scheduler.core.effects import Effects
from scheduler.model.messages import PlaceGang, PlaceTasks
from scheduler.placement.memory_need import surplus_bytes
from scheduler.placement.reasons import backfilled_past, chosen_by_policy
from scheduler.queue.backfill import BackfillPlan
from scheduler.queue.equivalence import QueuedJob
from scheduler.queue.followers import find_followers
from scheduler.queue.heads import HeadSearch
from scheduler.queue.holds import HoldSender
from scheduler.queue.placement_directives import PlacementDirectives
from scheduler.queue.preemption import PreemptionPlanner
from scheduler.queue.preemptive_backfill import PreemptiveBackfill
from scheduler.queue.rooms import RoomHolds
from scheduler.queue.scopes import Scope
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
        rooms: RoomHolds,
        send_status: Callable[[Effects, WaitlistEntry], None],
    ) -> None:
        super().__init__(shared)
        self._waitlist = waitlist
        self._plan = plan
        self._directives = directives
        self._holds = holds
        self._preemption = preemption
        self._yields = yields
        self._rooms = rooms
        self._preemptive_backfill = PreemptiveBackfill(shared, waitlist, plan, preemption)
        self._send_status = send_status
        self._heads: dict[int, QueuedJob] = {}
        """The heads that must wait, by queue key and in rank order."""
        self._budget = 0
        self._must_repeat = False
        self._idle = False

    def clear(self) -> None:
        self._heads.clear()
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
        self._budget = self._config.order_batch
        self._must_repeat = False
        self._preemption.expire(fx.now)
        self._refresh(fx)
        self._plan.drop_unused_estimates()
        self._waitlist.promote(self._preemption.preempting_by_qos() | self._rooms.promoted)
        self._waitlist.retry_unschedulable()
        self._plan_licences(fx)
        self._waitlist.retry_over_quota()
        if self._config.queue_policy == "fcfs":
            self._place_in_order(fx)
        else:
            self._place_heads(fx)
        self._set_aside_infeasible(fx)
        queue = self._waitlist.queue
        self._idle = not queue
        if queue and (self._budget <= 0 or self._must_repeat):
            return True
        if self._config.queue_policy == "fcfs":
            return False
        self._reserve(fx)
        queue.activate_fitting(self._plan.take_opened(), self._plan.free_on)
        self._holds.update(fx, self._plan.take_changed_holds(), self._home_of)
        return self._backfill(fx) or self._must_repeat

    def _refresh(self, fx: Effects) -> None:
        if not self._view.changed:
            return
        changed, self._view.changed = self._view.changed, {}
        is_affected = self._plan.refresh(changed)
        if is_affected is not None:
            self._waitlist.queue.update_scopes(is_affected)
        self._preemption.on_nodes_changed(fx.now, changed)

    def _plan_licences(self, fx: Effects) -> None:
        if not self._waitlist.licences.is_idle and self._config.queue_policy != "fcfs":
            self._refresh(fx)
            self._waitlist.licences.plan(fx.now, partial(self._plan.earliest_start_s, fx.now))

    # --- The heads of the queue

    def _place_in_order(self, fx: Effects) -> None:
        """Place jobs in rank order until one does not fit."""
        while self._waitlist.queue and self._budget > 0:
            entry = self._waitlist.first()
            if self._set_aside(fx, entry):
                continue
            if not self._place_head(fx, entry, is_contested=False):
                return

    def _place_heads(self, fx: Effects) -> None:
        """Place the heads that fit, and collect the others in `_heads`."""
        former_heads, self._heads = self._heads, {}
        lanes = self._waitlist.queue.lanes.values()
        search = HeadSearch(lanes, self._plan.scopes.plannable, preempts=self._preemption.is_on)
        held_count = 0
        for key, scope in search:
            if self._budget <= 0 or self._must_repeat:
                return
            entry = self._waitlist.entry(key)
            if self._mark_over_quota(fx, entry):
                continue
            if key not in former_heads or self._plan.may_start(fx.now, entry.queued):
                # A job that services still block is no head, but a rebalance can hold nodes for it.
                is_contested = bool(scope.nodes & search.contested or self._rooms.pinned)
                if is_contested:
                    self._hold_for_heads(fx, held_count)
                    held_count = len(self._heads)
                if self._place_head(fx, entry, is_contested=is_contested):
                    continue
            self._add_head(fx, search, entry, scope)

    def _hold_for_heads(self, fx: Effects, start: int) -> None:
        self._refresh(fx)
        for queued in islice(self._heads.values(), start, None):
            self._plan.hold(fx.now, queued)

    def _add_head(self, fx: Effects, search: HeadSearch, entry: WaitlistEntry, scope: Scope) -> None:
        """Protect the nodes that a job is waiting for. A job without a start time protects none, but may preempt."""
        queued = entry.queued
        nodes = self._plan.awaited_nodes(fx.now, queued, scope)
        if nodes and queued.eq_class.is_deferred:
            search.defer(nodes)
        elif nodes:
            search.protect(scope, nodes)
        elif self._set_aside(fx, entry):
            return
        else:
            search.skip()
        self._heads[queued.key] = queued

    def _place_head(self, fx: Effects, entry: WaitlistEntry, *, is_contested: bool) -> bool:
        """Place a head's tasks, and return whether all fit that its quotas and the pass's budget allow.

        `is_contested` means that better-ranked heads are waiting for some of its nodes.
        """
        queued = entry.queued
        eq_class = queued.eq_class
        count = min(self._budget, self._waitlist.units_left(entry))
        if eq_class.nodes:
            count = min(count, 1)  # The search for heads returns to an array for its next gang.
        if eq_class.nodes or is_contested or eq_class.is_deferred:
            placements = self._plan.place(self._bounded(entry), count, fx.now)
        else:
            placements = self._view.place(eq_class.amount, eq_class.constraints, count, queued.job, queued.images)
        placed = self._issue(fx, entry, placements, is_backfill=is_contested)
        self._budget -= placed
        return placed == count

    def _bounded(self, entry: WaitlistEntry) -> QueuedJob:
        return self._waitlist.node_quotas.bounded(entry.queued, entry.pending)

    def _set_aside_infeasible(self, fx: Effects) -> None:
        """Clear the front of the queue of jobs that fit on no node, so that they do not count as waiting."""
        while self._waitlist.queue and self._budget > 0:
            entry = self._waitlist.first()
            if entry.queued.key in self._heads or not self._set_aside(fx, entry):
                return

    def _set_aside(self, fx: Effects, entry: WaitlistEntry) -> bool:
        """If a job is over quota or would not fit in an empty cluster, take it out of the queue and return True."""
        if self._mark_over_quota(fx, entry):
            return True
        if self._plan.is_feasible(entry.queued.eq_class):
            return False
        self._waitlist.mark_unschedulable(entry.queued.key)
        self._budget -= 1
        return True

    def _mark_over_quota(self, fx: Effects, entry: WaitlistEntry) -> bool:
        """If one of a job's quotas is exhausted, take the job out of the queue, notify its home and return True."""
        over_quota = self._waitlist.mark_over_quota(entry)
        if over_quota:
            self._send_status(fx, entry)
        return over_quota

    # --- Reservations

    def _reserve(self, fx: Effects) -> None:
        """Plan the reservations, and preempt lower-tier tasks for the jobs that need it and may do so."""
        self._refresh(fx)  # The placements may have moved the reservations.
        preemptors = self._heads | self._followers()
        jobs = self._to_reserve(preemptors)
        self._plan.reserve(fx.now, jobs)
        for key, queued in preemptors.items():
            if queued.eq_class.victims and key in self._plan.reservations:
                entry = self._waitlist.entry(key)
                if self._preemption.try_preempt(
                    fx, self._bounded(entry), entry.remaining, self._plan.reservations[key].due_s
                ):
                    self._send_status(fx, entry)
                    self._plan.reserve(fx.now, jobs)
        overtaking = self._preemptive_backfill.try_preempt(fx, preemptors)
        if overtaking is not None:
            self._send_status(fx, overtaking)
            self._plan.reserve(fx.now, self._to_reserve(preemptors))

    def _followers(self) -> dict[int, QueuedJob]:
        awaiting = self._preemption.awaiting_victims()
        if not awaiting:
            return {}
        followers = find_followers(self._waitlist, self._plan.scopes, self._settings, awaiting)
        return {queued.key: queued for queued in followers}

    def _to_reserve(self, preemptors: Iterable[int]) -> list[QueuedJob]:
        queue = self._waitlist.queue
        # Without a hold, a worker's replacement would take the capacity that it has freed.
        keys = {*preemptors, *self._yields.pinned, *self._rooms.pinned, *self._preemptive_backfill.keys_to_reserve()}
        if self._config.queue_policy != "easy":
            keys.update(queue.first(self._config.reservations_max))
        return sorted((self._waitlist.entry(key).queued for key in keys if key in queue), key=attrgetter("rank"))

    def _home_of(self, job_id: int) -> tuple[str, int]:
        entry = self._waitlist.entries[job_id]
        return entry.home, entry.pending.attempt

    # --- Backfill

    def _backfill(self, fx: Effects) -> bool:
        """Start lower-ranked jobs that do not delay reserved ones. Return whether any remain for the next pass."""
        queue = self._waitlist.queue
        if not self._plan.free_nodes or not queue.has_active:
            return False
        queue.begin_pass(SKIPS_PER_TRY * TRIES_PER_PASS)
        for _ in range(TRIES_PER_PASS):
            if self._must_repeat:
                break
            key = queue.next_active(self._plan.largest_free)
            if key is None:
                break
            entry = self._waitlist.entry(key)
            if self._mark_over_quota(fx, entry):
                queue.activate(entry.queued.eq_class)
                continue
            count = min(self._config.order_batch, self._waitlist.units_left(entry))
            placements = self._plan.place(self._bounded(entry), count, fx.now)
            if self._issue(fx, entry, placements, is_backfill=True):
                queue.activate(entry.queued.eq_class)
        return queue.has_active

    # --- Directives

    def _issue(self, fx: Effects, entry: WaitlistEntry, placements: dict[str, int], *, is_backfill: bool) -> int:
        """Send the job's home directives for these placements. Return the number of tasks, where a gang counts as 1."""
        if not placements:
            return 0
        reason = self._reason(entry, placements, is_backfill=is_backfill)
        if entry.queued.eq_class.nodes:
            self._issue_gang(fx, entry, placements, reason + self._view.describe_headroom(placements))
            placed = 1
        else:
            for node, count in placements.items():
                self._issue_tasks(fx, entry, node, count, reason + self._view.describe_headroom((node,)))
            placed = sum(placements.values())
        self._on_placed(fx, entry)
        return placed

    def _on_placed(self, fx: Effects, entry: WaitlistEntry) -> None:
        """Pass a placed job's nodes and licences on to the next heads, before any other job can take them."""
        for option in self._waitlist.entries_of(entry.queued.job):
            self._plan.drop(option.queued.key)
            self._rooms.release(option.queued.key)
            if option.queued.key in self._heads:
                self._must_repeat = True
        needs_licence = entry.queued.key in self._waitlist.licences
        self._waitlist.on_placed(entry)
        if needs_licence:
            self._plan_licences(fx)
            if self._waitlist.over_quota.is_blocking_relaxed:
                self._must_repeat = True

    def _reason(self, entry: WaitlistEntry, placements: dict[str, int], *, is_backfill: bool) -> str:
        """Return the explanation of a placement. It is empty unless the job has a single waiting task or is a gang."""
        job, _, eq_class, images, _ = entry.queued
        if entry.pending.wanted != 1:
            return ""
        if eq_class.search:
            return ""  # The next best nodes for its smallest share would explain nothing.
        usable = self._plan.usable if is_backfill or eq_class.nodes else None
        runners_up = self._view.runners_up(eq_class.amount, eq_class.constraints, job, images, placements, usable)
        if is_backfill:
            overtaken_job = self._plan.first_waiting_for(placements, entry.queued)
            if overtaken_job is not None:
                return backfilled_past(overtaken_job, runners_up)
        return chosen_by_policy(self._view.policy, runners_up, eq_class.constraints, has_stages=self._view.has_stages)

    def _issue_tasks(self, fx: Effects, entry: WaitlistEntry, node: str, count: int, reason: str) -> None:
        job, rank, eq_class, *_ = entry.queued
        directive_id = self._directives.issue(
            fx,
            job,
            units=count,
            requests={node: eq_class.amount},
            placements={node: count},
            estimate_s=eq_class.estimate_s,
            tags=entry.pending.tags,
        )
        self._record_directive(entry, directive_id, count, (node,))
        message = PlaceTasks(
            epoch=self._directives.epoch,
            directive_id=directive_id,
            job=job,
            node=node,
            count=count,
            rank=rank.wire_form,
            reason=reason,
            partition=entry.pending.partition,
        )
        self._directives.send(directive_id, entry.home, message)

    def _issue_gang(self, fx: Effects, entry: WaitlistEntry, placements: dict[str, int], reason: str) -> None:
        job, rank, eq_class, *_ = entry.queued
        tasks = dict.fromkeys(placements, entry.pending.per_node)
        shares = {}
        if search := eq_class.search:
            shares = search.shape.shares_on({name: self._plan.usable[name] for name in placements})
            layout = search.shape.layout(shares)
            tasks = {share.node: share.containers for share in layout}
            requests = {share.node: share.request for share in layout}
        elif eq_class.members:
            requests = eq_class.amounts_on(tasks)
        else:
            requests = dict.fromkeys(tasks, entry.pending.request)
        directive_id = self._directives.issue(
            fx,
            job,
            units=1,
            requests=requests,
            placements=tasks,
            estimate_s=eq_class.estimate_s,
            tags=entry.pending.tags,
        )
        self._record_directive(entry, directive_id, units=1, nodes=tuple(placements))
        self._waitlist.node_quotas.on_placed(entry.pending, directive_id, len(tasks))
        message = PlaceGang(
            epoch=self._directives.epoch,
            directive_id=directive_id,
            job=job,
            nodes=tuple(tasks),
            shares=tuple(shares.values()),
            rank=rank.wire_form,
            reason=reason,
            partition=entry.pending.partition,
        )
        self._directives.send(directive_id, entry.home, message)

    def _record_directive(self, entry: WaitlistEntry, number: int, units: int, nodes: tuple[str, ...]) -> None:
        """Record that the placement directive `number` places `units` of a job's tasks, where a gang counts as 1.

        Capacity is no longer held, and tasks are no longer preempted, for the job on `nodes`.
        """
        entry.directives[number] = units
        eq_class = entry.queued.eq_class
        surplus = surplus_bytes(eq_class.constraints, eq_class.amount.memory_bytes)
        for node in nodes:
            if surplus:
                self._directives.add_surplus(number, node, surplus * units)
            self._holds.started(entry.queued.job, node)
            self._preemption.on_placed(entry.queued.job, node)
