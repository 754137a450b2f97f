"""Give the batch tasks of an unreachable host the longer grace period of the cluster's policy.

This is Slurm's SlurmdTimeout. A batch task that restarts loses its work, so it waits longer than a service does. A
failover agent uses the host's name but has none of its tasks, so its responses do not end the period.
"""

from scheduler.core.effects import Effects
from scheduler.home.jobs import Job
from scheduler.model.job import JobKind, State
from scheduler.model.reason_tags import is_set_down
from scheduler.placement.node import Membership
from scheduler.placement.requirements import failover_host
from scheduler.settings.shared import Component


class BatchGrace(Component):
    """The grace periods of one home node. Each is a timer, which the home node handles."""

    def start(self, fx: Effects, node: str, minimum_s: float) -> None:
        """Start a host's period, unless it would not exceed `minimum_s`, which all tasks get."""
        self.cancel(node)
        if self._settings.policy.batch_lost_grace_s > minimum_s:
            self._timers.set(("batch_grace", node), fx.now + self._settings.policy.batch_lost_grace_s)

    def cancel(self, node: str) -> None:
        self._timers.cancel(("batch_grace", node))

    def end_if_set_down(self, fx: Effects, node: str, reason: str) -> None:
        """End a host's period now if an operator has set it down. Its failover agent reports that drain."""
        if is_set_down(reason) and self.due_s(node) is not None:
            self._timers.set(("batch_grace", node), fx.now)
            fx.report_only = False

    def presumed_running(self, job: Job) -> set[int]:
        """Return the tasks whose start an unreachable host cannot confirm after this home's restart or failover.

        The ledger does not record starts, so their records are pending, although the tasks are probably running.
        """
        unconfirmed = (index for index in job.resumed if job.tasks[index].state is State.PENDING)
        return {index for index in unconfirmed if self.protects(job, job.tasks[index].node)}

    def due_s(self, node: str) -> float | None:
        """Return the end of a host's period, or None if it has none or has returned."""
        due_s = self._timers.due_s(("batch_grace", node))
        return due_s if due_s is not None and self.is_unreachable(node) else None

    def protects(self, job: Job, node: str) -> bool:
        """Return whether a job's attempts on a host must not be treated as lost yet."""
        return job.spec.kind is JobKind.BATCH and self.due_s(node) is not None

    def is_unreachable(self, node: str) -> bool:
        """Return whether a host is unreachable, even if a failover agent has taken its name."""
        if node == self._me:
            return self._config.is_failover_agent
        status = self._view.get(node)
        if status is not None and failover_host(status.report):
            return True
        return not self._view.alive(node) and self._view.membership(node) is not Membership.DOWN
