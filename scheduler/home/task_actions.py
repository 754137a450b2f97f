"""The single interface through which a home's components change tasks.

The components decide what happens to a task. This module records the change in the ledger, updates the counters and
publishes the events.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from scheduler.core.counts import Count
from scheduler.core.effects import Effects
from scheduler.core.records import put_job, put_task
from scheduler.home import checkpoints
from scheduler.home.attempts import DEFAULT_OPTIONS, AdmitOptions, Attempts
from scheduler.home.batch_grace import BatchGrace
from scheduler.home.bound_range import BoundRange
from scheduler.home.deadlines import shorten_time_limit
from scheduler.home.job_constraints import would_block_siblings
from scheduler.home.job_ids import JobIds
from scheduler.home.job_records import UNATTEMPTED
from scheduler.home.jobs import Job
from scheduler.home.leases import LeaseGranter
from scheduler.home.lifecycle import Transition, advance, reinstated, with_late_result
from scheduler.home.meters import Meters
from scheduler.home.notices import notify_step, placed_notice, started_notice
from scheduler.home.task_eligibility import eligible_time_in_range, take_eligible_time
from scheduler.home.write_leases import WriteLeases
from scheduler.model.allocated import grant_on, task_request, task_spec
from scheduler.model.attempt_terms import AttemptTerms
from scheduler.model.job import OnLost, State
from scheduler.model.messages import Stop
from scheduler.model.resources import NOTHING
from scheduler.model.task import AllocationId, PreviousAttempt, Result, TaskRecord
from scheduler.model.task_range import FIRST_ATTEMPT
from scheduler.model.write_lease import POLL_S
from scheduler.placement.node import Membership
from scheduler.placement.requirements import failover_host
from scheduler.settings.inherited import with_terms
from scheduler.settings.shared import Component, Shared

REFUSALS_BEFORE_BACKOFF = 3


COUNTED = {
    Transition.REQUEST: Count.PLACEMENT,
    Transition.RETRY: Count.RETRY,
    Transition.SUCCEED: Count.SUCCEEDED,
    Transition.FAIL: Count.FAILED,
    Transition.LOSE: Count.LOST,
    Transition.CANCEL: Count.CANCELLED,
}
STOP_MARGIN_S = 10.0
"""How long after its grace period a cancelled task counts as stopped, even if its node has not reported that."""


class TaskActions(Component):
    """Applies changes to tasks. Each change is committed with the event that caused it.

    `changed` collects the jobs that the home processes at the end of the event.
    """

    def __init__(
        self,
        shared: Shared,
        jobs: Mapping[int, Job],
        mark_changed: dict[int, None],
        attempts: Attempts,
        job_ids: JobIds,
        leases: LeaseGranter,
        write_leases: WriteLeases,
        meters: Meters,
        *,
        on_final: Callable[[Job, int], None],
        may_keep_running: Callable[[str, AllocationId], bool],
    ) -> None:
        super().__init__(shared)
        self.shared = shared
        self.jobs = jobs
        self.attempts = attempts
        self.batch_grace = BatchGrace(shared)
        self._changed = mark_changed
        self._job_ids = job_ids
        self._leases = leases
        self.write_leases = write_leases
        self._meters = meters
        self._on_final = on_final
        """Called for each task that reaches a final state."""
        self._may_keep_running = may_keep_running
        """Returns whether an outdated attempt may keep running for now."""

    def request_attempt(
        self, fx: Effects, job: Job, node: str, reason: str, options: AdmitOptions = DEFAULT_OPTIONS
    ) -> AllocationId:
        """Record a new attempt for the job's next task, and request its admission on `node`."""
        return self.request_task(fx, job, job.next_index(), node, reason, options)

    def request_task(
        self, fx: Effects, job: Job, index: int, node: str, reason: str, options: AdmitOptions
    ) -> AllocationId:
        """Record and request a new attempt for a task that is no longer among the job's waiting tasks."""
        self.advance(fx, job, index, Transition.REQUEST, node=node, reason=reason)
        id_ = AllocationId(job.id, index, job.tasks[index].attempt)
        if job.spec.queueing.deadline_unix_s:
            shorten_time_limit(fx, job, index, self._wall.unix_s(fx.now))
        self.attempts.request_admission(fx, id_, node, options)
        self.start_grace_if_unreachable(fx, node)
        return id_

    def runs_in_range(self, fx: Effects, job: Job, index: int, bound: BoundRange) -> None:
        """Record that a task from a range is running on a node."""
        if job.is_cancelled(index):
            self._cancel_in_range(fx, job, index, bound, result=None)
            return
        self.advance(fx, job, index, Transition.REQUEST, node=bound.node, reason=bound.reason, terms=bound.terms)
        self.advance(fx, job, index, Transition.START, reason=bound.reason)
        self.attempts.track(fx, AllocationId(job.id, index, FIRST_ATTEMPT), bound.node)

    def ran_in_range(
        self, fx: Effects, job: Job, results: Sequence[tuple[int, Result]], bound: BoundRange
    ) -> Iterator[tuple[int, Result]]:
        """Mark each finished task from a range as running, and yield it unless it was cancelled.

        The caller must record the task's exit at once, because the running state is not written to the ledger. The
        tasks have never been attempted, so they share their record and their events. Building these for each task
        would be a third of the home's work for an array of short tasks.
        """
        if not results:
            return
        boot_epoch = self._view.boot_epoch(bound.node)
        requested = advance(UNATTEMPTED, Transition.REQUEST, node=bound.node, boot_epoch=boot_epoch, terms=bound.terms)
        running = advance(requested, Transition.START, reason=bound.reason)
        notices = placed_notice(job, running), started_notice(job, running)
        for index, result in results:
            if job.is_cancelled(index):
                self._cancel_in_range(fx, job, index, bound, result)
                continue
            since_unix_s = job.eligible_times and eligible_time_in_range(job, index, result.started_unix_s)
            job.put(index, replace(running, eligible_unix_s=since_unix_s) if since_unix_s else running)
            fx.count(COUNTED[Transition.REQUEST])
            for notice in notices:
                fx.notify(msgspec.structs.replace(notice, tasks=((index, index),)))
            yield index, result

    def _cancel_in_range(self, fx: Effects, job: Job, index: int, bound: BoundRange, result: Result | None) -> None:
        """Record a task that started before its node received the cancellation.

        A task that has finished keeps its outcome, unless that would change the job's final state, on which dependent
        jobs and clients may have acted.
        """
        id_ = AllocationId(job.id, index, FIRST_ATTEMPT)
        job_state = job.state
        job.uncancel(index)
        put_job(fx, job.record)
        cancelled = TaskRecord(
            state=State.CANCELLED,
            attempt=FIRST_ATTEMPT,
            node=bound.node,
            admitted=False,
            reason=job.record.why_cancelled,
            terms=bound.terms,
        )
        if result is not None:
            job.put(index, cancelled)  # The record's partition determines the billing weights.
            result = self._meters.with_terms(job, id_, result)
            cancelled = replace(cancelled, result=result)
        job.put(index, _with_own_outcome(cancelled))
        if job_state.final and job.state is not job_state:
            job.put(index, cancelled)
        put_task(fx, job.id, index, job.tasks[index])
        self._meters.ended(fx, job, id_, bound.node, estimate_s=0.0, result=result)

    def may_have_run_in_range(self, fx: Effects, job: Job, index: int, bound: BoundRange, reason: str) -> None:
        """Record a first attempt for a task that may have started in a task range, and queue the task for a retry."""
        self.advance(fx, job, index, Transition.REQUEST, node=bound.node)
        self.advance(fx, job, index, Transition.REFUSE, reason=reason)
        attempt = PreviousAttempt(
            FIRST_ATTEMPT, bound.node, reason, unconfirmed=True, terms=bound.terms or msgspec.UNSET
        )
        job.put(index, replace(job.tasks[index], previous=(attempt,)))
        put_task(fx, job.id, index, job.tasks[index])
        job.retry_now(index)

    def describe_restart(self, node: str) -> str:
        """Describe why a node no longer has the attempts that were assigned to an earlier start of its agent."""
        status = self._view.get(node)
        is_failover_agent = node == self._me and self._config.is_failover_agent  # It may have no report yet.
        if is_failover_agent or (status is not None and failover_host(status.report)):
            return f"node {node} failed"
        return f"node {node} restarted and does not have the task"

    def awaits_silent_node(self, fx: Effects, job: Job, node: str) -> bool:
        """Return whether a job's request that a node has not responded to may have started a task that can write.

        A revocation would also freeze the tasks that a live node is already running, so these take precedence.
        """
        if not job.spec.has_write_lease:
            return False
        attempts = ((self.jobs[id_.job], id_.index) for id_ in self.attempts.on_node(node))
        is_busy = any(
            other.spec.has_write_lease and (other.tasks[index].admitted or index in other.resumed)
            for other, index in attempts
        )
        return self.write_leases.may_write(fx, node, is_unresponsive=not is_busy)

    def mark_changed(self, fx: Effects, job: Job) -> None:
        self._changed[job.id] = None
        fx.job_changed(job.id)

    def has_issued(self, job_id: int) -> bool:
        return self._job_ids.has_issued(job_id)

    def start_grace_if_unreachable(self, fx: Effects, node: str) -> None:
        """Start the grace period of a node that is already unreachable when an attempt is assigned to it.

        This happens after a restart, or if the leader can reach the node but this home cannot.
        """
        membership = self._view.membership(node)
        if membership in (Membership.FAILED, Membership.LEFT, Membership.UNHEARD):
            has_left = membership is Membership.LEFT
            grace_s = self._config.left_grace_s if has_left else self._config.lost_grace_s
            self._timers.set_if_unset(("node_grace", node), fx.now + grace_s)
            if self.batch_grace.due_s(node) is None:
                self.batch_grace.start(fx, node, grace_s)
        elif self.batch_grace.is_unreachable(node) and self.batch_grace.due_s(node) is None:
            self.batch_grace.start(fx, node, minimum_s=0.0)  # A failover agent has taken the node's name.

    def advance(
        self,
        fx: Effects,
        job: Job,
        index: int,
        step: Transition,
        *,
        node: str = "",
        terms: AttemptTerms | None = None,
        reason: str = "",
        result: Result | None = None,
        is_lost: bool = False,
    ) -> None:
        """Apply a lifecycle step to a task, and write the record if the step must be durable.

        `is_lost` marks a refusal by a node that has lost its attempts.
        """
        old = job.task(index)
        id_ = AllocationId(job.id, index, old.attempt)
        held_s = self._meters.held_s(fx.now, job, id_)
        result = result and self._meters.with_terms(job, id_, result)
        is_resumed = index in job.resumed and old.state is not State.RUNNING
        boot_epoch = self._view.boot_epoch(node)
        follows_first_rank = job.spec.rank_of(index) > 0
        new = advance(
            old,
            step,
            node=node,
            boot_epoch=boot_epoch,
            terms=terms,
            reason=reason,
            result=result,
            follows_first_rank=follows_first_rank,
            is_continued=bool(job.spec.life.retry_exit_code),
            may_have_run=index in job.resumed and result is None and (is_lost or step is Transition.RETRY),
        )
        if step is Transition.REQUEST:
            new = self._as_placed(fx, job, index, new)
        if step is Transition.LOSE and new.result is None:  # No later result replaces this estimate.
            new = replace(new, result=self._meters.estimate(fx.now, job, id_, reason))
        is_missing = result is None and new.previous is not old.previous and self._may_return(job, index)
        if is_missing:
            new = replace(new, tries_before_loss=old.tries)
        if step in COUNTED:
            fx.count(COUNTED[step])
        job.put(index, new)
        # Most refusals need not be durable, with two exceptions. A gang member or a lost attempt may have run, and its
        # result may still arrive. For a task that must not run twice, the refusal proves that it did not run.
        is_recorded = new.previous is not old.previous
        if _is_durable(job, step, is_recorded=is_recorded):
            put_task(fx, job.id, index, new)
        notify_step(fx, job, index, old=old, new=new, step=step, result=result)
        if step is Transition.START:
            self._meters.on_started(fx.now, job, id_)
            self._meters.store_start(fx, job, id_)
        if step is Transition.CANCEL and old.node:  # The report of its start can still be in flight.
            self._await_exit(job, index, self._stopped_by_s(job, fx.now))
        if new.state.final:
            checkpoints.on_final(fx, job, index)
            self._on_final(job, index)
        if index not in job.live and old.node:
            awaits_result = result is None and (is_recorded or (step is Transition.LOSE and new.result is None))
            if step is Transition.REFUSE or (is_resumed and awaits_result):
                self._meters.withdrawn(fx, job, id_, may_have_run=awaits_result)
            else:
                self._meters.ended(fx, job, id_, old.node, held_s, result)
            if is_missing:
                self._meters.store_awaited(fx, id_)
            self.attempts.ended(old.node, id_)
            self._leases.attempt_ended(id_)
        self.mark_changed(fx, job)

    def _as_placed(self, fx: Effects, job: Job, index: int, record: TaskRecord) -> TaskRecord:
        """Return the record of a new attempt with its terms and grant, and its task's eligible time."""
        terms = record.terms or _starting_terms(job, index)
        eligible_unix_s = take_eligible_time(job, index, self._wall.unix_s(fx.now))
        if record.attempt > FIRST_ATTEMPT:
            eligible_unix_s = record.eligible_unix_s
        grant = None
        if job.starting_spec.has_grants and (size := self._view.allocatable(record.node)) != NOTHING:
            spec = with_terms(job.starting_spec, terms)
            grant = grant_on(task_spec(spec, index), task_request(spec, index, record.layout), size)
        return replace(record, terms=terms, grant=grant, eligible_unix_s=eligible_unix_s)

    def _may_return(self, job: Job, index: int) -> bool:
        """Return whether an attempt that is being given up may continue if its host returns.

        A gang's other members are stopped, a lease has expired by now, and licences pass to other jobs.
        """
        spec = job.spec
        record = job.task(index)
        if record.leaving or not job.is_only_member(index) or spec.on_lost is OnLost.SINGLE or spec.queueing.licences:
            return False
        return self.batch_grace.is_unreachable(record.node)

    def reinstate(self, fx: Effects, job: Job, index: int) -> None:
        """Make a task's missing attempt live again."""
        record = reinstated(job.tasks[index])
        id_ = AllocationId(job.id, index, record.attempt)
        job.remove_retry(index)
        self._timers.cancel(("retry", (job.id, index)))
        job.put(index, record)
        job.resumed[index] = None
        put_task(fx, job.id, index, record)
        failure = job.last_failure
        if failure is not None and (failure.index, failure.attempt) == (index, record.attempt):
            job.last_failure = None
            job.merge_failures(job.unpacked)
        self._meters.reinstated(fx, job, id_)
        self.attempts.track(fx, id_, record.node)
        self.start_grace_if_unreachable(fx, record.node)
        fx.notify(replace(started_notice(job, record, index), text=record.reason))
        self.mark_changed(fx, job)

    def resume_stops(self, fx: Effects, job: Job) -> None:
        """After a restart, wait again for the recently cancelled tasks whose nodes have not reported an exit."""
        until_s = self._stopped_by_s(job, min(fx.now, self._wall.to_monotonic(job.ended_unix_s)))
        if until_s <= fx.now and not job.spec.has_write_lease:
            return
        for index, record in job.unpacked.items():
            if record.state is State.CANCELLED and record.node and record.result is None:
                self._await_exit(job, index, until_s)
                self.attempts.stop(record.node, AllocationId(job.id, index, record.attempt))

    def _stopped_by_s(self, job: Job, cancelled_s: float) -> float:
        """Return the time from which a cancelled task counts as stopped, even if its node has not reported that."""
        if job.spec.on_lost is OnLost.SINGLE:
            return self._leases.all_expired_at_s(cancelled_s, job.spec.stop_grace_s)
        return cancelled_s + job.spec.stop_grace_s + STOP_MARGIN_S

    def _await_exit(self, job: Job, index: int, until_s: float) -> None:
        job.stopping = job.stopping or set()
        job.stopping.add(index)
        self._timers.set(("stopped", job.id), until_s)

    def awaits_cancelled(self, fx: Effects, job: Job) -> bool:
        """Return whether a job's cancelled tasks can still write, and if so check them again shortly."""
        records = {index: job.task(index) for index in job.stopping or ()}
        stopping = {AllocationId(job.id, index, record.attempt): record.node for index, record in records.items()}
        if not self.may_still_write(fx, job, stopping):
            return False
        self._timers.set(("stopped", job.id), fx.now + POLL_S)
        return True

    def may_still_write(self, fx: Effects, job: Job, stopping: Mapping[AllocationId, str]) -> bool:
        """Return whether any of a job's attempts, whose nodes have not reported their exits, can still write."""
        if not job.spec.has_write_lease:
            return False
        writers = [(node, id_) for id_, node in stopping.items() if self.write_leases.may_write(fx, node)]
        for node, id_ in writers:  # The request was dropped if the node has failed meanwhile.
            self.attempts.stop(node, id_)
        return bool(writers)

    def on_exited(self, fx: Effects, job: Job, id_: AllocationId) -> None:
        """Stop waiting for a cancelled attempt, because it has exited or its node does not have it."""
        if job.stopping and id_.index in job.stopping and id_.attempt == job.task(id_.index).attempt:
            job.stopping.remove(id_.index)
            if not job.stopping:
                self._timers.set(("stopped", job.id), fx.now)

    def add_late_result(self, fx: Effects, job: Job, id_: AllocationId, node: str, result: Result) -> None:
        """Record the times and usage of an attempt that exited after it was cancelled or replaced."""
        old = job.task(id_.index)
        result = self._meters.without_outage(job, id_, result)
        self.on_exited(fx, job, id_)
        new = with_late_result(old, id_.attempt, node, self._meters.with_terms(job, id_, result))
        if new is not old:
            job.put(id_.index, new)
            put_task(fx, job.id, id_.index, new)
            if job.spec.gang is not None and not result.stopped:
                job.merge_failures({id_.index: new})
            self._meters.ended_late(fx, job, id_, node, result)
            fx.job_changed(job.id)

    def stop_outdated(self, fx: Effects, node: str, id_: AllocationId) -> None:
        """Send a node a request to stop an attempt that is no longer its task's current attempt.

        Nothing is sent if this ledger did not issue the job ID, if the attempt can still be reinstated, or if it may
        run until its replacement is ready.
        """
        job = self.jobs.get(id_.job)
        if job is not None and job.is_missing(id_, node):
            return
        if self._job_ids.has_issued(id_.job) and not self._may_keep_running(node, id_):
            fx.send(node, Stop(id_, "the attempt is outdated"))

    def retry_later(self, fx: Effects, job: Job, index: int, pause_s: float) -> None:
        """Queue a task for its next attempt, immediately or after `pause_s`."""
        if pause_s <= 0 and would_block_siblings(job, index, self._view):
            pause_s = self._config.retry_max_s
        if pause_s > 0:
            job.retry_later(index)
            self._timers.set(("retry", (job.id, index)), fx.now + pause_s)
        else:
            job.retry_now(index)

    def retry_pause_s(self, job: Job) -> float:
        """Return the backoff after a refusal. Repeated refusals indicate a wrong cluster view, so the backoff grows."""
        excess = job.refusals - REFUSALS_BEFORE_BACKOFF
        if excess > 0:
            factor = 2.0 ** min(excess, 30)  # The bound prevents an overflow.
            return min(self._config.retry_s * factor / 10, self._config.retry_max_s)
        return 0.0


