"""Keep this node from running out of memory, so that no task is killed for another task's usage.

Only *burstable* tasks, whose limit exceeds their request, can take memory from others. Each is capped at its current
usage plus a share of the free memory, and one share is always left unassigned. Whatever these tasks do together, each
reaches its own cap before the node runs out, and only that task is killed. The kernel enforces the caps even while no
agent is running.

All sites have one common share, and each may use all of it. Sites are numerous, rarely grow at the same time, and a
page request allocates memory faster than the guard can poll. If they do grow together, the kernel kills the one that is
furthest above its request.

A service without a request of its own counts as within its request. With `Policy.reserve_usage`, the node also reserves
its measured usage.

Under pressure the guard escalates, and emits an event for each step:

- Sleeping sites give up their memory first.
- Awake sites move to other nodes (see `site_watch.py`). While any is moving, the following steps spare the sites.
- If memory is still low, no task may grow beyond its request.
- If memory is nearly exhausted, `relief.py` chooses a task to stop. If no task exceeds its request, a batch task of the
  lowest tier is frozen first.

The agent measures memory frequently while `guarded` returns any tasks. This module does not access control groups.
"""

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
from scheduler.executor.site_watch import SiteWatch
from scheduler.executor.sleeping_sites import SleepingSites
from scheduler.model.actions import CapMemory
from scheduler.model.allocated import has_all_memory
from scheduler.model.events import MemoryMeasured
from scheduler.model.job import JobSpec
from scheduler.model.notice import NoticeKind, format_notice_text
from scheduler.model.resources import Resources, format_amount
from scheduler.model.site import is_site_job
from scheduler.model.task import AllocationId, Result
from scheduler.overcommit.relief import choose_victim, has_default_request, is_evictable
from scheduler.settings.job_limits import exceeded_quotas

LOW_FREE = 0.1
CRITICAL_FREE = 0.03
"""Thresholds for free memory, as fractions of allocatable memory.

Below the first, no task may grow beyond its request. Below the second, a task is stopped.
"""
LOW_STALL = 0.2
CRITICAL_STALL = 0.5
"""Fractions of time in which all tasks were stalled on memory. They count as low and critical memory, respectively."""
CAP_TOLERANCE = 16
HEADROOM_TOLERANCE = 4
"""Divisors for the smallest cap change that is applied.

Under pressure the first divides the cap. Otherwise the second divides the task's headroom.
"""
UNKNOWN = -1
"""Marks a cap that a previous agent may have set."""
SITES = "sites"
"""The key that represents all sites when free memory is divided."""
SITES_ALONE_PERCENT = 80
"""The sites' share of the free memory on a node without other tasks."""
OVER_REQUEST_GRACE_S = 0.0
EVICTION_GRACE_S = 2.0
FREEZE_MAX_S = 30.0
"""Maximum duration of a freeze, which gives other tasks time to exit."""
RESERVATION_STEP_BYTES = 32 << 20
"""The unit in which a reservation follows measured usage. Each change is reported to all nodes."""


