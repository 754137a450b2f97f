"""Handle the nodes' responses about this home's attempts: admitted, refused, started, exited or gone.

A response counts only for a task's latest attempt, and only while that attempt is live. A node that has an outdated
attempt receives a stop request. `restart_policy.py` decides the next step after an exit, and `gangs.py` does so for
gangs.
"""

from collections.abc import Callable

from scheduler.core.effects import Effects
from scheduler.home import checkpoints
from scheduler.home.fast_path import FastPath
from scheduler.home.gang_barrier import member_is_ready
from scheduler.home.gangs import Gangs
from scheduler.home.handover import Handovers
from scheduler.home.jobs import Job
from scheduler.home.lifecycle import Phase, Transition, phase_of
from scheduler.home.missing_attempts import MissingAttempts
from scheduler.home.notices import notify_condition, notify_lost
from scheduler.home.queue_client import QueueClient
from scheduler.home.quota_reporter import QuotaReporter
from scheduler.home.restart_policy import RestartPolicy
from scheduler.home.task_actions import HomeComponent, TaskActions
from scheduler.home.task_ranges import HomeRanges
from scheduler.model.condition import AWAITING_GANG, NO_CONDITION, Condition
from scheduler.model.formatting import format_duration
from scheduler.model.job import OnLost
from scheduler.model.job_warning import WarningCode
from scheduler.model.messages import (
    ANSWERED_BEFORE,
    MAY_HAVE_RUN,
    NODE_RESTARTED,
    OLDER_LEADER,
    Admitted,
    AllocationStatus,
    Ended,
    EndedAck,
    Gone,
    Refused,
    Reserved,
)
from scheduler.model.ranges import Ranges
from scheduler.model.task import NO_ENDPOINT, AllocationId, Endpoint
from scheduler.placement import addresses


