"""Handles what nodes answer about this home's attempts: taken, refused, started, ended, or not there.

An answer counts only for a task's newest attempt, while that is live. A node that has an older one is asked to stop it.
`restart_policy.py` decides what follows from an end, `gangs.py` does for gangs.
"""

from __future__ import annotations

from scheduler.core.effects import Effects
from scheduler.home.fast_path import FastPath
from scheduler.home.gangs import Gangs
from scheduler.home.handover import Handovers
from scheduler.home.lifecycle import Phase, Step, phase_of
from scheduler.home.notices import tell_condition
from scheduler.home.queue_client import QueueClient
from scheduler.home.restart_policy import RestartPolicy
from scheduler.home.task_actions import HomePart, TaskActions
from scheduler.home.task_ranges import HomeRanges
from scheduler.model.condition import NO_CONDITION, Condition
from scheduler.model.messages import (
    MAY_HAVE_RUN,
    Admitted,
    AllocationStatus,
    Ended,
    EndedAck,
    Gone,
    Refused,
    Reserved,
)
from scheduler.model.task import NO_ENDPOINT, AllocationId, Endpoint
from scheduler.settings.job_policy import RESERVED_AS


class NodeAnswers(HomePart):
    def __init__(
        self,
        actions: TaskActions,
        handovers: Handovers,
        gangs: Gangs,
        restarts: RestartPolicy,
        fast_path: FastPath,
        queue_client: QueueClient,
        ranges: HomeRanges,
    ) -> None:
        super().__init__(actions)
        self._handovers = handovers
        self._gangs = gangs
        self._restarts = restarts
        self._fast_path = fast_path
        self._queue_client = queue_client
        self._ranges = ranges

    def on_admitted(self, fx: Effects, node: str, answer: Admitted) -> None:
        """The node took these attempts; outdated ones are stopped."""
        job = self._jobs.get(answer.job)
        for index, attempt in answer.tasks:
            id_ = AllocationId(answer.job, index, attempt)
            self._attempts.answered(node, id_)
            if job is None or not job.current(id_, node):
                self._task_actions.stop_outdated(fx, node, id_)
            elif phase_of(job.tasks[index]) is Phase.ASKED:
                job.refusals = 0
                self._task_actions.advance(fx, job, index, Step.ADMIT, reason=job.tasks[index].reason)
                self._gangs.admitted(job, index)

    def on_reserved(self, fx: Effects, node: str, answer: Reserved) -> None:
        job = self._jobs.get(answer.job)
        for index, attempt in answer.tasks:
            id_ = AllocationId(answer.job, index, attempt)
            if job is None or not job.current(id_, node):
                self._task_actions.stop_outdated(fx, node, id_)
            elif phase_of(job.tasks[index]) is Phase.ASKED:
                self._gangs.reserved(fx, job, id_, node)

    def on_refused(self, fx: Effects, node: str, answer: Refused) -> None:
        """The node did not take these attempts: they wait again, at the leader."""
        job = self._jobs.get(answer.job)
        amounts = f": requested {answer.need}, free {answer.free}" if answer.need or answer.free else ""
        why = f"{node} refused: {answer.cause}{amounts}"
        self._fast_path.refused(fx.now)
        if job is not None and answer.cause.startswith(RESERVED_AS):
            self._restarts.node_reserved(fx, job, node, answer.cause)
        members = []
        for index, attempt in answer.tasks:
            id_ = AllocationId(answer.job, index, attempt)
            self._attempts.answered(node, id_)
            if job is None or not job.current(id_, node) or phase_of(job.tasks[index]) is not Phase.ASKED:
                continue
            if job.spec.gang is not None:
                members.append(index)
                continue
            if answer.cause in MAY_HAVE_RUN and self._restarts.may_have_run(fx, job, index, why):
                continue
            self._task_actions.advance(fx, job, index, Step.REFUSE, reason=why)
            job.refusals += 1
            self._task_actions.retry_later(fx, job, index, self._task_actions.retry_pause_s(job))
            self._queue_client.resend(job)
        if job is not None and members:
            self._gangs.refused(fx, job, members, why)

    def on_started(
        self, fx: Effects, node: str, id_: AllocationId, reach: Endpoint = NO_ENDPOINT, unix_s: float = 0.0
    ) -> None:
        """The container runs; since when, and where it is reached, no ledger has: its node sends it again."""
        self._ranges.heard_of(fx, node, id_)
        job = self._jobs.get(id_.job)
        if job is None or not job.current(id_, node):
            self._task_actions.stop_outdated(fx, node, id_)
            return
        if reach != NO_ENDPOINT and job.reach.get(id_.index) != reach:
            job.reach[id_.index] = reach
            fx.job_changed(job.id)
        if unix_s:
            job.running_since(id_.index, unix_s)
        if phase_of(job.tasks[id_.index]) is not Phase.RUNNING:
            self._attempts.answered(node, id_)
            self._task_actions.advance(fx, job, id_.index, Step.START, reason=job.tasks[id_.index].reason)
            self._handovers.task_changed(job, id_.index)

    def on_condition_changed(self, fx: Effects, node: str, id_: AllocationId, condition: Condition) -> None:
        """What a task is doing now, which is only shown to users."""
        job = self._jobs.get(id_.job)
        if job is None or not job.current(id_, node):
            return
        old = job.conditions.get(id_.index, NO_CONDITION)
        if job.set_condition(id_.index, condition):
            tell_condition(fx, job, id_.index, old, condition)
            fx.job_changed(job.id)
            self._handovers.task_changed(job, id_.index)

    def on_ended(self, fx: Effects, node: str, ended: Ended) -> None:
        """Take the result if it is the newest attempt's; let the node forget it, unless the job is another ledger's."""
        id_, result = ended.id, ended.result
        if not self._task_actions.gave_out(id_.job):
            return
        self._ranges.heard_of(fx, node, id_)
        job = self._jobs.get(id_.job)
        self._attempts.answered(node, id_)
        self._handovers.attempt_ended(node, id_)
        self._attempts.stopped(node, id_)
        if job is not None and job.current(id_, node):
            self._restarts.attempt_ended(fx, job, id_.index, result)
        elif job is not None:
            self._task_actions.add_late_result(fx, job, id_, node, result)
        fx.send(node, EndedAck((id_,)))

    def on_gone(self, fx: Effects, node: str, gone: Gone) -> None:
        """The node does not have these: what it had admitted is lost."""
        for id_ in gone.ids:
            self._attempts.stopped(node, id_)
            job = self._jobs.get(id_.job)
            if job is not None and job.current(id_, node) and phase_of(job.tasks[id_.index]) is not Phase.ASKED:
                self._restarts.attempt_lost(fx, job, id_.index, f"node {node} no longer has the task")

    def on_allocation_status(self, fx: Effects, node: str, holding: AllocationStatus) -> None:
        """What a node has of ours: the outdated is stopped, the rest is brought up to date."""
        reaches = holding.reach or (NO_ENDPOINT,) * len(holding.ids)
        conditions = holding.conditions or (NO_CONDITION,) * len(holding.ids)
        since = holding.started_unix_s or (0.0,) * len(holding.ids)
        held = zip(holding.ids, holding.running, reaches, conditions, since, strict=False)
        for id_, running, reach, condition, unix_s in held:
            self._ranges.heard_of(fx, node, id_)
            self.on_condition_changed(fx, node, id_, condition)
            job = self._jobs.get(id_.job)
            if job is None or not job.current(id_, node):
                self._task_actions.stop_outdated(fx, node, id_)
            elif running:
                self.on_started(fx, node, id_, reach, unix_s)
            elif phase_of(job.tasks[id_.index]) is Phase.ASKED:
                self.on_admitted(fx, node, Admitted(id_.job, ((id_.index, id_.attempt),)))
