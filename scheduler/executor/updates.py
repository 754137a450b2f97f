"""Change the limits of running containers when their jobs are updated."""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf

import msgspec

from scheduler.core.effects import Effects
from scheduler.executor.allocation import LocalAllocation
from scheduler.executor.part import NodePart, NodeShared
from scheduler.model.actions import UpdateContainer
from scheduler.model.allocated import grant_on
from scheduler.model.config import expected_run_s
from scheduler.model.events import ContainerUpdated
from scheduler.model.gpus import without_internal
from scheduler.model.job import JobSpec
from scheduler.model.messages import TasksUpdated, UpdateTasks
from scheduler.model.resources import Resources
from scheduler.model.task import Allocation, AllocationId, Result
from scheduler.overcommit.node import Claim, claim_of
from scheduler.placement.fit import first_unmet, shortage
from scheduler.placement.requirements import describe_missing, requirements

NOT_RUNNING = "the task is not running on that node"
FROZEN_NOW = "the task is suspended, or frozen for a higher tier; try again after it resumes"


@dataclass(slots=True)
class _Update:
    """A limit change that the runtime is applying."""

    home: str
    revision: int
    changed: Allocation


class ContainerUpdates(NodePart):
    """The limit changes in progress on one node.

    The larger of the old and new requests is reserved until the runtime responds.
    """

    def __init__(self, node: NodeShared, is_asleep: Callable[[AllocationId], bool]) -> None:
        super().__init__(node)
        self._is_asleep = is_asleep
        self._updates: dict[AllocationId, _Update] = {}

    def on_update_tasks(self, fx: Effects, home: str, directive: UpdateTasks) -> None:
        """Validate and start the change for each task.

        A started change is acknowledged when the runtime has applied it.
        """
        for index, attempt in directive.tasks:
            id_ = AllocationId(directive.job, index, attempt)
            update = self._updates.get(id_)
            if update is not None and update.revision >= directive.revision:
                continue
            local = self._running(id_)
            if local is not None:
                if directive.revision < local.update_revision:
                    continue  # superseded by a newer request
                local.update_revision = directive.revision
            refusal = self._refusal(home, directive.spec, local, update)
            if refusal is not None:
                fx.send(home, TasksUpdated(directive.job, directive.revision, ((index, attempt),), *refusal))
            elif local is not None:
                self._start_update(fx, home, directive, local.allocation)

    def on_container_updated(self, fx: Effects, event: ContainerUpdated) -> None:
        """Complete a change that the runtime has either applied or rolled back."""
        update = self._updates.get(event.id)
        if update is None or update.revision != event.revision:
            return
        del self._updates[event.id]
        local = self._running(event.id)
        if local is None:
            self._send(fx, update, NOT_RUNNING)
            return
        if not event.reason:
            self._move_end(local, update.changed.spec)
            local.allocation = update.changed
            local.write(fx)
        allocation = local.allocation
        self._reserve(event.id, allocation.spec.request, claim_of(allocation.owner, allocation.spec))
        self._send(fx, update, event.reason)

    def is_updating(self, id_: AllocationId) -> bool:
        return id_ in self._updates

    def allocation_ended(self, fx: Effects, local: LocalAllocation, result: Result) -> None:
        """Complete the pending change of a task that has exited.

        A shorter time limit can stop it before the runtime responds.
        """
        update = self._updates.pop(local.allocation.id, None)
        if update is not None:
            shorter = (update.changed.spec.time_limit_s or inf) < (local.allocation.spec.time_limit_s or inf)
            self._send(fx, update, "" if shorter and result.timed_out else NOT_RUNNING)

    # --- Internals

    def _reserve(self, id_: AllocationId, request: Resources, claim: Claim | None = None) -> None:
        """Change a task's reservation. A frozen site reserves its request only when it thaws."""
        self._capacity.resize(id_, self._capacity.reserved(id_) if self._is_asleep(id_) else request, claim)

    def _move_end(self, local: LocalAllocation, spec: JobSpec) -> None:
        """Adjust the task's expected end, because backfill relies on the end times that nodes report."""
        if local.stopping:
            return
        id_ = local.allocation.id
        before_s = expected_run_s(local.allocation.spec, self._config)
        after_s = expected_run_s(spec, self._config)
        if after_s != before_s:
            self._capacity.set_end(id_, self._capacity.end_of(id_) + after_s - before_s)

    def _running(self, id_: AllocationId) -> LocalAllocation | None:
        local = self._allocations.get(id_)
        if local is not None and local.running and local.result is None:
            return local
        return None

    def _refusal(
        self, home: str, spec: JobSpec, local: LocalAllocation | None, update: _Update | None
    ) -> tuple[str, int, int] | None:
        measured = self._reporter.measured
        if local is None or local.allocation.home != home:
            return NOT_RUNNING, 0, 0
        if local.frozen_for is not None:
            return FROZEN_NOW, 0, 0
        if update is not None:
            return "another update of the task is in progress", 0, 0
        if measured is None:
            return "the node is starting", 0, 0
        # Placement rules apply only at the start, but a new limit can need another feature of the node.
        admitted = requirements(local.allocation.spec)
        added = tuple(constraint for constraint in requirements(spec) if constraint not in admitted)
        constraint = first_unmet(added, dict(measured.labels))
        if constraint is not None:
            return describe_missing(constraint), 0, 0
        request = local.allocation.spec.request
        deficit = shortage(without_internal(_larger(request, spec.request) - request), self._capacity.free)
        if deficit is None:
            return None
        return (deficit.dimension, deficit.need, deficit.free)

    def _start_update(self, fx: Effects, home: str, directive: UpdateTasks, allocation: Allocation) -> None:
        grant = allocation.grant and grant_on(directive.spec, directive.spec.request, self._capacity.allocatable)
        changed = msgspec.structs.replace(allocation, spec=directive.spec, grant=grant)
        self._updates[allocation.id] = _Update(home, directive.revision, changed)
        self._reserve(allocation.id, _larger(allocation.spec.request, directive.spec.request))
        fx.act(UpdateContainer(changed, directive.revision))

    def _send(self, fx: Effects, update: _Update, reason: str) -> None:
        id_ = update.changed.id
        self._reporter.send_to(fx, update.home)
        self._reporter.push()
        fx.send(update.home, TasksUpdated(id_.job, update.revision, ((id_.index, id_.attempt),), reason[:1000]))


def _larger(first: Resources, second: Resources) -> Resources:
    names = {name for name, _ in (*first.extra, *second.extra)}
    return Resources(
        max(first.cpu_milli, second.cpu_milli),
        max(first.memory_bytes, second.memory_bytes),
        tuple(sorted((name, max(first.get(name), second.get(name))) for name in names)),
    )
