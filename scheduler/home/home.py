"""The home role: accept jobs, get their tasks placed, and own their records.

While no job is waiting, the home places a new job itself (`fast_path.py`). Tasks that do not fit, or that a node
refuses, go to the queue leader. The home maintains these invariants:

- Only the home writes the records of the jobs that were submitted to it.
- An attempt is durable before any node receives a request for it, so a crash cannot lose an attempt.
- Attempts are numbered from 1, and the numbers are never reused.
- Only the result of a task's latest attempt counts, and only while that attempt is live.

`intake.py` handles submissions, and `node_responses.py` handles the responses of nodes. All components change tasks
through `task_actions.py`.
"""

from collections.abc import Callable
from math import inf

import msgspec

from scheduler.core.effects import Effects
from scheduler.core.records import (
    META,
    Rows,
    delete_task,
    put_job,
    put_task,
    read_tasks_by_job,
)
from scheduler.home import archived, deadlines
from scheduler.home.archived import FinishedJob, JobsArchived, JobsRecalled
from scheduler.home.attempts import AdmitOptions, Attempts
from scheduler.home.broken_nodes import BrokenNodes
from scheduler.home.budget_limits import is_too_short
from scheduler.home.eligibility import MAY_RUN_ELSEWHERE, Eligibility
from scheduler.home.fast_path import FastPath
from scheduler.home.gangs import Gangs
from scheduler.home.handover import Handovers
from scheduler.home.intake import Intake
from scheduler.home.job_ids import JobIds
from scheduler.home.job_table import JobTable
from scheduler.home.jobs import Job
from scheduler.home.known_homes import KnownHomes
from scheduler.home.leases import LeaseGranter
from scheduler.home.lifecycle import Phase, Transition, phase_of
from scheduler.home.meters import Meters
from scheduler.home.missing_attempts import MissingAttempts
from scheduler.home.node_losses import NodeLosses
from scheduler.home.node_responses import NodeResponses
from scheduler.home.notices import cancellation_text, notify_job
from scheduler.home.partition_choice import move
from scheduler.home.queue_client import QueueClient
from scheduler.home.quota_reporter import QuotaReporter
from scheduler.home.requeue import Requeues
from scheduler.home.reruns import superseded_tasks
from scheduler.home.reserved_nodes import ReservedNodes
from scheduler.home.restart_policy import RestartPolicy
from scheduler.home.retention import JobRetention
from scheduler.home.task_actions import TaskActions
from scheduler.home.task_ranges import HomeRanges
from scheduler.home.topology_spread import TopologySpread
from scheduler.home.topology_waits import TopologyWaits
from scheduler.home.unfit_nodes import UnfitNodes
from scheduler.home.update_policy import permitted_update
from scheduler.home.updates import JobUpdates
from scheduler.home.usage import UsageCounters
from scheduler.home.user_holds import check_range_count
from scheduler.home.volume_moves import VolumeMoves
from scheduler.home.write_leases import WriteLeases
from scheduler.model.errors import JobBusy, UnknownJob
from scheduler.model.events import (
    BeginTimeline,
    CancelJob,
    HoldJob,
    ReleaseJob,
    RemovedHomeStatuses,
    SubmitJobs,
    UpdateJob,
    WithdrawJobs,
)
from scheduler.model.job import JobSpec, OnLost
from scheduler.model.messages import (
    LeaseRequest,
    PlaceGang,
    PlaceTasks,
    SingletonQuery,
    SingletonResponse,
    TermsRequest,
    WatchedJobStatus,
)
from scheduler.model.notice import NoticeKind
from scheduler.model.ranges import Ranges, union_ranges
from scheduler.model.reasons import MISSED_DEADLINE
from scheduler.model.service import check_no_time_limit
from scheduler.model.task import AllocationId
from scheduler.model.validate import validate
from scheduler.model.write_lease import POLL_S
from scheduler.settings.exclusive_jobs import ExclusiveJobs
from scheduler.settings.job_policy import check_volumes
from scheduler.settings.quotas import has_budgets
from scheduler.settings.shared import Component, Shared

