"""Preemption by freezing: lend a task's CPU to a higher tier and return it later.

A freeze passes through three stages. It is *requested*, which is persisted before any action. The task is *frozen* once
the kernel confirms the freeze. It is then *thawing* until the kernel confirms that it runs again, and the freeze is
forgotten. The task retains its memory throughout.

A task's CPU is lent only while it is frozen. The CPU is returned gradually as it becomes free, ahead of other tasks of
the same tier, although a newer hold for a higher tier can take it again. The task thaws only when it has all of its
CPU, and before that capacity is reported as free.

The invariant is that running tasks never need more CPU than is permitted, at whatever point the agent crashes. After a
restart, tasks with a recorded freeze count in full and are frozen again.

An overcommitted node also freezes tasks to relieve its own resource pressure. Such a task retains its CPU reservation.
It thaws after a limited time even if the pressure persists, because by then other tasks have either been evicted or
cannot be.

An operator can suspend any task. It retains its CPU reservation too. Otherwise, only standalone batch tasks are frozen.
A task's time limit stops counting during any of these freezes.

This resembles Slurm's suspension by partition priority, except that Slurm never sets CPU aside for suspended jobs.
`preemption.py` decides which task is frozen for which job.
"""

import enum
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from math import inf

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.executor.allocation import LocalAllocation
from scheduler.executor.part import NodePart, NodeShared
from scheduler.executor.reporting import CpuOwed
from scheduler.model.actions import FreezeContainer, ThawContainer
from scheduler.model.condition import NODE_PRESSURE, SUSPENDED, Condition, FreezeTotals, FrozenFor
from scheduler.model.errors import JobBusy, OperationNotAllowed
from scheduler.model.events import ContainerFrozen, ContainerThawed, SuspendTask
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.messages import Preempt, PreemptResponse
from scheduler.model.resources import WHOLE_NODE, Resources
from scheduler.model.task import AllocationId
from scheduler.placement.requirements import FREEZE, LIMITS

REFREEZE_S = 30.0
"""How long a task stays frozen after an agent restart if it was frozen to relieve resource pressure."""


class FreezeStage(enum.Enum):
    """The progress of a freeze. CPU is lent only in the `FROZEN` stage."""

    REQUESTED = enum.auto()
    FROZEN = enum.auto()
    THAWING = enum.auto()


@dataclass(slots=True)
class _FrozenTask:
    """A task that is being frozen, is frozen or is thawing."""

    local: LocalAllocation
    stage: FreezeStage = FreezeStage.REQUESTED
    remaining_s: float = inf
    """The task's estimated remaining run time."""
    request: tuple[str, Preempt] | None = None
    """The queue leader and its request, for the response in case the freeze fails."""
    until_s: float = 0.0
    """The latest time to thaw, if the task was frozen to relieve resource pressure."""

    @property
    def lends_cpu(self) -> bool:
        """Whether the task's CPU is lent to other tasks."""
        return self.local.frozen_for is None or self.local.frozen_for.job not in (NODE_PRESSURE, SUSPENDED)

    @property
    def is_suspended(self) -> bool:
        return self.local.frozen_for is not None and self.local.frozen_for.job == SUSPENDED


