"""Moves services off drained or reserved nodes without a gap: the old attempt runs on until the next one is up.

The next attempt is made as usual and becomes the current one. The old one is outdated, as if its node had been away,
but its home stops it a little later. So the ledger needs no record of handovers, and other parts need not know of two
attempts. A home that restarts meanwhile stops the old one, which only costs a gap.

Some jobs are stopped first: those marked single, of which two attempts may never run; those with licences, which may be
the last ones; gangs, which start together; instances of services that write to volumes; and jobs for which no other
node has capacity.
"""

from __future__ import annotations

import msgspec

from scheduler.core.effects import Effects
from scheduler.home.fast_path import FastPath
from scheduler.home.jobs import Job
from scheduler.home.lifecycle import Phase, Step, phase_of
from scheduler.home.task_actions import HomeComponent, TaskActions
from scheduler.model.condition import NO_CONDITION, HealthState
from scheduler.model.job import JobKind, OnLost
from scheduler.model.task import AllocationId
from scheduler.placement.image_locality import image_prefixes

Key = tuple[int, int]


class Handovers(HomeComponent):
    """The outdated attempts of one home that may run on, by task."""

    def __init__(self, actions: TaskActions, fast_path: FastPath) -> None:
        super().__init__(actions)
        self._fast_path = fast_path
        actions.on_final, actions.may_keep_running = self.task_changed, self.may_keep_running
        self._old: dict[Key, tuple[str, AllocationId]] = {}
        self._timers.handle(handover=self.on_timer)

    def begin(self, fx: Effects, job: Job, index: int, within_s: float, cause: str) -> bool:
        """Make the next attempt of a task before its present one is stopped, if that may be; return whether it may."""
        record, within_s = job.tasks[index], min(within_s, self._config.handover_s)
        if within_s <= 0 or (job.id, index) in self._old or not self._can_overlap(job, index):
            return False
        targets = self.find_other_nodes(fx, job, record.node)
        if not targets:
            return False
        node, id_, endpoint = record.node, AllocationId(job.id, index, record.attempt), job.endpoints.get(index)
        reason = f"{cause}; attempt {record.attempt} keeps running there until the next one is ready"
        # Marked as leaving, so that it does not count as a try.
        job.put(index, msgspec.structs.replace(record, leaving=reason))
        self._old[job.id, index] = node, id_
        self._timers.set(("handover", (job.id, index)), fx.now + within_s)
        self._task_actions.advance(fx, job, index, Step.RETRY, reason=reason)
        self._task_actions.retry_later(fx, job, index, 0.0)
        if endpoint is not None:
            job.endpoints[index] = endpoint
        # Not where our own view finds best: it may not know yet that the node takes nothing more.
        self._fast_path.place_at(fx, job, targets[0])
        return True

    def may_keep_running(self, node: str, id_: AllocationId) -> bool:
        return self._old.get((id_.job, id_.index)) == (node, id_)

    def task_changed(self, job: Job, index: int) -> None:
        """A task's newest attempt runs, has ended, or is well: the old one may not be needed any more."""
        if (job.id, index) not in self._old:
            return
        record = job.task(index)
        condition = job.conditions.get(index, NO_CONDITION)
        healthy = condition.health is HealthState.HEALTHY or (
            job.spec.life.health is None and not condition.uses_image_check
        )
        if record.state.final or (phase_of(record) is Phase.RUNNING and healthy):
            self.finish((job.id, index))

    def finish(self, key: Key) -> None:
        old = self._old.pop(key, None)
        if old is not None:
            self._timers.cancel(("handover", key))
            self._attempts.stop(*old)

    def finish_all(self, job: Job) -> None:
        """Its owner wants nothing of it to run on."""
        for key in [key for key in self._old if key[0] == job.id]:
            self.finish(key)

    def attempt_ended(self, node: str, id_: AllocationId) -> None:
        if self.may_keep_running(node, id_):
            self.finish((id_.job, id_.index))

    def on_timer(self, fx: Effects, key: Key) -> None:
        """The handover took too long: end it, and forget the address of a task that does not run yet."""
        job = self._jobs.get(key[0])
        if job is not None and phase_of(job.task(key[1])) is not Phase.RUNNING:
            job.endpoints.pop(key[1], None)
            fx.job_changed(job.id)
        self.finish(key)

    @staticmethod
    def _can_overlap(job: Job, index: int) -> bool:
        record, spec = job.tasks[index], job.spec
        allowed = spec.kind is JobKind.SERVICE and spec.on_lost is not OnLost.SINGLE and spec.gang is None
        allowed = (
            allowed and not spec.queueing.licences and not (spec.service is not None and spec.files.has_writable_volume)
        )
        return allowed and not job.pending_reasons and not record.leaving and phase_of(record) is Phase.RUNNING

    def find_other_nodes(self, fx: Effects, job: Job, node: str) -> list[str]:
        """Return other nodes with room for the job now: one, or as many as a gang needs. Empty if there are too few."""
        spec = job.spec
        required, images = self._job_policy.constraints(spec, fx.now), image_prefixes(spec.image_digest)
        count, per_node = (spec.gang.nodes, spec.gang.tasks_per_node) if spec.gang is not None else (1, 1)
        nodes = self._view.best(spec.request * per_node, required, job.id, images, count=count, avoid=frozenset({node}))
        return nodes if len(nodes) >= count else []
