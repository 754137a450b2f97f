"""Stop attempts so that their tasks can be rescheduled, after a requeue, an eviction or a preemption.

The attempt is marked as leaving in the ledger and then stopped. When its result arrives, `restart_policy.py` queues the
task again. The attempt does not count toward `attempts_max`.
"""

from collections.abc import Callable
from math import inf

import msgspec

from scheduler.core.effects import Effects
from scheduler.core.records import put_task
from scheduler.home.handover import Handovers
from scheduler.home.jobs import Job
from scheduler.home.lifecycle import Phase, phase_of
from scheduler.home.notices import notify_job
from scheduler.home.task_actions import HomeComponent, TaskActions
from scheduler.model.errors import OperationNotAllowed
from scheduler.model.events import RequeueJob
from scheduler.model.formatting import PREEMPTED_ON
from scheduler.model.job import JobKind, OnLost
from scheduler.model.messages import Evict, PreemptDeclined, PreemptTasks
from scheduler.model.notice import NoticeKind
from scheduler.model.reasons import for_job
from scheduler.model.task import AllocationId
from scheduler.settings.job_policy import OWNER_SUSPENDED
from scheduler.settings.preemption_notice import notice_s

DEADLINE_MARGIN_S = 1.0
"""A drain's deadline counts as reached within this time, because the node's last request can be slightly early."""