class PreemptionFreezer(NodePart):
    """Freezes and thaws the tasks of one node.

    `is_updating` returns whether a task's limits are being changed.
    """

    def __init__(
        self,
        node: NodeShared,
        is_updating: Callable[[AllocationId], bool],
        on_thawed: Callable[[float, AllocationId], None],
    ) -> None:
        super().__init__(node)
        self._is_updating = is_updating
        self._frozen: dict[AllocationId, _FrozenTask] = {}
        self._unfreezable: set[AllocationId] = set()
        self._notify_thawed = on_thawed
        """Called for each task that has thawed."""
        self._timers.handle(thaw=self.return_cpu)

    # --- Queries

    def can_freeze(self, local: LocalAllocation, *, timed: bool = False) -> bool:
        """Return whether a task can be frozen now. One with a time limit qualifies only if `timed` is true."""
        spec = local.allocation.spec
        return (
            _may_freeze(spec)
            and (timed or spec.time_limit_s is None)
            and not local.allocation.single
            and local.frozen_for is None
            and not local.condition.frozen
            and local.allocation.id not in self._unfreezable
            and not self._is_updating(local.allocation.id)
            and self._host_can_freeze
        )

    def is_changing(self, id_: AllocationId) -> bool:
        """Return whether a freeze or a thaw awaits the kernel's confirmation."""
        return id_ in self._frozen and self._frozen[id_].stage is not FreezeStage.FROZEN

    def lending_below(self, tier: int) -> list[AllocationId]:
        """Return the tasks below `tier` that are frozen or about to be, and whose reserved CPU can be lent."""
        return [
            id_
            for id_, task in self._frozen.items()
            if task.stage is not FreezeStage.THAWING and task.lends_cpu and task.local.live and self._tier(task) < tier
        ]

    def cpu_owed(self) -> list[CpuOwed]:
        """Return the CPU that each frozen task must regain before it can thaw, in the order in which the tasks thaw."""
        owed = []
        for task in sorted(self._all_frozen(), key=self._thaw_order):
            request = task.local.allocation.spec.request
            missing = request.cpu_milli - self._capacity.reserved(task.local.allocation.id).cpu_milli
            owed.append(CpuOwed(missing, task.remaining_s, request))
        return [task for task in owed if task.cpu_milli]

    def tiers(self) -> set[int]:
        """Return the preemption tiers of the frozen tasks that have CPU reserved again while they wait to thaw.

        A job of a higher tier could take that CPU.
        """
        return {self._tier(task) for id_, task in self._frozen.items() if self._has_cpu(id_, task)}

    def grace_s(self, local: LocalAllocation, min_s: float = 0.0) -> float:
        """Return the grace period for stopping a task.

        It is 0 for a frozen task, which has to thaw in order to exit and would then use CPU that is lent out.
        """
        task = self._frozen.get(local.allocation.id)
        lent = local.frozen_for is not None and (task is None or task.stage is not FreezeStage.THAWING)
        return 0.0 if lent else max(min_s, local.allocation.spec.stop_grace_s)

    def condition(self, local: LocalAllocation) -> Condition:
        """Return the status to report for a task, with its freezes by preemption filled in.

        These are the job for which it is currently frozen, if any, and the count and duration of its earlier freezes.
        """
        if local.freeze_totals is not None:
            condition = replace(local.condition, freeze_totals=local.freeze_totals)
        else:
            condition = local.condition
        if local.idleness is not None:
            condition = replace(condition, idleness=local.idleness)
        task = self._frozen.get(local.allocation.id)
        if task is None:
            return condition
        if task.stage is FreezeStage.REQUESTED:
            return replace(condition, frozen=False)  # reported with its reason once the freeze is confirmed
        return replace(condition, frozen=True, frozen_for=local.frozen_for)

    # --- State changes

    def freeze(self, fx: Effects, ids: Iterable[AllocationId], leader: str, item: Preempt) -> None:
        """Freeze tasks on behalf of a job. They retain their CPU until the freeze is confirmed."""
        for id_ in ids:
            local = self._allocations[id_]
            local.frozen_for = FrozenFor(item.job, self._job_policy.wall.unix_s(fx.now))
            local.write(fx)
            self._frozen[id_] = _FrozenTask(local, request=(leader, item))
            fx.act(FreezeContainer(id_, item.job))

    def freeze_lowest(self, fx: Effects, demand: Mapping[AllocationId, float], max_s: float) -> bool:
        """Freeze one lowest-tier task for up to `max_s` to relieve resource pressure. Return whether there was one.

        The task that has spent the least time frozen is chosen. Ties go to the highest value in `demand`.
        """
        allocations = (self._allocations[id_] for id_ in demand)
        candidates = [local for local in allocations if local.running and self.can_freeze(local)]
        tier = self._job_policy.tier
        lowest_tier = min((tier(local.allocation.spec) for local in candidates), default=0)

        def suitability(local: LocalAllocation) -> tuple[float, float]:
            frozen_s = local.freeze_totals.sum_s if local.freeze_totals is not None else 0.0
            return -frozen_s, demand[local.allocation.id]

        in_lowest_tier = (local for local in candidates if tier(local.allocation.spec) == lowest_tier)
        victim = max(in_lowest_tier, key=suitability, default=None)
        if victim is None:
            return False
        victim.frozen_for = FrozenFor(NODE_PRESSURE, self._job_policy.wall.unix_s(fx.now))
        victim.write(fx)
        self._frozen[victim.allocation.id] = _FrozenTask(victim, until_s=fx.now + max_s)
        fx.act(FreezeContainer(victim.allocation.id, NODE_PRESSURE))
        return True

    def on_suspend_task(self, fx: Effects, event: SuspendTask) -> bool:
        """Suspend or resume a task. Raises OperationNotAllowed if that is not possible now."""
        local = self._allocations.get(event.id)
        task = self._frozen.get(event.id)
        if task is not None and task.is_suspended:
            if task.stage is FreezeStage.FROZEN and not event.suspended:
                self._thaw(fx, task)
            elif event.suspended == (task.stage is FreezeStage.THAWING):  # The opposite change is in progress.
                raise JobBusy(f"Task {event.id} is being suspended or resumed. Try again in a moment.")
            return True
        if not event.suspended:
            return False
        if local is None or not (local.running and local.live) or self._is_updating(event.id):
            raise JobBusy(f"Cannot suspend task {event.id}: it is starting, stopping or being updated.")
        if local.frozen_for is not None or not self._host_can_freeze:
            if local.frozen_for:
                cause = "its node has already frozen it"
            else:
                cause = "its node cannot freeze tasks"
            raise OperationNotAllowed(f"Cannot suspend task {event.id}: {cause}.")
        local.frozen_for = FrozenFor(SUSPENDED, self._job_policy.wall.unix_s(fx.now))
        local.write(fx)
        self._frozen[event.id] = _FrozenTask(local)
        fx.act(FreezeContainer(event.id, SUSPENDED, recovering=True))  # its owner may have frozen it
        return True

    def on_started(self, fx: Effects, local: LocalAllocation) -> None:
        """Repeat a recorded freeze after an agent restart, because it may or may not have taken effect."""
        id_ = local.allocation.id
        if local.frozen_for is not None and id_ not in self._frozen:
            self._frozen[id_] = _FrozenTask(local, until_s=fx.now + REFREEZE_S)
            fx.act(FreezeContainer(id_, local.frozen_for.job, recovering=True))

    def on_frozen(self, fx: Effects, event: ContainerFrozen) -> LocalAllocation | None:
        """Handle the outcome of a freeze, and return the allocation if it is now frozen.

        On success the task's CPU is released. After a failure the task is not frozen again.
        """
        task = self._frozen.get(event.id)
        if task is None or task.stage is not FreezeStage.REQUESTED:
            return None
        if event.reason:
            self._unfreezable.add(event.id)
            task.local.frozen_for = None
            self._forget(fx, task)
            if task.request is not None:
                leader, item = task.request
                fx.send(leader, PreemptResponse(item.epoch, item.directive_id, item.job, enough=False, within_s=0.0))
            return None
        task.stage = FreezeStage.FROZEN
        end_s = self._capacity.end_of(event.id)
        task.remaining_s = max(0.0, end_s - fx.now)
        self._capacity.set_end(event.id, inf)
        if task.lends_cpu:
            self._reserve_cpu(task, cpu_milli=0)
        return task.local

    def on_thawed(self, fx: Effects, event: ContainerThawed) -> LocalAllocation | None:
        """Complete a thaw, and return the allocation if its state changed."""
        task = self._frozen.get(event.id)
        if task is None or task.stage is not FreezeStage.THAWING:
            return None
        self._add_to_totals(fx, task.local)
        self._forget(fx, task)
        self._notify_thawed(fx.now, event.id)
        return task.local

    def allocation_ended(self, fx: Effects, local: LocalAllocation) -> None:
        self._add_to_totals(fx, local)
        self._frozen.pop(local.allocation.id, None)
        self._unfreezable.discard(local.allocation.id)

    def return_cpu(self, fx: Effects) -> None:
        """Return free CPU to frozen tasks, except for CPU that is held for higher tiers.

        The highest tier is served first, and within a tier the oldest freeze. Call this before reporting free capacity,
        and whenever the free or held capacity may have changed.
        """
        if not self._frozen:
            self._timers.cancel(("thaw", None))
            return
        next_s = min(self._holds.next_expiry_s(fx.now), self._expire_pressure_freezes(fx))
        frozen = [task for task in self._all_frozen() if task.lends_cpu]
        frozen_ids = [task.local.allocation.id for task in frozen]
        free = self._capacity.free_without(keys=(), frozen=frozen_ids).cpu_milli
        for task in sorted(frozen, key=self._thaw_order):
            need = task.local.allocation.spec.request.cpu_milli
            held_for_higher_tiers = self._holds.cpu_above(fx.now, self._tier(task))
            share = max(0, min(need, free - held_for_higher_tiers))
            free -= share
            self._reserve_cpu(task, share)
            if share == need:
                self._thaw(fx, task)
        if next_s < inf:
            self._timers.set(("thaw", None), next_s)
        else:
            self._timers.cancel(("thaw", None))

    def _expire_pressure_freezes(self, fx: Effects) -> float:
        """Thaw tasks that were frozen for resource pressure if the pressure is over or their time has expired.

        Return the next expiry time.
        """
        frozen = [task for task in self._all_frozen() if not (task.lends_cpu or task.is_suspended)]
        under_pressure = self._capacity.overcommit.halted
        for task in frozen:
            if not under_pressure or task.until_s <= fx.now:
                self._thaw(fx, task)
        return min((task.until_s for task in frozen if task.stage is FreezeStage.FROZEN), default=inf)

    # --- Internals

    def _all_frozen(self) -> list[_FrozenTask]:
        return [task for task in self._frozen.values() if task.stage is FreezeStage.FROZEN and task.local.live]

    @property
    def _host_can_freeze(self) -> bool:
        measured = self._reporter.measured
        return measured is not None and FREEZE in dict(measured.labels).get(LIMITS, "").split(",")

    def _tier(self, task: _FrozenTask) -> int:
        return self._job_policy.tier(task.local.allocation.spec)

    def _thaw_order(self, task: _FrozenTask) -> tuple[int, float, AllocationId]:
        since_s = task.local.frozen_for.since_unix_s if task.local.frozen_for is not None else 0.0
        return -self._tier(task), since_s, task.local.allocation.id

    def _has_cpu(self, id_: AllocationId, task: _FrozenTask) -> bool:
        return (
            task.stage is FreezeStage.FROZEN
            and task.lends_cpu
            and task.local.live
            and self._capacity.reserved(id_).cpu_milli > 0
        )

    def _reserve_cpu(self, task: _FrozenTask, cpu_milli: int) -> None:
        id_ = task.local.allocation.id
        reserved = self._capacity.reserved(id_)
        if reserved.cpu_milli != cpu_milli:
            self._capacity.resize(id_, Resources(cpu_milli, reserved.memory_bytes, reserved.extra))
            self._reporter.push()

    def _thaw(self, fx: Effects, task: _FrozenTask) -> None:
        task.stage = FreezeStage.THAWING
        self._capacity.set_end(task.local.allocation.id, fx.now + task.remaining_s)
        suspended_s = self._totals(fx, task.local).sum_s
        fx.act(ThawContainer(task.local.allocation.id, suspended_s))

    def _add_to_totals(self, fx: Effects, local: LocalAllocation) -> None:
        """Add a completed freeze to the task's totals and clear its freeze record."""
        if local.frozen_for is not None:
            local.freeze_totals = self._totals(fx, local)
            local.frozen_for = None

    def _totals(self, fx: Effects, local: LocalAllocation) -> FreezeTotals:
        """Return a frozen task's totals, including its current freeze."""
        assert local.frozen_for is not None
        earlier_totals = local.freeze_totals or FreezeTotals()
        duration_s = max(0.0, self._job_policy.wall.unix_s(fx.now) - local.frozen_for.since_unix_s)
        return FreezeTotals(earlier_totals.times + 1, earlier_totals.sum_s + duration_s)

    def _forget(self, fx: Effects, task: _FrozenTask) -> None:
        del self._frozen[task.local.allocation.id]
        task.local.write(fx)


def _may_freeze(spec: JobSpec) -> bool:
    """Return whether a job's tasks may be frozen.

    Only batch jobs that request CPU qualify, and not those with a gang or a whole node. The other tasks of a gang
    would occupy their CPUs while they wait.
    """
    standalone = spec.gang is None and not spec.request.get(WHOLE_NODE)
    return standalone and spec.kind is JobKind.BATCH and spec.request.cpu_milli > 0
