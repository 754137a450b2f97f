"""Give up the attempts on an unreachable node when its grace period or their leases expire, and explain the wait."""

from math import inf

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.home.jobs import Job
from scheduler.home.known_homes import UNAVAILABLE_REASONS
from scheduler.home.restart_policy import AWAITS_FREEZE, RestartPolicy
from scheduler.home.task_actions import HomeComponent, TaskActions
from scheduler.home.task_ranges import HomeRanges
from scheduler.model.job import OnLost
from scheduler.model.task import AllocationId


class NodeLosses(HomeComponent):
    def __init__(self, actions: TaskActions, restarts: RestartPolicy, ranges: HomeRanges) -> None:
        super().__init__(actions)
        self._batch_grace = actions.batch_grace
        self._restarts = restarts
        self._ranges = ranges
        self._timers.handle(node_grace=self.on_grace_expired, batch_grace=self._on_batch_grace_expired)
        self._timers.handle(lease_expiry=self._on_lease_expired)

    def on_grace_expired(self, fx: Effects, node: str) -> None:
        """Treat the attempts on a node as lost, because the node stayed unreachable for the whole grace period.

        Each task is retried or marked as lost according to its job's `on_lost` policy.
        """
        if not self._view.alive(node):
            self._lose_attempts(fx, node)

    def on_up(self, node: str) -> None:
        """Continue with the attempts that have outlasted their node's absence, which dropped their stop requests."""
        for id_ in self._attempts.on_node(node):
            job = self._jobs[id_.job]
            record = job.tasks[id_.index]
            if record.leaving:
                self._attempts.stop(node, id_)
            elif record.reason == AWAITS_FREEZE.format(node):
                job.put(id_.index, replace(record, reason=f"node {node} was unreachable"))

    def _on_batch_grace_expired(self, fx: Effects, node: str) -> None:
        if self._batch_grace.is_unreachable(node):
            self._lose_attempts(fx, node)

    def _lose_attempts(self, fx: Effects, node: str) -> None:
        if self._batch_grace.due_s(node) is None:
            self._attempts.on_lost(node)
            self._ranges.on_lost(fx, node)
        for id_ in self._attempts.on_node(node):
            job = self._jobs[id_.job]
            if not self._batch_grace.protects(job, node):
                self._restarts.attempt_lost(fx, job, id_.index, f"node {node} failed")

    def describe_unavailable(self, job: Job, node: str, now: float) -> str:
        """Describe why a node is unavailable and what will happen to a job's tasks on it.

        Return "" if it is available.
        """
        status = UNAVAILABLE_REASONS.get(self._view.membership(node))
        expiry_s = self._lease_expiry_s(job, node) if job.spec.is_sole_writer else None
        if expiry_s is not None and job.spec.has_write_lease:
            return f"{status or 'has failed'}; {self._write_leases.describe_wait(node)}"
        if expiry_s is not None:
            wait = f" in {max(0.0, expiry_s - now):.0f} s" if now < inf else ""
            if job.record.held:
                release = f"run `fofoca job release {job.id}` to let it restart"
                return f"{status or 'has lost the task'}; the job is held, so {release} after its lease expires{wait}"
            return (
                f"{status or 'has lost the task'}; the next attempt starts when the previous attempt's lease expires"
                f"{wait} (--on-lost single)"
            )
        due_s = self._timers.due_s(("node_grace", node))
        if self._batch_grace.protects(job, node):
            status = status or "is unreachable"
            due_s = self._batch_grace.due_s(node)
        if status is None:
            return ""
        if due_s is None:
            return status
        if job.spec.on_lost is OnLost.FAIL:
            consequence = "will be marked as lost"
        else:
            consequence = "will be rescheduled"
        wait = f" in {max(0.0, due_s - now):.0f} s" if now < inf else ""
        return f"{status}; its tasks {consequence}{wait}"

    def _lease_expiry_s(self, job: Job, node: str) -> float | None:
        """Return the time when the last revoked lease of a job's attempts on `node` expires, or None."""
        records = ((index, job.tasks[index]) for index in job.live)
        ids = (AllocationId(job.id, index, record.attempt) for index, record in records if record.node == node)
        expiries_s = (self._timers.due_s(("lease_expiry", id_)) for id_ in ids)
        return max(filter(None, expiries_s), default=None)

    def _on_lease_expired(self, fx: Effects, id_: AllocationId) -> None:
        """Retry a task from a failed node, or mark it as lost, now that its lease has expired.

        The expiry of a `single` lease guarantees that the old attempt has stopped. A write lease is checked again.
        """
        job = self._jobs.get(id_.job)
        if job is not None and id_.index in job.live and job.tasks[id_.index].attempt == id_.attempt:
            record = job.tasks[id_.index]
            reason = f"node {record.node} failed" if job.spec.has_write_lease else record.reason
            self._restarts.attempt_lost(fx, job, id_.index, reason)
