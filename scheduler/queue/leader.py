"""The queue leader role, which maintains one order for the waiting jobs of all homes.

The live node with the lowest number is the leader. It starts with an epoch above any that it has seen. An epoch encodes
the node number and the agent's start time, so epochs are never reused, even after the loss of a ledger.

The queue is soft state. A new leader rebuilds it from the homes' reports of waiting jobs, and from the reports that
nodes push on every admission and release. Safety never depends on the leader.

This module decides when a scheduling pass runs, and `scheduling_pass.py` decides what it places.
"""

from collections.abc import Mapping
from math import inf

from scheduler.core.effects import Effects
from scheduler.core.records import put_meta_number
from scheduler.model.actions import Publish
from scheduler.model.config import SETTLE_S
from scheduler.model.gossip import LeaderStatus, encode_gossip
from scheduler.model.messages import (
    DirectiveDeclined,
    DirectiveProcessed,
    Draws,
    GangMemberEnded,
    HoldAck,
    PendingJob,
    PendingJobStatus,
    PoolWorkers,
    PreemptResponse,
    QuotaTaskEnded,
    QuotaUsage,
    QuotaUsageAck,
    SyncDone,
    SyncRequest,
    UsageCharges,
)
from scheduler.queue.awaited_homes import AwaitedHomes
from scheduler.queue.backfill import BackfillPlan
from scheduler.queue.ending_gangs import EndingGangs
from scheduler.queue.holds import HoldSender
from scheduler.queue.placement_directives import PlacementDirectives
from scheduler.queue.preemption import PreemptionPlanner
from scheduler.queue.quota_returns import QuotaReturns
from scheduler.queue.rank import job_of
from scheduler.queue.releases import ReleaseEstimates
from scheduler.queue.reservation import NodeReservation
from scheduler.queue.rooms import RoomHolds
from scheduler.queue.scheduling_pass import SchedulingPass
from scheduler.queue.scopes import NodeSet
from scheduler.queue.waitlist import Waitlist, WaitlistEntry
from scheduler.queue.yielding import YieldPlanner
from scheduler.settings.shared import Component, Shared

ELECTION_DELAY_S = 0.5
"""How long a node must have the lowest number before it becomes the leader.

A shorter delay causes more short-lived leaders.
"""

POSITIONS_SENT_MAX = 100
NODE_NUMBER_RADIX = 100_000
"""A bound above all node numbers. The last digits of an epoch are its leader's node number."""
EPOCH_RADIX = 1_000_000 * NODE_NUMBER_RADIX
"""The number of distinct (agent start time, node number) values that an epoch can encode."""
ABSENT_HOMES = ""
"""The name under which the usage of all homes that do not report is counted."""
RERANK = ("rerank", None)
RERANK_PAUSE_S = 0.005
START_MOVED_S = 2.0
"""A job's expected start time is resent to its home only if it has moved by at least this much."""