RECALLED_S = 300.0
"""How long jobs that were read from the archive stay in memory."""
UPDATE_PAUSE_S = 1.0
"""How long an array places no tasks after an update had to wait for starting tasks. Clients retry sooner."""


class Home(Component):
    def __init__(self, shared: Shared, replace_job: Callable[[Effects, int], bool]) -> None:
        super().__init__(shared)
        self.jobs = self._jobs = jobs = JobTable()
        self._changed: dict[int, None] = {}
        self._retention = JobRetention(shared, self._jobs)
        self.job_ids = JobIds(shared.number)
        self.exclusive = exclusive = ExclusiveJobs(shared.view, shared.settings)
        self._exclusive_jobs: dict[int, Job] = {}
        self._capacity_version = -1
        self._budget_timed: set[int] = set()
        """The waiting jobs whose time limits follow a budget. They get another default if it is removed."""
        self.usage = UsageCounters(shared.wall, shared.settings)
        self.meters = Meters(shared, jobs, self.usage, exclusive)
        self.quotas = QuotaReporter(shared, self.usage, self.meters, exclusive)
        self.known_homes = KnownHomes(shared)
        self.eligibility = Eligibility(shared, jobs, self.known_homes, self._may_run)
        self.leases = LeaseGranter(shared)
        self.write_leases = WriteLeases(shared, lambda: self.leases.home_until_s)
        self.attempts = Attempts(shared, jobs, self.job_ids, self.write_leases)
        actions = self._task_actions = TaskActions(
            shared=shared,
            jobs=jobs,
            mark_changed=self._changed,
            attempts=self.attempts,
            job_ids=self.job_ids,
            leases=self.leases,
            write_leases=self.write_leases,
            meters=self.meters,
            on_final=lambda job, index: self.handovers.task_changed(job, index),
            may_keep_running=lambda node, id_: self.handovers.may_keep_running(node, id_),
        )
        self.batch_grace = actions.batch_grace
        self.queue_client = QueueClient(shared, jobs, self.quotas)
        self.gangs = Gangs(actions)
        self._missing = MissingAttempts(actions)
        self._unfit_nodes = UnfitNodes(shared.config, shared.timers)
        self._broken_nodes = BrokenNodes(actions)
        self._restarts = RestartPolicy(
            actions, self.gangs, self.leases, self._unfit_nodes, self._broken_nodes, self.eligibility
        )
        self.ranges = HomeRanges(actions, self._restarts, self.quotas)
        self.node_losses = NodeLosses(actions, self._restarts, self.ranges)
        self._fast_path = FastPath(actions, self.queue_client, self.quotas, self.gangs, self.ranges, self._broken_nodes)
        self.handovers: Handovers = Handovers(actions, self._fast_path)
        self.requeues = Requeues(actions, self.handovers, replace_job)
        self.reserved_nodes = ReservedNodes(actions, self.requeues, self._review_unfinished)
        self.updates = JobUpdates(shared, jobs, self.meters, self._replace_spec)
        self._topology_waits = TopologyWaits(shared, jobs, self._replace_spec)
        self.volume_moves = VolumeMoves(shared, jobs, self._replace_spec)
        self.intake = Intake(
            shared, jobs, self._changed, self.eligibility, self._fast_path, self.queue_client, self.job_ids, self.quotas
        )
        self.node_responses = NodeResponses(
            actions=actions,
            cancel=self._cancel,
            handovers=self.handovers,
            gangs=self.gangs,
            restarts=self._restarts,
            fast_path=self._fast_path,
            queue_client=self.queue_client,
            quotas=self.quotas,
            ranges=self.ranges,
            missing=self._missing,
        )
        self._register_callbacks()

    def _register_callbacks(self) -> None:
        self._job_policy.exclusive_demand = self.exclusive.demand
        self._job_policy.version = self._cluster_version
        self._timers.handle(response_timeout=self.node_responses.on_timeout)
        self._timers.handle(recalled=lambda _fx: self._jobs.discard_recalled())
        self._timers.handle(retry=self.on_retry_timer, eligibility=self.on_eligibility_timer)
        self._timers.handle(unfit_nodes=self.on_unfit_nodes_timer, singletons=self.on_singletons_timer)
        self._timers.handle(charges=self.send_charges, stopped=self._on_stop_timer)

    # --- Interface for the other components

    def job(self, job_id: int) -> Job:
        """Return one of this home's jobs. Raises UnknownJob."""
        job = self._jobs.get(job_id)
        if job is None:
            raise UnknownJob(f"Job {job_id} was not found on this node.")
        return job

    def set_parked(self, fx: Effects, job: Job, is_parked: bool) -> None:
        """Forbid or allow new attempts of a service's instance. A missing attempt can continue in either case."""
        if job.is_parked != is_parked:
            job.is_parked = is_parked
            self._on_reviewed(fx, self.eligibility.review(fx, job))

    def set_restart_node(self, job: Job, node: str) -> None:
        """Prefer a node for a job's next attempt. "" removes the preference."""
        if job.restart_node != node:
            job.restart_node = node
            if job.waiting:
                job.resend_to_leader()
                self._changed[job.id] = None

    def restore(self, fx: Effects, rows: Rows, unix_s: float) -> None:
        """Load the jobs from the ledger, resynchronize live attempts with their nodes, and delete the task rows of
        dropped jobs.
        """
        self.known_homes.restore(fx, rows)
        self.write_leases.restore(rows)
        self._timers.set(("charges", None), fx.now + self._config.usage_interval_s)
        self._jobs.archived = archived.read_spans(rows)
        self.intake.restore(fx, rows, unix_s)
        self.usage.restore(fx, rows, self._jobs)
        self.quotas.recount_budgets()
        for job_id, records in read_tasks_by_job(rows):
            if job_id in self._jobs:
                self._jobs[job_id].load_tasks(records)
                self._task_actions.resume_stops(fx, self._jobs[job_id])
            else:
                for index in records:
                    delete_task(fx, job_id, index)
        self.meters.restore(fx, rows)
        self.ranges.restore(fx, rows)
        for job_id in sorted(self._jobs):
            self._resume(fx, self._jobs[job_id])
        self.reserved_nodes.reconcile(fx)

    def _resume(self, fx: Effects, job: Job) -> None:
        job.resume()
        self.eligibility.enter(fx, job)
        self._changed[job.id] = None
        for index in job.live:
            record = job.tasks[index]
            id_ = AllocationId(job.id, index, record.attempt)
            self.attempts.rebind(fx, id_, record.node)
            self.leases.assume_granted(fx.now, id_)
            if record.leaving:
                self.attempts.stop(record.node, id_)
            self._task_actions.start_grace_if_unreachable(fx, record.node)

    def on_begin_timeline(self, fx: Effects, event: BeginTimeline) -> None:
        """Issue job IDs from a new span (a timeline), so that IDs which the ledger may have lost are not reused.

        Unless this is the home's first timeline, the ledger may also lack records of attempts. Incomplete gangs are
        then requeued or cancelled, and jobs that must not run twice are prevented from starting again too early.
        """
        self.job_ids.begin_timeline(fx, event)
        if event.first == 1:
            return
        known = frozenset(self._jobs)
        began_s = fx.now

        def safe_start_s(job: Job) -> float:
            if job.id not in known:
                return -inf
            return self.leases.all_expired_at_s(began_s, job.spec.stop_grace_s)

        self.eligibility.safe_start_s = safe_start_s
        for job in self._jobs.values():
            if job.spec.gang is not None:
                self._repair_gang(fx, job)
            if job.spec.on_lost is OnLost.FAIL:
                self._assume_admitted(fx, job)
            if job.spec.on_lost is OnLost.SINGLE and not job.finished:
                if event.from_other_host:
                    self.eligibility.hold_restored(fx, job)
                    notify_job(fx, job, NoticeKind.JOB_HELD, f"held: {MAY_RUN_ELSEWHERE}")
                self._on_reviewed(fx, self.eligibility.review(fx, job))

    def _may_run(self, job_id: int, now: float) -> bool:
        """Return whether a job whose record was lost with an earlier ledger may still have running tasks.

        Nodes stop such tasks after `orphan_grace_s`.
        """
        lost_s = self.job_ids.lost_s(job_id, self._job_policy.wall.unix_s(now))
        return lost_s is not None and lost_s < self._config.orphan_grace_s

    def _assume_admitted(self, fx: Effects, job: Job) -> None:
        """Mark a job's attempts that await a node's response as admitted, because the ledger may be out of date.

        They may have run since the ledger was written, and must not start twice.
        """
        for index in job.live:
            if phase_of(job.tasks[index]) is Phase.REQUESTED:
                record = msgspec.structs.replace(job.tasks[index], admitted=True)
                job.put(index, record)
                put_task(fx, job.id, index, record)

    def _repair_gang(self, fx: Effects, job: Job) -> None:
        """Restore a gang to a consistent state after the ledger lost the records of some of its tasks.

        The gang is cancelled if one of its tasks has finished. Otherwise it is handled as if a running task had been
        lost.
        """
        reason = "part of the job's record was lost from the ledger"
        self.gangs.repair(fx, job, reason)
        if job.gangs is None and job.waiting and job.has_finished_task:  # A task that was just lost counts too.
            self._cancel(fx, job, reason)

    # --- User requests

    def on_settings(self, fx: Effects) -> None:
        self._changed.update(dict.fromkeys(job.id for job in self.meters.on_settings(fx)))
        self.quotas.on_settings()
        self._review_unfinished(fx)
        self.reserved_nodes.reconcile(fx)

    def on_suspensions(self, fx: Effects) -> None:
        """Hold the waiting jobs of suspended users, and release those of resumed users."""
        self._review_unfinished(fx)
        self.requeues.stop_suspended(fx)

    def _review_unfinished(self, fx: Effects) -> None:
        """Re-evaluate all unfinished jobs after a change of the cluster's settings or reservations."""
        self._renew_default_times(fx)
        for job in self._jobs.values():
            if not job.finished:
                self._on_reviewed(fx, self.eligibility.review(fx, job))
                self.queue_client.resend(job)

    def _renew_default_times(self, fx: Effects) -> None:
        """Fit the default time limits of waiting jobs to their budgets. Other defaults stay as they were submitted."""
        formerly_budget_timed = self._budget_timed
        self._budget_timed = set()
        for job in self._jobs.with_default_time():
            if job.slots:
                continue
            if has_budgets(self._settings) and self._job_policy.budget_behind_default(job.record.owner, job.spec):
                self._budget_timed.add(job.id)
            elif job.id not in formerly_budget_timed and not is_too_short(job, job.spec):
                continue
            spec = self._job_policy.with_current_default_time(job.record.owner, job.spec)
            if spec.time_limit_s != job.spec.time_limit_s:
                move(fx, self._job_policy, job, spec)
                self._on_reviewed(fx, self.eligibility.review(fx, job))
                self.queue_client.resend(job)

    def on_hold_job(self, fx: Effects, event: HoldJob) -> None:
        """Prevent a job from starting more tasks. Running tasks continue."""
        job = self.job(event.job_id)
        self._on_reviewed(fx, self.eligibility.hold(fx, job, event))
        holder = "an operator" if event.operator else "its owner"
        notify_job(fx, job, NoticeKind.JOB_HELD, f"held by {event.by or holder}", by=event.by, tasks=event.tasks)

    def on_release_job(self, fx: Effects, event: ReleaseJob) -> None:
        job = self.job(event.job_id)
        self._on_reviewed(fx, self.eligibility.release(fx, job, event))
        notify_job(fx, job, NoticeKind.JOB_RELEASED, "released", by=event.by, tasks=event.tasks)

    def on_lease_request(self, fx: Effects, node: str, request: LeaseRequest) -> None:
        """Renew the leases that a node requests for its current attempts.

        Only jobs with `on_lost=single` use leases, which ensure that two attempts of a task never run at once.
        """
        jobs = self._jobs
        self.leases.on_lease_request(
            fx, node, request, lambda id_: id_.job in jobs and jobs[id_.job].is_current(id_, node)
        )

    def on_terms_request(self, fx: Effects, node: str, request: TermsRequest) -> None:
        """Respond to a node's request for its write lease. The tasks of a lost ledger cannot have been replaced."""
        jobs = self._jobs
        own = (id_ for id_ in request.ids if self.job_ids.has_issued(id_.job))
        are_current = all(id_.job in jobs and jobs[id_.job].is_current(id_, node) for id_ in own)
        are_bound = all(id_.job in jobs and id_ in jobs[id_.job].ranges for id_ in request.ranges)
        self.write_leases.on_terms_request(fx, node, request, are_current=are_current and are_bound)

    def on_dependency_message(
        self, fx: Effects, home: str, item: WatchedJobStatus | SingletonQuery | SingletonResponse
    ) -> None:
        for job in self.eligibility.on_message(fx, home, item):
            self._on_reviewed(fx, job)

    def on_removed_home_statuses(self, fx: Effects, event: RemovedHomeStatuses) -> None:
        for status in event.statuses:
            for job in self.eligibility.on_watched_job_status(fx, None, status):
                self._on_reviewed(fx, job)

    def on_singletons_timer(self, fx: Effects) -> None:
        for job in self.eligibility.singletons.on_timer(fx):
            self._on_reviewed(fx, self.eligibility.review(fx, job))

    def _on_stop_timer(self, fx: Effects, job_id: int) -> None:
        job = self._jobs.get(job_id)
        if job is None or not self._task_actions.awaits_cancelled(fx, job):
            self._on_stopped(fx, job_id)

    def _on_stopped(self, fx: Effects, job_id: int) -> None:
        job = self._jobs.get(job_id)
        if job is not None and job.stopping is not None:
            self.eligibility.on_stopped(fx, job)
            self.quotas.update_job(job)

    def on_eligibility_timer(self, fx: Effects, job_id: int) -> None:
        if job_id in self._jobs:
            self._on_reviewed(fx, self.eligibility.review(fx, self._jobs[job_id]))

    def _on_reviewed(self, fx: Effects, job: Job) -> None:
        """Handle a change of a job's pending reasons. If it may now start, try to place it without the queue leader."""
        self._changed[job.id] = None
        fx.job_changed(job.id)
        if job.placeable and not job.queue_status.wanted and self._fast_path.is_open(fx.now):
            self._fast_path.place(fx, job)

    def on_submit_jobs(self, fx: Effects, event: SubmitJobs) -> list[int]:
        """Accept all jobs or none. A rerun cancels the waiting tasks of earlier runs that it replaces or removes."""
        ids = self.intake.on_submit_jobs(fx, event.jobs)
        for job in filter(None, map(self._jobs.get, ids)):
            for run, tasks in superseded_tasks(self._jobs, job) if job.record.rerun_of else ():
                verb = "removed" if run is job else "replaced"
                self._cancel(fx, run, f"{verb} by the rerun {job.id}", run.select_positions(tasks))
        return ids

    def on_cancel_job(self, fx: Effects, event: CancelJob) -> None:
        """Cancel all or some of a job's unfinished tasks. Tasks that were never attempted need no individual work."""
        job = self.job(event.job_id)
        chosen = job.select_positions(event.tasks)
        if chosen:
            check_range_count(union_ranges(job.record.cancelled_tasks, chosen))
        self._cancel(fx, job, "cancelled", chosen, event.by)

    def on_withdraw_jobs(self, fx: Effects, event: WithdrawJobs) -> None:
        """Cancel jobs whose submission failed, and free their idempotency keys for a retry."""
        for job_id in event.job_ids:
            job = self.job(job_id)
            self.intake.free_key(job)
            self._cancel(fx, job, "the submission could not be written to the ledger")

    def _cancel(
        self, fx: Effects, job: Job, reason: str, chosen: Ranges = (), by: str = "", unmet: bool = False
    ) -> None:
        """Cancel a job, or only the tasks at the `chosen` positions."""
        if job.finished:
            return
        canceller = "" if by == job.record.owner else by
        stored_reason = f"cancelled by {by}" if canceller else reason
        job.cancel(stored_reason, self._wall.unix_s(fx.now), chosen, canceller, unmet)
        self.gangs.on_cancelled(job, chosen)
        put_job(fx, job.record)
        indices = tuple((job.indices[first], job.indices[last]) for first, last in chosen)
        notify_job(fx, job, NoticeKind.JOB_CANCELLED, cancellation_text(reason, by), by=by, tasks=indices)
        self._changed[job.id] = None
        fx.job_changed(job.id)
        for index in job.clear_waiting(chosen):
            self._timers.cancel(("retry", (job.id, index)))
            self._task_actions.advance(fx, job, index, Transition.CANCEL, reason=reason)
        for index in job.live_among(chosen):
            record = job.tasks[index]
            self.attempts.stop(record.node, AllocationId(job.id, index, record.attempt))
            self._task_actions.advance(fx, job, index, Transition.CANCEL, reason=reason)

    def _cancel_impossible(self, fx: Effects) -> None:
        """Cancel the jobs and tasks whose deadlines or dependencies can never be met, or follow too many failures."""
        for job in filter(None, map(self._jobs.get, list(self._changed))):
            if job.pending_reasons and (overdue := deadlines.overdue_positions(job)) is not None:
                self._cancel(fx, job, MISSED_DEADLINE, overdue)
            # Ranges are recalled first, because only their nodes know which of their tasks have started.
            if job.has_too_many_failures and job.waiting and not job.ranges and (rest := job.positions_not_live):
                self._cancel(fx, job, f"cancelled by --max-failures {job.spec.max_failures}", rest)
        for job, reason, positions in self.eligibility.pop_cancellations():
            self._cancel(fx, job, reason, positions, unmet=True)

    def on_update_job(self, fx: Effects, event: UpdateJob) -> int:
        """Start an update of a job's limits and return its revision. If this raises, the spec is unchanged."""
        job = self.job(event.job_id)
        validate(event.spec)
        check_volumes(event.spec)
        if event.spec.service is not None and event.spec.time_limit_s != job.spec.time_limit_s:
            check_no_time_limit(event.spec)
        self.eligibility.check_change(job, event.spec)
        spec = permitted_update(self._job_policy, self.quotas, self._view, job, event)
        if job.waiting:
            deadlines.check_deadline(spec, self._wall.unix_s(fx.now))
        event = msgspec.structs.replace(event, spec=spec)
        try:
            revision = self.updates.on_update_job(fx, job, event)
        except JobBusy:
            # Without a pause, a stream of short tasks would always be starting.
            if job.spec.array is not None and (job.ranges or not event.tasks):
                job.paused_until_s = fx.now + UPDATE_PAUSE_S
                self._on_reviewed(fx, self.eligibility.review(fx, job))
            raise
        notify_job(fx, job, NoticeKind.JOB_CHANGED, "limits updated", by=event.by, tasks=event.tasks)
        return revision

    def _replace_spec(self, fx: Effects, job: Job, spec: JobSpec) -> None:
        """Replace the spec for future attempts, and queue the waiting tasks again with it."""
        self._missing.give_up_all(fx, job)  # They run with the old spec.
        if spec.queueing.account != job.spec.queueing.account:
            self.usage.leave_account(fx, job)
        self.queue_client.remove(job.id)
        job.resend_to_leader()
        self._on_reviewed(fx, self.eligibility.replace_spec(fx, job, spec))
        self._jobs.on_spec_replaced(job)

    # --- Directives from the leader

    def on_place_tasks(self, fx: Effects, leader: str, directive: PlaceTasks) -> None:
        count = self.queue_client.accept_directive(fx, leader, directive)
        job = self._jobs.get(directive.job)
        if job is None or not count:
            return
        slots = self._allowed(fx, job, leader, directive, count)
        options = AdmitOptions(directive.epoch, directive.directive_id, directive.rank)
        reason = f"placed on {directive.node} by queue leader {leader}{directive.reason}"
        all_slots = slots * self._view.alive_count
        self.ranges.fill(fx, job, directive.node, slots=slots, all_slots=all_slots, reason=reason, options=options)
        self.queue_client.directive_done(job)

    def on_place_gang(self, fx: Effects, leader: str, directive: PlaceGang) -> None:
        count = self.queue_client.accept_directive(fx, leader, directive)
        job = self._jobs.get(directive.job)
        if job is not None and count:
            self.gangs.place_as_directed(fx, job, leader, directive)
            self.queue_client.directive_done(job)

    # --- Membership and timers

    def on_up(self, fx: Effects, node: str) -> None:
        self.known_homes.on_up(fx, node, self._view.number_of(node))
        self.node_losses.on_up(node)
        self.leases.reinstate(self.attempts.on_node(node))
        self._timers.cancel(("node_grace", node))
        self.attempts.on_up(fx, node)
        self.ranges.on_up(node)
        self.queue_client.on_up(node)
        self.quotas.on_up(node)
        self.eligibility.job_watches.on_up(fx, node)
        self.eligibility.singletons.on_up(node)

    def on_down(self, fx: Effects, node: str) -> None:
        """Handle a node whose agent is down. Its containers may still be running, so no task is rescheduled."""
        self.leases.reinstate(self.attempts.on_node(node))
        self._timers.cancel(("node_grace", node))

    def on_node_unreachable(self, fx: Effects, node: str, grace_s: float) -> None:
        """Start the grace period of a node that failed or left. Its tasks are rescheduled when the period expires."""
        self._timers.set(("node_grace", node), fx.now + grace_s)
        self.batch_grace.start(fx, node, grace_s)

    def on_forgotten(self, fx: Effects, node: str) -> None:
        """Handle a node that gossip has dropped. Attempts that are still assigned to it are lost immediately."""
        self.known_homes.on_forgotten(fx, node)
        self._timers.cancel(("node_grace", node))
        self.batch_grace.cancel(node)
        self.node_losses.on_grace_expired(fx, node)
        self.attempts.on_forgotten(node)

    def on_home_changed(self, fx: Effects, node: str) -> None:
        """Refresh the pending reasons of the jobs that depend on jobs of a home whose availability changed."""
        for job_id in self.eligibility.job_watches.waiting_for(self._view.number_of(node)):
            self.eligibility.review(fx, self._jobs[job_id])

    def on_unfit_nodes_timer(self, fx: Effects, job_id: int) -> None:
        """Allow nodes that failed to run a job's tasks again, once their backoff has expired."""
        job = self._jobs.get(job_id)
        if job is not None and not job.finished:
            self._unfit_nodes.on_timer(fx, job)
            self._changed[job_id] = None

    def on_retry_timer(self, fx: Effects, task: tuple[int, int]) -> None:
        job_id, index = task
        job = self._jobs.get(job_id)
        if job is not None and job.is_delayed(index):
            is_too_early = job.spec.gang is not None and self.gangs.may_still_write(fx, job, index)
            self._task_actions.retry_later(fx, job, index, pause_s=POLL_S if is_too_early else 0.0)
            self._changed[job_id] = None

    def send_charges(self, fx: Effects) -> None:
        """Send this home's fair-share usage to the queue leader, if it is reachable, and schedule the next report."""
        self._changed.update(dict.fromkeys(job.id for job in self.meters.close_long_intervals(fx)))
        self.usage.drop_expired(fx)
        self.quotas.recount()
        self._renew_default_times(fx)
        self._timers.set(("charges", None), fx.now + self._config.usage_interval_s)

    def flush(self, fx: Effects) -> None:
        """Finish an event: update the queue, retire finished jobs and send pending messages."""
        self.queue_client.follow_leader()
        self._cancel_impossible(fx)
        if self._exclusive_jobs and self._capacity_version != self._view.capacity_version:
            self._review_exclusive_jobs(fx)
        changed = list(self._changed)
        self._changed.clear()
        for job_id in changed:
            job = self._jobs.get(job_id)
            if job is None:
                continue
            self._broken_nodes.review(fx, job)
            self.ranges.review(job)
            self.quotas.update_job(job)
            self.queue_client.update(job)
            self.eligibility.changed(fx, job)
            if job.spec.gang is not None:
                self._topology_waits.changed(fx, job)
            if job.spec.size_depends_on_nodes:
                self._exclusive_jobs[job_id] = job
            if job.finished:
                self._exclusive_jobs.pop(job_id, None)
                self.eligibility.leave(fx, job)
                self.intake.backlog.remove(job.id, job.record.owner)
                self._retention.add(job)
                surplus = self._retention.surplus()
                if surplus is not None:
                    self._drop(fx, surplus)
        self.attempts.flush(fx)
        self.ranges.flush(fx)
        self.quotas.flush(fx)
        self.queue_client.flush(fx)

    def _review_exclusive_jobs(self, fx: Effects) -> None:
        """Recount exclusive jobs and flexible gangs against their limits, because the nodes may have changed."""
        self._capacity_version = self._view.capacity_version
        if not self._settings.empty:
            for job in self._exclusive_jobs.values():
                former = job.exclusive_demand
                self._on_reviewed(fx, self.eligibility.review(fx, job))
                if job.exclusive_demand != former:
                    self.queue_client.resend(job, is_resized=job.exclusive_demand.total != former.total)

    # --- Placement

    def _allowed(self, fx: Effects, job: Job, leader: str, directive: PlaceTasks, offered: int) -> int:
        """Return how many of the tasks that the queue leader placed on a node the job's spread and failures allow.

        The remaining placements are declined.
        """
        self._missing.delay_successors(fx, job, directive.node)
        count = self._broken_nodes.allowed_on(fx, job, directive.node, min(offered, job.placeable))
        self.queue_client.decline(fx, leader, directive, offered - count)
        if not job.spec.placement.depends_on_siblings:
            return count
        allowed = TopologySpread(job, self._view).allowed_on(directive.node, count)
        if allowed < count:
            self.queue_client.decline(fx, leader, directive, count - allowed)
            if not allowed:
                # The leader had not seen the effect of its previous directive. Back off, or it would repeat this one in
                # a tight loop.
                job.refusals += 1
                self._task_actions.retry_later(fx, job, job.next_index(), self._task_actions.retry_pause_s(job))
        return allowed

    # --- Retention

    @property
    def has_unfinished_jobs(self) -> bool:
        return len(self._jobs) > len(self._retention)

    def jobs_to_archive(self, unix_s: float, keep_s: float) -> list[FinishedJob]:
        def may_change(job: Job) -> bool:
            return bool(job.stopping or job.ranges) or self.meters.awaits_result(job.id)

        return [self.with_usage(job) for job in self._retention.next_batch(unix_s, keep_s, may_change)]

    def with_usage(self, job: Job) -> FinishedJob:
        return FinishedJob(self._me, job, self.usage.of_job(job))

    def on_jobs_archived(self, fx: Effects, event: JobsArchived) -> None:
        """Delete archived jobs. A job that has changed meanwhile, as by a late result, stays and is archived again."""
        unchanged: dict[int, Job] = {}
        for record, usage in event.jobs:
            job = self._jobs.get(record.id)
            if job is not None and job.finished and (job.record, self.usage.of_job(job)) == (record, usage):
                unchanged[job.id] = job
                archived.extend_spans(self._jobs.archived, job.id, archived.last_id(job))
        fx.put(META, archived.SPANS_ROW, fx.row(self._jobs.archived))
        self.intake.idempotency_keys.archived.add(fx, (job.record for job in unchanged.values()))
        for job_id in unchanged:
            self._drop(fx, job_id)
        self._jobs.discard_recalled()

    def on_jobs_recalled(self, fx: Effects, event: JobsRecalled) -> None:
        for job in event.jobs:
            job.begun_s = min(fx.now, self._wall.to_monotonic(job.first_start_unix_s or job.last_active_unix_s))
        self._jobs.recall(event)
        self._timers.set_if_unset(("recalled", None), fx.now + RECALLED_S)
        self.eligibility.job_watches.on_recalled(fx)

    def _drop(self, fx: Effects, job_id: int) -> None:
        self._on_stopped(fx, job_id)
        job = self._jobs.remove(job_id)
        self._exclusive_jobs.pop(job_id, None)
        self.ranges.forget(fx, job)
        self.quotas.update_job(job)
        self.queue_client.remove(job_id)
        self.usage.drop(fx, job_id)
        self.meters.drop(fx, job_id)
        self._retention.drop(fx, job)
        self.intake.forget(fx, job)
