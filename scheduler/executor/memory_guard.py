"""Keeps this node's memory from running out, so that nobody is killed for what others take.

Only tasks that may exceed their request can take memory from others. While such a task runs, it is held to what it has
plus a share of what is free, and one share is always left over. So whatever these tasks do together, each meets its own
bound before the node's memory ends, and only that task is killed. The kernel keeps the bounds, also while no agent
runs. Sites have one share together, all of which each may take: they are many, seldom grow at once, and a page takes
its memory sooner than anybody could look. If they do grow at once, the kernel ends who is furthest above his request.

Sleeping sites leave first. When little memory is left without them, no task may grow beyond its request. When nearly
nothing is left, one has to leave, which `relief.py` chooses. If none took too much, a batch task of the lowest tier is
frozen first. Each step is an event.

The agent measures memory often while `guarded` names any tasks. Does not know control groups.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterator, Mapping

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.executor.allocation import LocalAllocation
from scheduler.executor.freezing import PreemptionFreezer
from scheduler.executor.part import (
    NodePart,
    NodeShared,
    StopTaskCallback,
    describe_lost_work,
    emit_task_event,
    eviction_candidate,
)
from scheduler.executor.sleeping_sites import SleepingSites
from scheduler.model.actions import CapMemory
from scheduler.model.events import MemoryMeasured
from scheduler.model.job import JobSpec
from scheduler.model.notice import NoticeKind, format_notice_text
from scheduler.model.resources import format_amount
from scheduler.model.site import is_site_job
from scheduler.model.task import AllocationId, Result
from scheduler.overcommit.relief import choose_victim

LOW_FREE, CRITICAL_FREE = 0.1, 0.03
"""Shares of the allocatable memory: with less free than the first no task may grow beyond its request, with less than
the second one has to leave.
"""
LOW_STALL, CRITICAL_STALL = 0.2, 0.5
"""Shares of the time in which everything waited for memory: as bad as having little, or nothing."""
CAP_TOLERANCE, HEADROOM_TOLERANCE = 16, 4
"""Smaller changes of a bound are left out: below 1/SAME of it while no task may grow, otherwise below 1/PART of the
room that it leaves its task."""
UNKNOWN = -1
"""A bound that a former agent may have set."""
SITES = "sites"
"""Stands for all of them where free memory is shared out."""
OVER_REQUEST_GRACE_S, EVICTION_GRACE_S = 0.0, 2.0
FREEZE_MAX_S = 30.0
"""How long a task is frozen at most, so that others can leave meanwhile."""


class MemoryGuard(NodePart):
    def __init__(
        self, node: NodeShared, freezer: PreemptionFreezer, stop_task: StopTaskCallback, sleeping_sites: SleepingSites
    ) -> None:
        super().__init__(node)
        self._sleeping_sites = sleeping_sites
        self._freezer = freezer
        self._stop_task = stop_task
        self._free_bytes: int | None = None
        self._caps: dict[AllocationId, tuple[int, bool]] = {}
        """By running task that may exceed its request: how much it may have (0: its limit), and whether it is killed
        for more."""
        self._sizes: dict[AllocationId, int] = {}
        self._sites: set[AllocationId] = set()
        self._throttled: set[AllocationId] = set()
        self._has_frozen = False
        self._is_low = False

    # --- what others ask

    @property
    def under_pressure(self) -> bool:
        """Whether no task may grow beyond its request. When no task is left that could, memory is no longer watched."""
        return self._is_low and (
            self._is_overcommitted
            or any(each.running and _is_burstable(each.allocation.spec) for each in self._allocations.values())
        )

    def guarded(self) -> list[AllocationId]:
        """Return the tasks that could take others' memory: those allowed more than their request, or all on an
        overcommitted node, but for sleeping sites, which take nothing; else one of these, if there is any."""
        overcommitted = self._is_overcommitted
        guarded = [
            id_
            for id_, each in self._running()
            if (overcommitted or _is_burstable(each.allocation.spec)) and id_ not in self._sleeping_sites
        ]
        return guarded or self._sleeping_sites.longest_asleep()

    def annotate_result(self, local: LocalAllocation, result: Result) -> Result:
        """Return a task's result, marked if it was killed because the node ran short of memory."""
        id_ = local.allocation.id
        cap, _ = self._caps.get(id_, (0, False))
        if local.eviction_reason and local.unhealthy:
            return replace(result, oom_killed=True)
        if local.eviction_reason:
            # Without an exit code homes of the first release start it again, too.
            return replace(result, unfit=True, error=local.eviction_reason, exit_code=None, signal=None)
        if result.oom_killed and cap > 0:
            available, requested = _format_sizes(cap, local.allocation.spec.request.memory_bytes)
            return replace(
                result,
                unhealthy=f"out of memory: {self._me} had only {available} available for the task, which requested "
                f"{requested}",
            )
        return result

    # --- what happens

    def on_restored(self, local: LocalAllocation) -> None:
        """A former agent may have held it to something."""
        if _is_burstable(local.allocation.spec):
            self._caps[local.allocation.id] = UNKNOWN, False

    def on_started(self, fx: Effects, local: LocalAllocation) -> None:
        """It runs: from its first moment it has no more than its share of what is left. The next look sees to others'.

        What was set up for others may still hold it to what these might have.
        """
        id_, spec = local.allocation.id, local.allocation.spec
        if _is_burstable(spec):
            self._caps.setdefault(id_, (UNKNOWN if spec.shares_containers else 0, False))
            if is_site_job(spec):
                self._sites.add(id_)
            consumers = len(self._caps) - max(0, len(self._sites) - 1)
            share = 0 if self._is_low else self._free // (consumers + 1)
            self._cap(fx, id_, max(spec.request.memory_bytes, self._sizes.get(id_, 0)), share)

    def on_updated(self, fx: Effects, local: LocalAllocation) -> None:
        """Its limits were changed, or could not be: its present bound is not known."""
        id_ = local.allocation.id
        cap_bytes, _ = self._caps.pop(id_, (0, False))
        self._sites.discard(id_)
        if _is_burstable(local.allocation.spec):
            self.on_restored(local)
            self.on_started(fx, local)
        elif cap_bytes:
            fx.act(CapMemory(id_, 0, hard=False))

    def allocation_ended(self, id_: AllocationId) -> None:
        self._caps.pop(id_, None)
        self._sizes.pop(id_, None)
        self._sites.discard(id_)
        self._throttled.discard(id_)

    def on_measured(self, fx: Effects, event: MemoryMeasured) -> None:
        allocatable, free = self._capacity.allocatable.memory_bytes, event.free_bytes
        is_low, has_sleeping_sites = (
            free < LOW_FREE * allocatable or event.stalled > LOW_STALL,
            bool(self._sleeping_sites.longest_asleep()),
        )
        self._free_bytes, self._is_low = free, is_low and not has_sleeping_sites
        self._has_frozen = self._has_frozen and self._is_low
        used = {id_: size for id_, size in event.tasks if id_ in self._allocations and self._allocations[id_].live}
        burstable = {id_: size for id_, size in used.items() if _is_burstable(self._allocations[id_].allocation.spec)}
        for id_, share in self._shares(burstable).items():
            requested = self._allocations[id_].allocation.spec.request.memory_bytes
            self._cap(fx, id_, max(burstable[id_], requested), share)
            self._report_throttling(fx, id_, burstable[id_] - requested)
        if has_sleeping_sites:
            self._sleeping_sites.reclaim_memory(fx, event, urgent=is_low)
        elif free < CRITICAL_FREE * allocatable or event.stalled > CRITICAL_STALL:
            self._relieve(fx, used)

    # --- inside

    @property
    def _is_overcommitted(self) -> bool:
        return self._capacity.committed.memory_bytes > self._capacity.allocatable.memory_bytes

    def _running(self) -> Iterator[tuple[AllocationId, LocalAllocation]]:
        return ((id_, each) for id_, each in self._allocations.items() if each.running and each.live)

    @property
    def _free(self) -> int:
        """The free memory. Before the first look: what is not promised to any task."""
        if self._free_bytes is not None:
            return self._free_bytes
        return max(0, self._capacity.allocatable.memory_bytes - self._capacity.committed.memory_bytes)

    def _shares(self, burstable: Mapping[AllocationId, int]) -> dict[AllocationId, int]:
        """Return by how much each task may grow until the next look, so that one such share stays free.

        The shares are equal, except that tasks which have just grown get more: a single one gets about half of
        everything.
        """
        consumers: dict[AllocationId, Hashable] = {id_: SITES if id_ in self._sites else id_ for id_ in burstable}
        grown: Counter[Hashable] = Counter()
        for id_, size in burstable.items():
            grown[consumers[id_]] += max(0, size - self._sizes.get(id_, size))
        self._sizes |= burstable
        distributable = 0 if self._is_low else self._free * len(grown) // (len(grown) + 1)
        weights = {consumer: distributable + 1 + len(grown) ** 2 * size for consumer, size in grown.items()}
        total_weight = sum(weights.values())
        return {id_: distributable * weights[consumer] // total_weight for id_, consumer in consumers.items()}

    def _cap(self, fx: Effects, id_: AllocationId, base_bytes: int, share_bytes: int) -> None:
        """Bound a task's memory, unless that is above its limit. Small changes are left out."""
        size_bytes = base_bytes + share_bytes
        if size_bytes >= _limit_bytes(self._allocations[id_].allocation.spec):
            size_bytes = 0
        old, was_firm = self._caps.get(id_, (0, False))
        tolerance = old // CAP_TOLERANCE if self._is_low else share_bytes // HEADROOM_TOLERANCE
        is_similar = bool(old) == bool(size_bytes) and abs(old - size_bytes) <= tolerance
        if old == UNKNOWN or not is_similar or (size_bytes and self._is_low != was_firm):
            self._caps[id_] = size_bytes, self._is_low
            fx.act(CapMemory(id_, size_bytes, self._is_low))

    def _report_throttling(self, fx: Effects, id_: AllocationId, excess_bytes: int) -> None:
        throttled = self._is_low and excess_bytes > 0
        if throttled and id_ not in self._throttled:
            self._throttled.add(id_)
            excess_text = format_amount("memory", excess_bytes)
            reason = (
                f"{self._me} is low on memory and the task uses {excess_text} more than it requested, so it cannot grow"
            )
            emit_task_event(
                fx, self._me, self._allocations[id_], NoticeKind.TASK_SQUEEZED, format_notice_text("throttled", reason)
            )
        elif not self._is_low and id_ in self._throttled:
            self._throttled.discard(id_)
            emit_task_event(
                fx,
                self._me,
                self._allocations[id_],
                NoticeKind.TASK_EASED,
                format_notice_text("no longer throttled", f"{self._me} has enough memory again"),
            )

    def _relieve(self, fx: Effects, used: Mapping[AllocationId, int]) -> None:
        """Choose a task that has to leave. One after the other, because each may be enough."""
        if any(each.eviction_reason and each.result is None for each in self._allocations.values()):
            return
        live = ((self._allocations[id_], size) for id_, size in used.items())
        victim = choose_victim(
            eviction_candidate(fx.now, local, self._job_policy, size - local.allocation.spec.request.memory_bytes)
            for local, size in live
        )
        all_within_request = victim is None or victim.excess_bytes <= 0
        if (all_within_request and (not self._is_overcommitted or self._freeze(fx, used))) or victim is None:
            return
        assert isinstance(victim.key, AllocationId)
        local = self._allocations[victim.key]
        me = self._me
        if victim.excess_bytes > 0:
            usage, requested = _format_sizes(used[victim.key], local.allocation.spec.request.memory_bytes)
            local.unhealthy = (
                f"out of memory: the task used {usage} and had requested {requested} when {me} ran out of memory"
            )
            self._stop_task(fx, local, local.unhealthy, OVER_REQUEST_GRACE_S)
        else:
            self._stop_task(
                fx, local, f"{me} committed more memory than it has; {describe_lost_work(victim)}", EVICTION_GRACE_S
            )

    def _freeze(self, fx: Effects, used: Mapping[AllocationId, int]) -> bool:
        """Once in each shortage, freeze the task of the lowest tier that may still grow most; return whether there was
        one.
        """
        if self._has_frozen:
            return False
        growth = {id_: self._allocations[id_].allocation.spec.request.memory_bytes - size for id_, size in used.items()}
        self._has_frozen = self._freezer.freeze_lowest(fx, growth, FREEZE_MAX_S)
        return self._has_frozen


def _format_sizes(*sizes_bytes: int) -> tuple[str, ...]:
    return tuple(format_amount("memory", each) for each in sizes_bytes)


def _limit_bytes(spec: JobSpec) -> int:
    return spec.limit.memory_bytes or spec.request.memory_bytes


def _is_burstable(spec: JobSpec) -> bool:
    return _limit_bytes(spec) > spec.request.memory_bytes