class HomeComponent(Component):
    """Base class of the home's components that change tasks. They do so through `TaskActions`, and only read `jobs`."""

    def __init__(self, actions: TaskActions) -> None:
        super().__init__(actions.shared)
        self._task_actions = actions
        self._jobs = actions.jobs
        self._attempts = actions.attempts
        self._write_leases = actions.write_leases


def _starting_terms(job: Job, index: int) -> AttemptTerms | None:
    """Return the terms for a task's next attempt."""
    spec = job.starting_spec
    if job.record.own_time_limits and job.task_time_limits:
        limit_s = job.record.time_limit_of(index, job.task(index).attempt + 1)
        spec = replace(spec, time_limit_s=limit_s)
    has_own_size = job.row_sizes is not None or job.has_raised_memory(index)
    return AttemptTerms.of(job.with_task_size(spec, index), has_own_size=has_own_size)


def _is_durable(job: Job, step: Transition, *, is_recorded: bool) -> bool:
    if step is Transition.REFUSE:
        return is_recorded or job.spec.gang is not None or not job.spec.on_lost.may_resume
    return step not in (Transition.ADMIT, Transition.START)


def _with_own_outcome(cancelled: TaskRecord) -> TaskRecord:
    """Return a cancelled task's record as succeeded or failed if its command has exited by itself."""
    result = cancelled.result
    if result is None or result.exit_code is None or result.stopped or result.not_started:
        return cancelled
    if result.success:
        return replace(cancelled, state=State.SUCCEEDED, reason="", tries=1)
    return replace(cancelled, state=State.FAILED, reason=result.describe(), tries=1)