class MemoryGuard(NodePart):
    def __init__(
        self,
        node: NodeShared,
        freezer: PreemptionFreezer,
        stop_task: StopTaskCallback,
        sleeping_sites: SleepingSites,
        site_watch: SiteWatch,
    ) -> None:
        super().__init__(node)
        self._site_watch = site_watch
        self._spares_sites = False
        self._sleeping_sites = sleeping_sites
        self._freezer = freezer
        self._stop_task = stop_task
        self._free_bytes: int | None = None
        self._caps: dict[AllocationId, tuple[int, bool]] = {}
        """For each running burstable task: its cap in bytes (0 for its own limit), and whether exceeding the cap kills
        it.
        """
        self._sizes: dict[AllocationId, int] = {}
        self._measured_requests: dict[AllocationId, int] = {}
        """The request with which each service counts that has none of its own."""
        self._reserved_bytes: dict[AllocationId, int] = {}
        """The memory that is reserved for each of those services."""
        self._sites: set[AllocationId] = set()
        self._throttled: set[AllocationId] = set()
        self._has_frozen = False
        self._is_low = False

    # --- Queries

    @property
    def under_pressure(self) -> bool:
        """Whether tasks are currently prevented from growing beyond their requests.

        This is false when no remaining task could take others' memory, because memory is then no longer monitored.
        """
        if not self._is_low:
            return False
        if self._is_overcommitted:
            return True
        return any(local.running and _is_burstable(local.allocation.spec) for local in self._allocations.values())

    def guarded(self) -> list[AllocationId]:
        """Return the tasks whose memory use must be monitored.

        These are the tasks that may exceed their request, or all tasks if memory is overcommitted. Frozen site
        containers cannot grow and are excluded. If that leaves no task, the site that has been frozen longest is
        returned, if any. Every awake site is included, because the agent counts its swapped pages against its limit.
        """
        overcommitted = self._is_overcommitted
        guarded = [
            id_
            for id_, local in self._running()
            if (overcommitted or _is_burstable(local.allocation.spec) or is_site_job(local.allocation.spec))
            and id_ not in self._sleeping_sites
        ]
        return guarded or self._sleeping_sites.longest_asleep()

    def is_capped(self, id_: AllocationId) -> bool:
        size_bytes, _ = self._caps.get(id_, (0, False))
        return size_bytes > 0

    def annotate_result(self, local: LocalAllocation, result: Result) -> Result:
        """Return a task's result, annotated if the task was killed because the node was low on memory."""
        id_ = local.allocation.id
        cap, _ = self._caps.get(id_, (0, False))
        if local.eviction_reason and local.unhealthy:
            return replace(result, oom_killed=True)
        if local.eviction_reason:
            # The exit code is the result of the eviction, not of the task.
            return replace(result, unfit=True, error=local.eviction_reason, exit_code=None, signal=None)
        if result.oom_killed and cap > 0:
            # The cap has followed the task's usage since the kill.
            available_bytes = result.memory_peak_bytes or cap
            available, requested = _format_sizes(available_bytes, local.allocation.spec.request.memory_bytes)
            return replace(
                result,
                unhealthy=f"out of memory: {self._me} had only {available} available for the task, which requested "
                f"{requested}",
            )
        return result

    # --- Events

    def on_restored(self, local: LocalAllocation) -> None:
        """Mark a task's temporary memory cap as unknown after an agent restart, because the old agent may have set one.

        This applies only to tasks that may use more memory than they requested.
        """
        if _is_burstable(local.allocation.spec):
            self._caps[local.allocation.id] = UNKNOWN, False

    def on_started(self, fx: Effects, local: LocalAllocation) -> None:
        """Cap a newly started task at its share of the free memory. The next measurement adjusts the other tasks.

        A reused container may still have the cap of an earlier task.
        """
        id_ = local.allocation.id
        spec = local.allocation.spec
        if _is_burstable(spec):
            self._forget_unless_monitored()
            self._caps.setdefault(id_, (UNKNOWN if spec.shares_containers else 0, False))
            if is_site_job(spec):
                self._sites.add(id_)
            consumers = len(self._caps) - max(0, len(self._sites) - 1)  # All sites count as one.
            share = 0 if self._is_restricted(id_) else self._distributable(consumers) // consumers
            self._cap(fx, id_, max(spec.request.memory_bytes, self._sizes.get(id_, 0)), share)

    def on_updated(self, fx: Effects, local: LocalAllocation) -> None:
        """Set a task's temporary memory cap again after an update of its limits, which may have overwritten the cap.

        The cap is removed if the task can no longer use more memory than it requested.
        """
        id_ = local.allocation.id
        cap_bytes, _ = self._caps.pop(id_, (0, False))
        self._measured_requests.pop(id_, None)
        self._reserved_bytes.pop(id_, None)
        self._sites.discard(id_)
        if _is_burstable(local.allocation.spec):
            self.on_restored(local)
            self.on_started(fx, local)
        elif cap_bytes:
            fx.act(CapMemory(id_, 0, hard=False))

    def allocation_ended(self, id_: AllocationId) -> None:
        self._caps.pop(id_, None)
        self._sizes.pop(id_, None)
        self._measured_requests.pop(id_, None)
        self._reserved_bytes.pop(id_, None)
        self._sites.discard(id_)
        self._throttled.discard(id_)
        self._forget_unless_monitored()

    def on_measured(self, fx: Effects, event: MemoryMeasured) -> None:
        allocatable = self._capacity.allocatable.memory_bytes
        free = event.free_bytes
        is_low = free < LOW_FREE * allocatable or event.stalled > LOW_STALL
        has_sleeping_sites = bool(self._sleeping_sites.longest_asleep())
        self._free_bytes = free
        self._is_low = is_low and not has_sleeping_sites
        self._spares_sites = self._is_low and self._site_watch.has_moves(fx.now)
        self._has_frozen = self._has_frozen and self._is_low
        used = {id_: size for id_, size in event.tasks if id_ in self._allocations and self._allocations[id_].live}
        burstable = {id_: size for id_, size in used.items() if _is_burstable(self._allocations[id_].allocation.spec)}
        for id_, size in burstable.items():
            if has_default_request(self._allocations[id_].allocation.spec):
                self._reserve_usage(id_, size)
        yielded_bytes = self._evictable_bytes(used) if self._measured_requests else 0
        for id_, share in self._shares(burstable).items():
            requested = self._allocations[id_].allocation.spec.request.memory_bytes
            growth_bytes = share + yielded_bytes if id_ in self._measured_requests else share
            self._cap(fx, id_, max(burstable[id_], requested), growth_bytes)
            self._report_throttling(fx, id_, burstable[id_] - requested)
        self._report_kills(fx, event)
        if has_sleeping_sites:
            self._sleeping_sites.reclaim_memory(fx, event, urgent=is_low)
        elif free < CRITICAL_FREE * allocatable or event.stalled > CRITICAL_STALL or self._service_lacks_memory(free):
            self._relieve(fx, used)

    # --- Internals

    @property
    def _is_overcommitted(self) -> bool:
        unreserved_bytes = sum(size - self._reserved_bytes[id_] for id_, size in self._measured_requests.items())
        return self._capacity.committed.memory_bytes + unreserved_bytes > self._capacity.allocatable.memory_bytes

    def _is_restricted(self, id_: AllocationId) -> bool:
        """Return whether a task may not grow beyond its request."""
        return self._is_low and id_ not in self._measured_requests and not (self._spares_sites and id_ in self._sites)

    def _reserve_usage(self, id_: AllocationId, size_bytes: int) -> None:
        """Count a service's usage in place of its default request, unless its owner could not request that much."""
        allocation = self._allocations[id_].allocation
        request = allocation.spec.request
        reserved = self._capacity.reserved(id_)
        former_bytes = self._measured_requests.get(id_, request.memory_bytes)
        if reserved.memory_bytes != self._reserved_bytes.get(id_, request.memory_bytes):  # A resize is in progress.
            return
        wanted_bytes = max(request.memory_bytes, -(-size_bytes // RESERVATION_STEP_BYTES) * RESERVATION_STEP_BYTES)
        if former_bytes == wanted_bytes + RESERVATION_STEP_BYTES:
            wanted_bytes = former_bytes
        grown_spec = replace(allocation.spec, request=Resources(request.cpu_milli, wanted_bytes, request.extra))
        if any(exceeded_quotas(self._settings, allocation.owner, grown_spec)):
            self._measured_requests.pop(id_, None)
            wanted_bytes = request.memory_bytes
        else:
            self._measured_requests[id_] = wanted_bytes
        if not self._settings.policy.reserve_usage:
            wanted_bytes = request.memory_bytes
        self._reserved_bytes[id_] = wanted_bytes
        if wanted_bytes != reserved.memory_bytes:
            self._capacity.resize(id_, Resources(reserved.cpu_milli, wanted_bytes, reserved.extra))

    def _service_lacks_memory(self, free_bytes: int) -> bool:
        """Return whether memory is low, and a service that has outgrown its default request may need more than is free.

        Batch tasks must then yield early, because without overcommit the kernel would kill the service before them.
        """
        for id_, size_bytes in self._measured_requests.items():
            spec = self._allocations[id_].allocation.spec
            if spec.request.memory_bytes < size_bytes < spec.limit.memory_bytes - free_bytes:
                return self._is_low
        return False

    def _evictable_bytes(self, used: Mapping[AllocationId, int]) -> int:
        return sum(size for id_, size in used.items() if is_evictable(self._allocations[id_].allocation.spec))

    def _excess_bytes(self, id_: AllocationId, size_bytes: int) -> int:
        request = self._allocations[id_].allocation.spec.request
        return size_bytes - self._measured_requests.get(id_, request.memory_bytes)

    def _forget_unless_monitored(self) -> None:
        """Discard the last measurement while no task causes new ones. It includes tasks that have exited."""
        if not (self._caps or self._is_overcommitted or self._sleeping_sites.longest_asleep()):
            self._free_bytes = None
            self._is_low = False

    def _running(self) -> Iterator[tuple[AllocationId, LocalAllocation]]:
        return (
            (id_, allocation) for id_, allocation in self._allocations.items() if allocation.running and allocation.live
        )

    @property
    def _free(self) -> int:
        """The free memory in bytes. Without a current measurement, this is the uncommitted memory."""
        if self._free_bytes is not None:
            return self._free_bytes
        return max(0, self._capacity.allocatable.memory_bytes - self._capacity.committed.memory_bytes)

    def _distributable(self, consumers: int) -> int:
        """Return the free memory without the reserve, which is one consumer's share unless the node has only sites."""
        if consumers == 1 and self._capacity.containers == len(self._site_watch.sites):
            return self._free * SITES_ALONE_PERCENT // 100
        return self._free * consumers // (consumers + 1)

    def _shares(self, burstable: Mapping[AllocationId, int]) -> dict[AllocationId, int]:
        """Divide the free memory among tasks, and return how many bytes each may grow until the next measurement.

        `burstable` maps each task to its current use in bytes. The shares are equal, except that tasks that have just
        grown get more. Restricted tasks get none.
        """
        consumers: dict[AllocationId, Hashable] = {id_: SITES if id_ in self._sites else id_ for id_ in burstable}
        grown: Counter[Hashable] = Counter()
        for id_, size in burstable.items():
            grown[consumers[id_]] += max(0, size - self._sizes.get(id_, size))
        self._sizes |= burstable
        distributable = self._distributable(len(grown))
        # Adding 1 keeps the total weight above zero.
        weights = {consumer: distributable + 1 + len(grown) ** 2 * size for consumer, size in grown.items()}
        total_weight = sum(weights.values())
        return {
            id_: 0 if self._is_restricted(id_) else distributable * weights[consumer] // total_weight
            for id_, consumer in consumers.items()
        }

    def _cap(self, fx: Effects, id_: AllocationId, base_bytes: int, share_bytes: int) -> None:
        """Cap a task's memory at `base_bytes + share_bytes`, or remove the cap if that reaches the task's own limit.

        Small changes of the cap are skipped.
        """
        size_bytes = base_bytes + share_bytes
        if size_bytes >= _limit_bytes(self._allocations[id_].allocation.spec):
            size_bytes = 0
        old_bytes, was_hard = self._caps.get(id_, (0, False))
        is_hard = self._is_restricted(id_)
        tolerance = old_bytes // CAP_TOLERANCE if is_hard else share_bytes // HEADROOM_TOLERANCE
        is_similar = bool(old_bytes) == bool(size_bytes) and abs(old_bytes - size_bytes) <= tolerance
        changes_hardness = size_bytes != 0 and is_hard != was_hard
        if old_bytes == UNKNOWN or not is_similar or changes_hardness:
            self._caps[id_] = size_bytes, is_hard
            fx.act(CapMemory(id_, size_bytes, hard=is_hard))

    def _report_kills(self, fx: Effects, event: MemoryMeasured) -> None:
        """Emit an event for killed processes, because their task may survive them and still appear healthy."""
        for id_, count in event.killed:
            local = self._allocations.get(id_)
            if local is not None and local.live:
                requested = format_amount("memory", local.allocation.spec.request.memory_bytes)
                reason = f"the kernel killed {count} of its processes on {self._me}; it requests only {requested}"
                text = format_notice_text("out of memory", reason)
                emit_task_event(fx, self._me, local, NoticeKind.TASK_SQUEEZED, text)

    def _report_throttling(self, fx: Effects, id_: AllocationId, excess_bytes: int) -> None:
        throttled = self._is_restricted(id_) and excess_bytes > 0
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
        """Stop one task to relieve a memory shortage, or freeze one if all tasks are within their requests.

        `used` is each task's memory use in bytes. Nothing happens while another task is being evicted, because that may
        free enough. Tasks within their requests are affected only if memory is overcommitted.
        """
        if any(allocation.eviction_reason and allocation.result is None for allocation in self._allocations.values()):
            return
        victim = choose_victim(
            eviction_candidate(fx.now, self._allocations[id_], self._job_policy, self._excess_bytes(id_, size))
            for id_, size in used.items()
        )
        all_within_request = victim is None or victim.excess_bytes <= 0
        if all_within_request and (not self._is_overcommitted or self._freeze(fx, used)):
            return
        if victim is None or (self._spares_sites and victim.key in self._sites):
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
        """Freeze the lowest-tier task that can still grow the most, once per shortage.

        Return whether a task was frozen.
        """
        if self._has_frozen:
            return False
        growth = {id_: self._allocations[id_].allocation.spec.request.memory_bytes - size for id_, size in used.items()}
        self._has_frozen = self._freezer.freeze_lowest(fx, growth, FREEZE_MAX_S)
        return self._has_frozen


def _format_sizes(*sizes_bytes: int) -> tuple[str, ...]:
    return tuple(format_amount("memory", size_bytes) for size_bytes in sizes_bytes)


def _limit_bytes(spec: JobSpec) -> int:
    return spec.limit.memory_bytes or spec.request.memory_bytes


def _is_burstable(spec: JobSpec) -> bool:
    return _limit_bytes(spec) > spec.request.memory_bytes and not has_all_memory(spec)