class NodeResponses(HomeComponent):
    def __init__(
        self,
        actions: TaskActions,
        handovers: Handovers,
        gangs: Gangs,
        restarts: RestartPolicy,
        fast_path: FastPath,
        queue_client: QueueClient,
        quotas: QuotaReporter,
        ranges: HomeRanges,
        missing: MissingAttempts,
        cancel: Callable[[Effects, Job, str, Ranges], None],
    ) -> None:
        super().__init__(actions)
        self._handovers = handovers
        self._gangs = gangs
        self._restarts = restarts
        self._fast_path = fast_path
        self._queue_client = queue_client
        self._quotas = quotas
        self._ranges = ranges
        self._missing = missing
        self._cancel = cancel

    def on_admitted(self, fx: Effects, node: str, response: Admitted) -> None:
        """Record that a node admitted attempts, and stop those that are outdated."""
        job = self._jobs.get(response.job)
        for index, attempt in response.tasks:
            id_ = AllocationId(response.job, index, attempt)
            self._attempts.on_response(node, id_)
            if job is None or not job.is_current(id_, node):
                self._task_actions.stop_outdated(fx, node, id_)
            elif phase_of(job.tasks[index]) is Phase.REQUESTED:
                job.refusals = 0
                self._task_actions.advance(fx, job, index, Transition.ADMIT, reason=job.tasks[index].reason)
                self._gangs.admitted(job, index)

    def on_reserved(self, fx: Effects, node: str, response: Reserved) -> None:
        job = self._jobs.get(response.job)
        for index, attempt in response.tasks:
            id_ = AllocationId(response.job, index, attempt)
            if job is None or not job.is_current(id_, node):
                self._task_actions.stop_outdated(fx, node, id_)
            elif phase_of(job.tasks[index]) is Phase.REQUESTED:
                self._gangs.reserved(fx, job, id_, node)

    def on_refused(self, fx: Effects, node: str, response: Refused) -> None:
        """Handle a node's refusal to run attempts. Their tasks return to the queue after a backoff.

        A gang tries a substitute node first. A task that may already have run is handled by the job's `on_lost` policy.
        """
        job = self._jobs.get(response.job)
        if job is not None and self._task_actions.batch_grace.protects(job, node):
            return
        has_restarted = response.cause == NODE_RESTARTED
        if has_restarted:
            reason = self._task_actions.describe_restart(node)
        else:
            reason = _describe_refusal(node, response)
        self._fast_path.refused(fx.now)
        is_reserved = response.code == WarningCode.RESERVED
        if job is not None and is_reserved:
            self._restarts.node_reserved(fx, job, node, response.cause)
        refused_members = []
        earlier_refusals = job.refusals if job is not None else 0
        for index, attempt in response.tasks:
            id_ = AllocationId(response.job, index, attempt)
            self._attempts.on_response(node, id_)
            if job is None or not job.is_current(id_, node) or phase_of(job.tasks[index]) is not Phase.REQUESTED:
                continue
            if job.spec.gang is not None:
                refused_members.append(index)
                continue
            if response.cause in MAY_HAVE_RUN and self._restarts.may_have_run(fx, job, index, reason):
                continue
            if has_restarted and index in job.resumed:
                # The ledger does not record starts, so this attempt was probably running. It cannot be proven, so it
                # does not count toward `attempts_max`.
                job.note_failure(index, reason, self._wall.unix_s(fx.now))
                notify_lost(fx, job, index, reason)
            self._task_actions.advance(fx, job, index, Transition.REFUSE, reason=reason, is_lost=has_restarted)
            if response.cause != addresses.EXHAUSTED or not self._view.are_addresses_scarce():
                # Otherwise the next placement counts addresses, and needs no backoff.
                job.refusals = earlier_refusals + 1  # All tasks of one response were placed with the same view.
            self._task_actions.retry_later(fx, job, index, self._task_actions.retry_pause_s(job))
            self._queue_client.resend(job)
        if job is not None and refused_members:
            self._gangs.refused(fx, job, refused_members, reason, may_have_run=response.cause in MAY_HAVE_RUN)

    def on_timeout(self, fx: Effects, node: str) -> None:
        """Retry overdue admission requests on other nodes, unless the job must not be started twice."""
        batch_grace = self._task_actions.batch_grace
        for id_ in self._attempts.overdue_requests(fx, node):
            job = self._jobs[id_.job]
            if batch_grace.protects(job, node):
                continue
            if not job.is_current(id_, node) or job.spec.on_lost is OnLost.FAIL:
                continue
            if self._task_actions.awaits_silent_node(fx, job, node):
                continue
            may_continue = id_.index in job.resumed and job.spec.on_lost.may_resume
            if may_continue and job.is_only_member(id_.index) and batch_grace.is_unreachable(node):
                # The request only repeats one from before this agent's restart, so the attempt is probably running.
                self._restarts.attempt_lost(fx, job, id_.index, "the node did not respond")
            else:
                self._restarts.node_unfit(fx, job, id_.index, "the node did not respond")
                self._attempts.stop(node, id_)

    def on_started(
        self, fx: Effects, node: str, id_: AllocationId, endpoint: Endpoint = NO_ENDPOINT, unix_s: float = 0.0
    ) -> None:
        """Record that a container is running.

        Its start time and endpoint are not in the ledger, so the node resends them.
        """
        self._missing.on_found(fx, node, id_)
        self._ranges.on_allocation_reported(fx, node, id_)
        job = self._jobs.get(id_.job)
        if job is None or not job.is_current(id_, node):
            self._task_actions.stop_outdated(fx, node, id_)
            return
        if endpoint != NO_ENDPOINT and job.endpoints.get(id_.index) != endpoint:
            job.endpoints[id_.index] = endpoint
            fx.job_changed(job.id)
        if unix_s:
            job.set_started(id_.index, unix_s)
        if phase_of(job.tasks[id_.index]) is not Phase.RUNNING:
            if node in job.unfit:
                job.unfit[node].failed_start = None
            self._attempts.on_response(node, id_)
            self._task_actions.advance(fx, job, id_.index, Transition.START, reason=job.tasks[id_.index].reason)
            self._handovers.task_changed(job, id_.index)

    def on_condition_changed(
        self, fx: Effects, node: str, id_: AllocationId, condition: Condition, *, unix_s: float = 0.0
    ) -> None:
        """Record a task's new status (setup activity, health and freezing), and publish events for the change."""
        job = self._jobs.get(id_.job)
        if job is None:
            return
        is_current = job.is_current(id_, node)
        old = job.conditions.get(id_.index, NO_CONDITION)
        if is_current and job.set_condition(id_.index, condition):
            notify_condition(fx, job, id_.index, old, condition, unix_s=unix_s)
            fx.job_changed(job.id)
            self._handovers.task_changed(job, id_.index)
        if condition.checkpoint is not None:
            checkpoints.on_report(fx, job, node, id_, condition.checkpoint)
        if is_current and condition.activity == AWAITING_GANG:
            member_is_ready(fx, job, id_.index)
        # Only a warning that this home had received earlier has certainly reached the owner.
        idleness = condition.idleness
        if is_current and idleness and idleness.is_overdue and old.idleness and old.idleness.cancel_s:
            element = job.spec.element_of(id_.index)
            positions = job.select_positions(((element, element),)) if job.spec.array is not None else ()
            reason = f"{idleness.text}, and for {format_duration(idleness.cancel_s)} after the notice"
            self._cancel(fx, job, reason, positions)

    def on_ended(self, fx: Effects, node: str, ended: Ended) -> None:
        """Record the result of a current attempt, and acknowledge it unless the job belongs to another ledger."""
        id_ = ended.id
        result = ended.result
        if not self._task_actions.has_issued(id_.job):
            return
        if result.lost or result.stopped:
            self._missing.on_gone(fx, node, id_)
        else:
            self._missing.on_found(fx, node, id_)
        self._ranges.on_allocation_reported(fx, node, id_)
        job = self._jobs.get(id_.job)
        self._attempts.on_response(node, id_)
        self._handovers.attempt_ended(node, id_)
        self._attempts.stopped(node, id_)
        if job is not None and job.is_current(id_, node):
            self._restarts.attempt_ended(fx, job, id_.index, result)
        elif job is not None:
            self._task_actions.add_late_result(fx, job, id_, node, result)
            self._gangs.member_exited(fx, job, id_)
        if job is not None:
            checkpoints.on_exit(fx, job, id_.index)
            self._quotas.on_exited(job, id_)
        fx.send(node, EndedAck((id_,)))

    def on_gone(self, fx: Effects, node: str, gone: Gone) -> None:
        """Handle attempts that a node does not have. Those that it had admitted are lost."""
        is_unreachable = self._task_actions.batch_grace.is_unreachable(node)  # A failover agent has no tasks.
        reason = f"node {node} failed" if is_unreachable else f"node {node} no longer has the task"
        for id_ in gone.ids:
            self._attempts.stopped(node, id_)
            job = self._jobs.get(id_.job)
            if job is None:
                continue
            if not is_unreachable:
                self._missing.on_gone(fx, node, id_)
            is_current = job.is_current(id_, node)
            if is_current and self._task_actions.batch_grace.protects(job, node):
                continue
            if is_current and phase_of(job.tasks[id_.index]) is not Phase.REQUESTED:
                self._restarts.attempt_lost(fx, job, id_.index, reason)
            elif not (is_unreachable and job.spec.is_sole_writer):  # The host may still run it.
                self._task_actions.on_exited(fx, job, id_)
                self._gangs.member_exited(fx, job, id_)

    def on_allocation_status(self, fx: Effects, node: str, status: AllocationStatus) -> None:
        """Reconcile a node's allocations with the records: stop the outdated ones and update the rest."""
        endpoints = status.endpoints or (NO_ENDPOINT,) * len(status.ids)
        conditions = status.conditions or (NO_CONDITION,) * len(status.ids)
        start_times = status.started_unix_s or (0.0,) * len(status.ids)
        allocations = zip(status.ids, status.running, endpoints, conditions, start_times, strict=False)
        for id_, running, endpoint, condition, unix_s in allocations:
            if running:  # A restarted agent also lists the containers that it has yet to find.
                self._missing.on_found(fx, node, id_)
            self._ranges.on_allocation_reported(fx, node, id_)
            self.on_condition_changed(fx, node, id_, condition)
            job = self._jobs.get(id_.job)
            if job is None or not job.is_current(id_, node):
                self._task_actions.stop_outdated(fx, node, id_)
            elif running:
                self.on_started(fx, node, id_, endpoint, unix_s)
            elif phase_of(job.tasks[id_.index]) is Phase.REQUESTED:
                self.on_admitted(fx, node, Admitted(id_.job, ((id_.index, id_.attempt),)))


def _describe_refusal(node: str, response: Refused) -> str:
    if response.cause == ANSWERED_BEFORE:
        return f"{node} no longer has this attempt"
    has_amounts = (response.need or response.free) and response.cause != OLDER_LEADER
    amounts = f": requested {response.need}, free {response.free}" if has_amounts else ""
    return f"{node} refused: {response.cause}{amounts}"