class Requeues(HomeComponent):
    def __init__(self, actions: TaskActions, handovers: Handovers, replace_job: Callable[[Effects, int], bool]) -> None:
        super().__init__(actions)
        self._handovers = handovers
        self._replace_job = replace_job
        """Returns whether a service or site replaces this job with another one before stopping it."""

    def on_requeue_job(self, fx: Effects, job: Job, event: RequeueJob) -> None:
        """Stop a job's live tasks and queue them again on request, regardless of the job's `on_lost` policy."""
        indices = job.live_among(job.select_positions(event.tasks))
        if not indices:
            if job.finished:
                state = "finished"
            elif event.tasks:
                state = "no running tasks among those selected"
            else:
                state = "no running tasks"
            hint = " To run it again, submit a new job." if job.finished else ""
            if job.finished and job.spec.array is not None:
                hint = " To run tasks again, submit a new job with their indexes in --array."
            raise OperationNotAllowed(f"Cannot requeue job {job.id}: it has {state}.{hint}")
        notify_job(fx, job, NoticeKind.JOB_REQUEUED, "requeued", by=event.by, tasks=event.tasks)
        self._handovers.finish_all(job)
        if event.by in ("", job.record.owner):
            reason = "requeued by its owner"
        else:
            reason = "requeued by an operator"
        for index in indices:
            record = job.tasks[index]
            if record.leaving:  # During the notice of a preemption, the script is not stopped and can exit with 0.
                job.put(index, msgspec.structs.replace(record, again=True, requeued_attempt=record.attempt))
                put_task(fx, job.id, index, job.tasks[index])
            self.requeue(fx, job, index, reason, again=True)

    def requeue(self, fx: Effects, job: Job, index: int, reason: str, *, again: bool) -> None:
        """Stop a task's live attempt so that the task is rescheduled.

        If `again` is true, the task is always retried. Otherwise the job's `on_lost` policy decides.

        In a gang with a script, only the script is stopped, and its exit stops the other members. It can then start
        steps during its grace period, and its next attempt cannot overlap with it.
        """
        record = job.tasks[index]
        first = job.spec.element_of(index)
        follows_script = job.spec.has_leader and index != first and first in job.live
        if follows_script:
            self.requeue(fx, job, index=first, reason=reason, again=again)
        if not record.leaving:
            job.put(index, msgspec.structs.replace(record, leaving=reason, again=again, reason=reason))
            put_task(fx, job.id, index, job.tasks[index])
            if not follows_script:
                self._attempts.stop(record.node, AllocationId(job.id, index, record.attempt))
            fx.job_changed(job.id)

    def stop_suspended(self, fx: Effects) -> None:
        """Requeue suspended users' jobs of kind `service`, which never finish. Running batch tasks may finish."""
        for job in self._jobs.values():
            if job.record.owner in self._job_policy.suspended and job.spec.kind is JobKind.SERVICE:
                self._handovers.finish_all(job)
                for index in list(job.live):
                    self.requeue(fx, job, index, OWNER_SUSPENDED, again=True)

    def on_evict(self, fx: Effects, node: str, evict: Evict) -> None:
        for id_ in evict.ids:
            job = self._jobs.get(id_.job)
            if job is None or not job.is_current(id_, node):
                self._task_actions.stop_outdated(fx, node, id_)
            elif not self._replace_job(fx, job.id):
                if evict.within_s > DEADLINE_MARGIN_S and self._handovers.awaits_boot(fx, job, node):
                    continue  # The node repeats its request.
                reason = f"node {node} is draining"
                if not self._handovers.begin(fx, job, id_.index, evict.within_s, reason):
                    self.requeue(fx, job, id_.index, reason, again=job.spec.kind is JobKind.SERVICE)

    def move_service(self, fx: Effects, job: Job, index: int, reason: str) -> bool:
        """Move a service's task to another node, without downtime if possible. Return False if no node has capacity."""
        if self._replace_job(fx, job.id):
            return True
        node = job.tasks[index].node
        if self._handovers.awaits_boot(fx, job, node) or not self._handovers.find_other_nodes(fx, job, node):
            return False
        if not self._handovers.begin(fx, job, index, inf, reason):
            self.requeue(fx, job, index, reason, again=True)
        return True

    def on_preempt_tasks(self, fx: Effects, node: str, item: PreemptTasks) -> None:
        """Preempt the requested attempts, each together with the rest of its gang, and decline those that cannot be
        preempted.
        """
        declined: dict[bool, list[AllocationId]] = {}  # by whether the refusal is permanent
        for id_ in item.ids:
            job = self._jobs.get(id_.job)
            if job is None or not job.is_current(id_, node):
                self._handovers.attempt_ended(node, id_)
                self._task_actions.stop_outdated(fx, node, id_)
            elif not job.tasks[id_.index].leaving:
                members = job.live_members(id_.index)
                at_limit = self._is_at_preemption_limit(job, members)
                if at_limit or self._is_partial_gang(job, members):
                    declined.setdefault(at_limit, []).append(id_)
                    continue
                for index in sorted(members):
                    self._preempt(fx, job, index, f"{PREEMPTED_ON} {node} {for_job(item.job)} (tier {item.tier})")
        for permanently, ids in declined.items():
            fx.send(node, PreemptDeclined(tuple(ids), permanently))

    def _is_at_preemption_limit(self, job: Job, members: list[int]) -> bool:
        """Return whether any of these tasks has reached the maximum number of preemptions."""
        return any(job.tasks[index].preempted >= self._settings.preemption.times_max for index in members)

    @staticmethod
    def _is_partial_gang(job: Job, members: list[int]) -> bool:
        """Return whether the job is a gang in which some task has finished or is not running yet."""
        running = all(phase_of(job.tasks[index]) is Phase.RUNNING for index in members)
        return job.spec.gang is not None and (job.has_finished_member(members[0]) or not running)

    def _preempt(self, fx: Effects, job: Job, index: int, reason: str) -> None:
        record = job.tasks[index]
        if not record.leaving:
            unix_s = self._wall.unix_s(fx.now)
            job.put(index, msgspec.structs.replace(record, preempted=record.preempted + 1, preempted_unix_s=unix_s))
            self.requeue(fx, job, index, reason, again=job.spec.on_lost is not OnLost.FAIL)
            if job.spec.has_leader and notice_s(self._settings, job.spec):
                # The other members only signal their steps. They are stopped when the script has exited.
                self._attempts.stop(record.node, AllocationId(job.id, index, record.attempt))