class QueueLeader(Component):
    """The state machine of the queue leader role. It is idle while another node is the leader."""

    def __init__(self, shared: Shared, releases: ReleaseEstimates) -> None:
        super().__init__(shared)
        self._epoch_suffix = (shared.boot_epoch * NODE_NUMBER_RADIX + shared.number) % EPOCH_RADIX
        self.plan = BackfillPlan(shared.view, releases, is_conservative=shared.config.queue_policy == "conservative")
        self.waitlist = Waitlist(shared, self.plan.is_feasible, self.plan.scopes.scope)
        self.directives = PlacementDirectives(shared)
        self._holds = HoldSender(shared, self.directives.numbers)
        self.preemption = PreemptionPlanner(shared, self.plan, self.directives)
        self._yields = YieldPlanner(shared, self.waitlist, self.plan, self.preemption, self.on_preemption_retry_timer)
        self.rooms = RoomHolds(shared, self.waitlist, self.plan, self.on_preemption_retry_timer)
        self._pass = SchedulingPass(
            shared=shared,
            waitlist=self.waitlist,
            plan=self.plan,
            directives=self.directives,
            holds=self._holds,
            preemption=self.preemption,
            yields=self._yields,
            rooms=self.rooms,
            send_status=self._send_status,
        )
        self._seen_leader = shared.view.leader
        self._unsynced: dict[str, None] = {}
        self._sync_requests = self._retransmitter("sync_requests", self._send_sync_requests)
        self._changed = False
        self._pass_scheduled = False
        self._ending_gangs = EndingGangs(shared.config.gather_s)
        self.quota_returns = QuotaReturns(shared, self.waitlist)
        self._seen_version = -1
        self._published: LeaderStatus | None = None
        self._positions_due: list[int] = []
        self.reported_homes: set[str] = set()
        """The homes whose usage this leader has received, even if they have failed since."""
        self._awaited = AwaitedHomes(shared.view, shared.config.left_grace_s)
        self.leading = False
        self.epoch = 0
        self.epoch_seen = 0
        self._timers.handle(election=self.on_election_timer, sync_timeout=self.on_sync_timeout)
        self._timers.handle(directive_timeout=self.on_directive_timeout, hold_renewal=self.on_hold_renewal_timer)
        self._timers.handle(publish=self.on_publish_timer, preemption_retry=self.on_preemption_retry_timer)
        self._timers.handle(rerank=lambda _fx: None)  # `flush` does the work.
        self._timers.handle(scheduling_pass=self.on_pass_timer, awaited_homes=self._check_reports)

    def position(self, job_id: int) -> int:
        """Return a job's position in the queue, where 0 is the head, or -1 if the job is not queued."""
        return self.waitlist.queue.position(job_id)

    def node_set(self, names: list[str]) -> NodeSet:
        return self.plan.scopes.set_of(names)

    def _is_uncontested(self, entry: WaitlistEntry) -> bool:
        """Return whether a service would get the capacity that its old instance frees, despite the jobs ahead.

        Scopes cannot decide this, because they omit the nodes that services fill.
        """
        queued = entry.queued
        if queued.eq_class.estimate_s < inf or self._config.queue_policy == "fcfs":
            return False
        if queued.key not in self.waitlist.queue or queued.key in self.waitlist.licences:
            return False
        scopes = self.plan.scopes
        nodes = scopes.permitted(queued.eq_class.constraints)
        ahead = self.waitlist.queue.constraints_ahead_of(queued.rank)
        return bool(nodes) and not any(scopes.permitted(constraints) & nodes for constraints in ahead)

    def _start_s(self, job_id: int) -> float:
        start_s = self.preemption.expected_start_s(job_id)
        for entry in self.waitlist.entries_of(job_id):
            start_s = min(start_s, self.plan.planned_start_s(entry.queued.key))
        return start_s

    def _is_head(self, job_id: int) -> bool:
        return any(entry.queued.key in self.plan.reservations for entry in self.waitlist.entries_of(job_id))

    def expected_starts_s(self) -> dict[int, float]:
        """Return the expected start time of each job that has a reservation."""
        planned = ((job_id, self._start_s(job_id)) for job_id in map(job_of, self.plan.reservations))
        return {job_id: due_s for job_id, due_s in planned if due_s < inf}

    def holds_on(self, node: str) -> tuple[NodeReservation, ...]:
        """Return the capacity that is reserved for waiting jobs on a node."""
        return tuple(self.plan.holds.get(node, ()))

    @property
    def knows_queue(self) -> bool:
        """Whether this node is the leader, and has collected the waiting jobs from the home nodes."""
        return self.leading and not self._unsynced

    @property
    def is_idle(self) -> bool:
        """Whether changes in free capacity need no reaction, because this node is not the leader or no job is
        waiting.
        """
        if self._seen_leader != self._view.leader:
            return False
        if not self.leading:
            return True
        if self._changed or self._pass_scheduled or self._unsynced or self.waitlist.shares.stale:
            return False
        return self._pass.is_idle

    # --- Election

    def start(self, fx: Effects) -> None:
        self._timers.set(("election", None), fx.now + ELECTION_DELAY_S)

    def on_members(self, fx: Effects) -> None:
        """Start an election or step down after a membership change."""
        if self._view.leader != self._me:
            self._timers.cancel(("election", None))
            if self.leading:
                self._step_down()
        elif not self.leading:
            self._timers.set_if_unset(("election", None), fx.now + ELECTION_DELAY_S)
        self._changed = True

    def on_home_up(self, fx: Effects, home: str) -> None:
        """Request the waiting jobs of a home that has become reachable."""
        self._awaited.on_up(home)
        if self.leading:
            self.waitlist.quotas.on_up(home)
            self._sync_requests.send(home, self.epoch)

    def on_home_unreachable(self, fx: Effects, home: str) -> None:
        """Remove the jobs of an unreachable home, so that they do not block other jobs."""
        self._awaited.on_unreachable(fx.now, home)
        self._unsynced.pop(home, None)
        self.directives.on_home_unreachable(home)
        self._sync_requests.forget(home)
        for job_id in self.waitlist.of_home(home):
            self._remove(job_id)
        self.waitlist.forget_clocks(home)

    def on_epoch(self, fx: Effects, epoch: int) -> None:
        """Record the leadership epoch that another node reports.

        If this node is the queue leader and its own epoch is lower, it starts a new epoch above the reported one.
        """
        self.epoch_seen = max(self.epoch_seen, epoch)
        if self.leading and self.epoch_seen > self.epoch:
            self._begin_epoch(fx)

    def on_election_timer(self, fx: Effects) -> None:
        """Become the queue leader if this node still has the lowest node number after the election delay."""
        if self._view.leader == self._me and not self.leading:
            self.leading = True
            self._begin_epoch(fx)

    def on_sync_timeout(self, fx: Effects) -> None:
        """Let a new queue leader schedule without the homes that have not sent their waiting jobs in time."""
        self._unsynced.clear()
        self._changed = True

    def _begin_epoch(self, fx: Effects) -> None:
        """Start a new term (epoch) as queue leader, with a higher number than any seen so far.

        The queue is cleared, and all live home nodes are requested to send their waiting jobs.
        """
        self._clear()
        self.epoch = (self.epoch_seen // EPOCH_RADIX + 1) * EPOCH_RADIX + self._epoch_suffix
        self.epoch_seen = self.directives.epoch = self._holds.epoch = self.epoch
        put_meta_number(fx, "epoch", self.epoch)
        self._unsynced = {node.name: None for node in self._view.nodes() if node.alive}
        for home in self._unsynced:
            self._sync_requests.send(home, self.epoch)
        self._timers.set(("sync_timeout", None), fx.now + SETTLE_S)
        self._published = None
        self._awaited.begin(fx.now)
        self.waitlist.quotas.is_complete = False

    def _check_reports(self, fx: Effects) -> None:
        """Release the jobs with quotas once no home's usage is unknown."""
        until_s = self._awaited.until_s(fx.now)
        if until_s > fx.now:
            self._timers.set(("awaited_homes", None), until_s)
        elif not self.waitlist.quotas.is_complete:
            self._timers.cancel(("awaited_homes", None))
            self.waitlist.quotas.is_complete = True
            self._changed = True
            self.waitlist.over_quota.recheck_all()

    def _step_down(self) -> None:
        self.leading = False
        self._clear()
        for kind in ("sync_timeout", "publish", "hold_renewal", "awaited_homes"):
            self._timers.cancel((kind, None))

    def _clear(self) -> None:
        self._timers.cancel(("scheduling_pass", None))
        self._pass_scheduled = False
        self._ending_gangs.clear()
        self.directives.clear()
        self.waitlist.clear()
        self.preemption.clear()
        self._yields.clear()
        self.rooms.clear()
        self.plan.clear()
        self._pass.clear()
        self._holds.clear()
        self.reported_homes.clear()
        self._unsynced.clear()
        for node in self._view.nodes():
            self._sync_requests.forget(node.name)

    # --- Reports from homes and nodes

    def on_pending_job(self, fx: Effects, home: str, pending: PendingJob) -> None:
        """Handle a home's report of a waiting job. A report that is older than the stored one is ignored."""
        if not self.leading or not self._view.alive(home):
            return
        entry = self.waitlist.entries.get(pending.job)
        if entry is None or (pending.boot_epoch, pending.version) >= (entry.pending.boot_epoch, entry.pending.version):
            if entry is not None and entry.pending.partition != pending.partition:
                self.preemption.forget(pending.job)
            if pending.wanted > 0:
                for number in self.waitlist.enter(fx.now, home, pending, self.epoch):
                    self.directives.acknowledge(home, number)
            else:
                self._remove(pending.job)
            self._changed = True
        self._send_pending_status(fx, home, pending)

    def _remove(self, job_id: int) -> None:
        for option in self.waitlist.entries_of(job_id):
            self.plan.drop(option.queued.key)
        entry = self.waitlist.remove(job_id)
        if entry is not None:
            for number in entry.directives:
                self.directives.acknowledge(entry.home, number)
            self.preemption.forget(job_id)

    def _send_status(self, fx: Effects, entry: WaitlistEntry) -> None:
        self._send_pending_status(fx, entry.home, entry.pending)

    def _send_pending_status(self, fx: Effects, home: str, pending: PendingJob) -> None:
        job = pending.job
        position = self.position(pending.job)
        start_s = self._start_s(pending.job)
        quota, dimension = self.waitlist.limit_of(job)
        if entry := self.waitlist.entries.get(job):
            entry.position_sent = position
            entry.limit_sent = quota, dimension
            entry.start_sent_s = start_s
            entry.uncontested_sent = self._is_uncontested(entry)
            entry.head_sent = self._is_head(job)
        status = PendingJobStatus(
            job=job,
            boot_epoch=pending.boot_epoch,
            version=pending.version,
            position=position,
            waiting=self.waitlist.waiting,
            quota=quota,
            preempting_nodes=self.preemption.preempting_node_count(job),
            start_in_s=max(0.0, start_s - fx.now) if start_s < inf else -1.0,
            quota_dimension=dimension,
            is_uncontested=entry is not None and entry.uncontested_sent,
            is_head=entry is not None and entry.head_sent,
        )
        fx.send(home, status)

    def on_forgotten(self, home: str) -> None:
        """Discard the usage that a home has reported, because the home or its ledger is permanently gone."""
        self.waitlist.quotas.on_forgotten(home)
        if self.leading:
            self.waitlist.shares.on_usage_charges(home, ())
        self.reported_homes.discard(home)
        self._awaited.on_reported(home)
        self._changed = True

    def set_absent_usage(self, spent: Draws, charges_s: Mapping[tuple[str, str], float]) -> None:
        """Count the spent budgets and the fair-share usage of the homes that do not report."""
        self.waitlist.quotas.replace_usage(ABSENT_HOMES, spent)
        self.waitlist.shares.on_usage_charges(
            ABSENT_HOMES, tuple((*key, charge_s) for key, charge_s in charges_s.items())
        )
        self._changed = True

    def on_quota_usage(self, fx: Effects, home: str, usage: QuotaUsage) -> None:
        """Record a home's quota usage. A report from before the home's current boot is ignored."""
        if self.leading and self._view.alive(home) and usage.boot_epoch >= self._view.boot_epoch(home):
            self.waitlist.quotas.on_quota_usage(home, usage, fx.now)
            fx.send(home, QuotaUsageAck(usage.quota, usage.version))
            self._changed = True

    def on_settings(self) -> None:
        """Apply changed quota limits and rank weights."""
        self.waitlist.over_quota.recheck_all()
        self.waitlist.shares.on_settings()
        self._changed = True

    def on_sync_done(self, home: str, done: SyncDone) -> None:
        self._sync_requests.acknowledge(home, done.epoch)
        if self.leading and done.epoch == self.epoch:
            self._awaited.on_reported(home, done.homes)
            self._unsynced.pop(home, None)
            self.waitlist.quotas.on_sync_done(home)
            self.reported_homes.add(home)
            self._changed = True

    def on_directive_declined(self, declined: DirectiveDeclined) -> None:
        if self.leading and declined.epoch == self.epoch:
            self.directives.declined(declined.directive_id, declined.count)
            self._changed = True

    def on_directive_processed(self, fx: Effects, node: str, response: DirectiveProcessed) -> None:
        """Stop counting placed tasks as in flight, because the node has admitted or refused them.

        The node's preceding report includes their resources.
        """
        if self.leading and response.epoch == self.epoch:
            self.directives.record_response(fx.now, response.directive_id)
            self.directives.on_processed(response.directive_id, node, response.count)
            self._changed = True

    def on_task_ended(self, fx: Effects, node: str, ended: GangMemberEnded | QuotaTaskEnded) -> None:
        """Record an exit whose capacity must wait for the task's quotas, or for the other members of its gang."""
        if not self.leading or not self.waitlist.queue:
            return
        if isinstance(ended, QuotaTaskEnded):
            self.quota_returns.on_ended(node, ended)
            return
        self._ending_gangs.member_ended(fx.now, ended)
        if self._pass_scheduled and not self._ending_gangs.should_wait(fx.now):
            self._timers.cancel(("scheduling_pass", None))
            self.on_pass_timer(fx)

    def on_directive_timeout(self, fx: Effects, number: int) -> None:
        """Expire a placement directive that had no effect, so that its tasks and capacity can be scheduled again."""
        directive = self.directives.expire(number)
        if directive is None:
            return
        entry = self.waitlist.entries.get(directive.job)
        if entry is not None and entry.directives.pop(number, None) is not None:
            self.waitlist.update_queue(directive.job)
        self._changed = True

    def on_hold_ack(self, node: str, ack: HoldAck) -> None:
        self._holds.on_hold_ack(node, ack)

    def on_hold_renewal_timer(self, fx: Effects) -> None:
        """Resend the capacity holds for waiting jobs to their nodes before the holds expire."""
        if self.leading:
            self._holds.renew(fx, self.plan.holds)

    def flush(self, fx: Effects) -> None:
        """Finish an event: run a scheduling pass if one is due, send pending messages and publish the queue length."""
        if self._seen_leader != self._view.leader:  # A report can also change the leader.
            self._seen_leader = self._view.leader
            self.on_members(fx)
        if not self.leading:
            return
        self._rerank(fx)
        self.quota_returns.withhold(fx.now)
        if self._changed and not (self._unsynced or self.waitlist.quotas.is_complete):
            self._check_reports(fx)
        # Tasks that this node just admitted are counted twice until its response to itself arrives in the next event.
        if not self._unsynced and not self._pass_scheduled and not fx.has_items_for(self._me):
            self._run_or_wait(fx)
        self._holds.flush(fx)
        self.preemption.flush(fx)
        self.directives.flush(fx)
        self._sync_requests.flush(fx)
        self._publish(fx)

    def _rerank(self, fx: Effects) -> None:
        """Re-rank the next batch of jobs whose fair share changed. Batching keeps the agent responsive."""
        if self.waitlist.shares.stale and self._timers.due_s(RERANK) is None:
            if self.waitlist.rerank_batch():
                self._changed = True
            if self.waitlist.shares.stale:
                self._timers.set(RERANK, fx.now + RERANK_PAUSE_S)

    def _run_or_wait(self, fx: Effects) -> None:
        """Run a scheduling pass if the queue or the cluster has changed.

        While a gang is finishing, the pass is delayed until all of its nodes have reported the freed capacity.
        """
        view_changed = self._seen_version != self._view.version
        if view_changed and self.waitlist.queue and self._ending_gangs.should_wait(fx.now):
            self._schedule_pass(self._ending_gangs.until_s)
        elif view_changed or self._changed:
            self._changed = False
            if self._pass.run(fx):
                self._schedule_pass(fx.now)
            self._seen_version = self._view.version

    def _schedule_pass(self, at_s: float) -> None:
        self._pass_scheduled = True
        self._timers.set(("scheduling_pass", None), at_s)

    def on_usage_charges(self, home: str, usage: UsageCharges) -> None:
        """Record a home's recent usage. Jobs whose fair-share factor changes are re-ranked later."""
        if not self.leading or not self._view.alive(home):
            return
        self.waitlist.shares.on_usage_charges(home, usage.charges)

    def on_preempt_response(self, fx: Effects, node: str, response: PreemptResponse) -> None:
        """Handle a node's response to a preemption request.

        If it cannot free enough, the next pass tries other nodes.
        """
        if self.leading and response.epoch == self.epoch:
            self.preemption.on_preempt_response(fx, node, response)
            self._changed = self._changed or not response.enough

    def on_pool_workers(self, fx: Effects, node: str, report: PoolWorkers) -> None:
        if self.leading:
            self._yields.on_pool_workers(fx, node, report)

    # --- Publishing

    @property
    def status(self) -> LeaderStatus:
        entries = self.waitlist.entries
        waiting = self.waitlist.waiting
        only_job = next(iter(entries)) if waiting == len(entries) == 1 else 0
        return LeaderStatus(self.epoch, waiting, only_job)

    @staticmethod
    def _send_sync_requests(fx: Effects, home: str, epochs: list[int]) -> None:
        fx.send(home, SyncRequest(max(epochs)))

    def on_pass_timer(self, fx: Effects) -> None:
        """Resume a scheduling pass that hit its work limit, or that was delayed for a finishing gang."""
        self._changed = True
        self._pass_scheduled = False

    def on_preemption_retry_timer(self, fx: Effects) -> None:
        """Trigger a pass to check again whether tasks can be preempted for a waiting higher-tier job."""
        self._changed = True

    def on_publish_timer(self, fx: Effects) -> None:
        """Gossip the queue length, and send the homes their jobs' positions."""
        self._send_positions(fx)
        if self._published != self.status:
            self._send_waiting(fx)

    def _publish(self, fx: Effects) -> None:
        """Gossip the leader's epoch and queue length, once all home nodes have sent their waiting jobs.

        A change between an empty and a non-empty queue is published immediately, because homes may place tasks
        themselves only while the queue is empty. Other changes of the length are rate limited.
        """
        if self._unsynced:
            return
        if self._has_urgent_update():
            self._send_waiting(fx)
        if self._timers.due_s(("publish", None)) is None and (self.waitlist.waiting or self.waitlist.over_quota):
            self._timers.set(("publish", None), fx.now + self._config.leader_publish_s)

    def _has_urgent_update(self) -> bool:
        """Return whether the leader's status must be gossiped immediately.

        That is the case if a new leadership epoch has begun, or if the queue has become empty or non-empty. It is also
        the case if a job no longer waits alone, because its home must then stop its extended ranges.
        """
        old = self._published
        if old is None or old.epoch != self.epoch or bool(old.waiting) != bool(self.waitlist.waiting):
            return True
        return bool(old.sole_job) and self.status.has_rival_for(old.sole_job)

    def _send_waiting(self, fx: Effects) -> None:
        is_routine = not self._has_urgent_update()
        self._published = self.status
        fx.act(Publish("leader", encode_gossip(self._published), is_routine))

    def _send_positions(self, fx: Effects) -> None:
        """Send home nodes the queue positions of their jobs, where these have changed.

        To bound the message rate, each call covers the first `POSITIONS_SENT_MAX` jobs, the jobs with reservations, and
        one batch of the others.
        """
        if not self._positions_due:
            self._positions_due = list(self.waitlist.entries)
        due = self._positions_due
        keys = (*self.waitlist.queue.first(POSITIONS_SENT_MAX), *self.plan.reservations, *due[-POSITIONS_SENT_MAX:])
        for job_id in dict.fromkeys(map(job_of, keys)):
            entry = self.waitlist.entries.get(job_id)
            if entry is None:
                continue
            start_s = self._start_s(job_id)
            start_changed = start_s != entry.start_sent_s and not abs(start_s - entry.start_sent_s) < START_MOVED_S
            status = self.position(job_id), self.waitlist.limit_of(job_id), self._is_uncontested(entry)
            plan_changed = start_changed or entry.head_sent != self._is_head(job_id)
            if plan_changed or status != (entry.position_sent, entry.limit_sent, entry.uncontested_sent):
                self._send_status(fx, entry)
        del due[-POSITIONS_SENT_MAX:]
