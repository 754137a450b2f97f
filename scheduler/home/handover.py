"""Move a service off a draining or reserved node without downtime, by starting the next attempt before stopping the old
one.

The next attempt is created as usual and becomes the current one. The old attempt is then outdated, as if its node had
been unreachable, but the home delays stopping it. The ledger therefore needs no record of handovers, and other
components never see two live attempts. If the home restarts during a handover, it stops the old attempt, which only
causes a short gap.

These jobs are stopped before they move:

- Jobs whose attempts must never overlap (`JobSpec.is_sole_writer`).
- Jobs with licences, because no spare licence may be available.
- Gangs, whose members start together.
- Service instances that write to volumes.
- Jobs for which no other node has capacity.

If only a sleeping host has capacity, any service continues to run until that host is awake.
"""

from itertools import islice

import msgspec

from scheduler.core.effects import Effects
from scheduler.home.fast_path import FastPath
from scheduler.home.job_constraints import with_memory_need
from scheduler.home.jobs import Job
from scheduler.home.lifecycle import Phase, Transition, phase_of
from scheduler.home.task_actions import HomeComponent, TaskActions
from scheduler.home.unfit_nodes import EXCLUDED_MAX
from scheduler.model.condition import NO_CONDITION, HealthState
from scheduler.model.job import Constraint, JobKind
from scheduler.model.task import AllocationId
from scheduler.placement.image_locality import image_prefixes

Key = tuple[int, int]
"""A job's ID and a task's index."""


class Handovers(HomeComponent):
    """Tracks the outdated attempts that may keep running until their replacements are ready."""

    def __init__(self, actions: TaskActions, fast_path: FastPath) -> None:
        super().__init__(actions)
        self._fast_path = fast_path
        self._old: dict[Key, tuple[str, AllocationId]] = {}
        self._timers.handle(handover=self.on_timer)

    def begin(self, fx: Effects, job: Job, index: int, within_s: float, cause: str) -> bool:
        """Start a task's next attempt on another node while the current one keeps running. Return whether it did.

        The old attempt stops when the new one is ready, or after at most `within_s`. Nothing happens if the job does
        not allow overlapping attempts, or if no other node has capacity.
        """
        record = job.tasks[index]
        within_s = min(within_s, self._config.handover_s)
        if within_s <= 0 or (job.id, index) in self._old or not self._can_overlap(job, index):
            return False
        targets = self.find_other_nodes(fx, job, record.node)
        if not targets:
            return False
        node = record.node
        id_ = AllocationId(job.id, index, record.attempt)
        endpoint = job.endpoints.get(index)
        reason = f"{cause}; attempt {record.attempt} keeps running there until the next one is ready"
        # Mark the attempt as leaving, so that it does not count toward `attempts_max`.
        job.put(index, msgspec.structs.replace(record, leaving=reason))
        self._old[job.id, index] = node, id_
        self._timers.set(("handover", (job.id, index)), fx.now + within_s)
        self._task_actions.advance(fx, job, index, Transition.RETRY, reason=reason)
        self._task_actions.retry_later(fx, job, index, 0.0)
        if endpoint is not None:
            job.endpoints[index] = endpoint
        # Name the target explicitly, because the local view may not show yet that the old node is draining.
        self._fast_path.place_at(fx, job, targets[0])
        return True

    def may_keep_running(self, node: str, id_: AllocationId) -> bool:
        return self._old.get((id_.job, id_.index)) == (node, id_)

    def task_changed(self, job: Job, index: int) -> None:
        """Stop a moving task's old attempt once its replacement is running and healthy, or the task has finished."""
        if (job.id, index) not in self._old:
            return
        record = job.task(index)
        condition = job.conditions.get(index, NO_CONDITION)
        has_check = job.spec.life.health is not None or condition.uses_image_check
        healthy = condition.health is HealthState.HEALTHY or not has_check
        if record.state.final or (phase_of(record) is Phase.RUNNING and healthy):
            self.finish((job.id, index))

    def finish(self, key: Key) -> None:
        old = self._old.pop(key, None)
        if old is not None:
            self._timers.cancel(("handover", key))
            self._attempts.stop(*old)

    def finish_all(self, job: Job) -> None:
        """Stop all attempts of a job that were left running until their replacements are ready."""
        for job_id, index in list(self._old):
            if job_id == job.id:
                self.finish((job_id, index))

    def attempt_ended(self, node: str, id_: AllocationId) -> None:
        if self.may_keep_running(node, id_):
            self.finish((id_.job, id_.index))

    def on_timer(self, fx: Effects, key: Key) -> None:
        """Stop the old attempt after a handover timed out.

        Clear the task's endpoint if its replacement is not running yet.
        """
        job_id, index = key
        job = self._jobs.get(job_id)
        if job is not None and phase_of(job.task(index)) is not Phase.RUNNING:
            job.endpoints.pop(index, None)
            fx.job_changed(job.id)
        self.finish(key)

    @staticmethod
    def _can_overlap(job: Job, index: int) -> bool:
        record = job.tasks[index]
        spec = job.spec
        if spec.kind is not JobKind.SERVICE or spec.is_sole_writer:
            return False
        if spec.gang is not None or spec.queueing.licences:
            return False
        if spec.service is not None and spec.files.has_writable_volume:
            return False
        return not job.pending_reasons and not record.leaving and phase_of(record) is Phase.RUNNING

    def find_other_nodes(self, fx: Effects, job: Job, node: str) -> list[str]:
        """Return other nodes that have capacity for the job or its whole gang now, or none if there are too few."""
        nodes, missing, _ = self._search(fx, job, node)
        return [] if missing else nodes

    def awaits_boot(self, fx: Effects, job: Job, node: str) -> bool:
        """If a service can leave a node only for standby hosts, request these hosts and return True."""
        if job.spec.kind is not JobKind.SERVICE:
            return False
        _, missing, required = self._search(fx, job, node)
        per_node = job.spec.gang.tasks_per_node if job.spec.gang is not None else 1
        return missing > 0 and self._wake_for(fx, job.spec.request * per_node, required, missing)

    def _search(self, fx: Effects, job: Job, node: str) -> tuple[list[str], int, tuple[Constraint, ...]]:
        """Return the other nodes that have capacity, the number of nodes that the job lacks, and its constraints."""
        spec = job.spec
        required = self._job_policy.constraints(spec, fx.now)
        images = image_prefixes(spec.image_digest)
        required = with_memory_need(spec, map(job.task, islice(job.live, EXCLUDED_MAX)), required)
        count, per_node = (spec.gang.nodes, spec.gang.tasks_per_node) if spec.gang is not None else (1, 1)
        nodes = self._view.best(spec.request * per_node, required, job.id, images, count=count, avoid=frozenset({node}))
        return nodes, count - len(nodes), required
