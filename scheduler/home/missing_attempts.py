"""Let an attempt continue if its host returns before the task has a newer attempt.

An attempt is *missing* if it was given up only because its host was unreachable. Its task is queued as after any loss,
so a real failure is handled without delay. The next attempt fences the missing one as usual. Until then, the missing
attempt is still the task's latest one, and can be reinstated without accepting a second result.
"""

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.records import put_task
from scheduler.home.jobs import Job
from scheduler.home.task_actions import HomeComponent
from scheduler.model.job import JobKind
from scheduler.model.messages import Reconcile
from scheduler.model.task import AllocationId

STATUS_INTERVALS_MAX = 3
"""For how many of a node's status intervals a placement on that node waits for news of a missing attempt."""


class MissingAttempts(HomeComponent):
    def on_found(self, fx: Effects, node: str, id_: AllocationId) -> None:
        """Reinstate an attempt that a node has reported, if it is missing and may continue."""
        job = self._jobs.get(id_.job)
        if job is None or not job.is_missing(id_, node):
            return
        if self._may_continue(job):
            self._task_actions.reinstate(fx, job, id_.index)
        else:
            self._give_up(fx, job, id_.index)

    def on_gone(self, fx: Effects, node: str, id_: AllocationId) -> None:
        """Stop waiting for a missing attempt that did not survive."""
        job = self._jobs.get(id_.job)
        if job is not None and job.is_missing(id_, node):
            self._give_up(fx, job, id_.index)

    def give_up_all(self, fx: Effects, job: Job) -> None:
        for index in list(job.missing or ()):
            self._give_up(fx, job, index)

    def delay_successors(self, fx: Effects, job: Job, node: str) -> None:
        """Delay the tasks that may still run on a node, and query that node. Call this before placing the job there.

        A returning node's capacity can be known before its tasks are, and a new attempt would stop the old one.
        """
        if not job.missing:
            return
        for index, waited_s in list(job.missing.items()):
            id_ = AllocationId(job.id, index, job.tasks[index].attempt)
            is_overdue = waited_s >= STATUS_INTERVALS_MAX * self._config.holding_interval_s
            if job.is_missing(id_, node) and not job.is_delayed(index) and not is_overdue:
                job.missing[index] += self._config.retry_s
                job.remove_retry(index)
                self._task_actions.retry_later(fx, job, index, self._config.retry_s)
                self._task_actions.mark_changed(fx, job)
                fx.send(node, Reconcile((id_,)))

    def _may_continue(self, job: Job) -> bool:
        if job.spec.kind is JobKind.SERVICE:
            return job.record.owner not in self._job_policy.suspended
        # Other tasks may have taken the attempt's share of a limit.
        throttle = job.spec.array.throttle if job.spec.array else 0
        is_throttled = 0 < throttle <= job.slots
        return not is_throttled and not job.queue_status.quota

    def _give_up(self, fx: Effects, job: Job, index: int) -> None:
        job.put(index, replace(job.tasks[index], tries_before_loss=None))
        put_task(fx, job.id, index, job.tasks[index])
        if job.is_delayed(index):
            self._timers.set(("retry", (job.id, index)), fx.now)
        self._task_actions.mark_changed(fx, job)
