"""Monitor memory while tasks could use memory that others need, and throttle them as the scheduler directs.

The total usage is read several times per second. Individual tasks are measured only if the total has changed
significantly or little memory is free. A limit on all containers together protects the reserve of the host and the
agent. `scheduler/executor/memory_guard.py` makes the decisions.
"""

import errno
import time
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass
from pathlib import Path

import trio

from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.containers.runtime.protocol import Throttler
from node.containers.runtime.spec import ContainerSpec
from node.host.cgroups import CgroupError
from scheduler.executor.sleeping_sites import FREE_MEMORY_MIN
from scheduler.model.actions import CapMemory, SetCpuWeight, SwapOut
from scheduler.model.events import Event, MemoryMeasured
from scheduler.model.task import AllocationId

IDLE_S = 1.0
POLL_INTERVAL_S = 0.05
"""Polling is frequent because v1 cannot throttle a task.

A fast-growing task must get a higher cap in time, or it is killed although memory is free.
"""
PAUSE_FACTOR = 30
"""The pause after a poll, as a multiple of its duration. A poll takes a while with hundreds of tasks."""
TASKS_PER_CHECKPOINT = 8
"""A poll yields to the event loop after this many tasks, so that requests at the gateway are not delayed."""
REPORT_INTERVAL_S = 10.0
"""The interval between reports to the scheduler when nothing has changed."""
CHANGE_DIVISOR = 8
"""A report is sent immediately if free memory changes by 1/CHANGE_DIVISOR of one task's share of it, or is low."""
PRESSURE = Path("/proc/pressure/memory")

log = logs.get("memory")


@dataclass(eq=False)
class MemoryWatch:
    """Monitors one node's memory.

    `total_bytes` is the limit for all tasks together. `available_bytes` returns the host's available memory. `spec`
    returns a running container's current spec. `compresses` is `resources.compress_frozen_sites`.
    """

    throttler: Throttler
    total_bytes: int
    available_bytes: Callable[[], int]
    spec: Callable[[str], ContainerSpec | None]
    _: KW_ONLY
    compresses: bool = True

    def __post_init__(self) -> None:
        self._last_report: tuple[float, int, Sequence[AllocationId]] | None = None
        self._nursery: trio.Nursery | None = None
        self._caps: dict[AllocationId, CapMemory] = {}
        self._capping: set[AllocationId] = set()
        self._kills: dict[AllocationId, int] = {}
        """The kernel's count of OOM kills in each capped container, at the last reading."""
        self._swapping = 0
        self._idle = trio.CancelScope()
        self._poll_started_s = 0.0
        """The thread's CPU time at the start of the poll, adjusted to exclude the work of other tasks during its
        pauses.
        """

    async def run(self, guarded: Callable[[], Sequence[AllocationId]], post: Callable[[Event], None]) -> None:
        """Poll until cancelled. `guarded` returns the allocations whose memory must be monitored."""
        is_limited = self._limit_total()
        async with trio.open_nursery() as self._nursery:
            for id_ in self._caps:  # requested before `run` started
                self._start_capping(id_)
            while True:
                is_limited = is_limited or self._limit_total()
                self._poll_started_s = time.thread_time()
                ids = guarded()
                try:
                    if ids and (event := await self._poll(ids)) is not None:
                        post(event)
                except (OSError, ValueError) as error:
                    log.warning("cannot measure memory usage", why=str(error))
                if ids:
                    await trio.sleep(max(POLL_INTERVAL_S, PAUSE_FACTOR * (time.thread_time() - self._poll_started_s)))
                else:
                    with trio.CancelScope() as self._idle:
                        await aligned_sleep(IDLE_S)

    def _limit_total(self) -> bool:
        """Limit the memory of all tasks together. Return False if this must be retried.

        After the node's memory was lowered, the tasks can use more than the new limit until the guard has evicted some.
        cgroup v1 would refuse the limit then, and v2 would kill tasks of the kernel's choice.
        """
        try:
            if self.throttler.used_bytes() >= self.total_bytes:
                return False
            self.throttler.set_total_limit(self.total_bytes)
        except OSError as error:
            if error.errno in (errno.EBUSY, errno.EINTR):
                return False
            log.warning("cannot limit the total memory of tasks", why=error.strerror)
        return True

    def perform(self, action: CapMemory | SwapOut | SetCpuWeight) -> None:
        """Apply or lift a restriction on a container. Containers that have just exited are ignored."""
        if isinstance(action, SetCpuWeight):
            self._apply(action)
        elif isinstance(action, SwapOut):
            assert self._nursery is not None, "SwapOut only follows a poll"
            self._swapping += 1
            self._nursery.start_soon(self._swap_out, action)
        else:
            self._idle.cancel()  # A new task's cap must follow its growth from the start.
            self._caps[action.id] = action
            self._start_capping(action.id)

    def _start_capping(self, id_: AllocationId) -> None:
        if self._nursery is not None and id_ not in self._capping:
            self._capping.add(id_)
            self._nursery.start_soon(self._cap, id_)

    async def _cap(self, id_: AllocationId) -> None:
        """Apply a container's pending caps in a thread, because the kernel may have to reclaim gigabytes of page
        cache.
        """
        while (action := self._caps.pop(id_, None)) is not None:
            if not action.size_bytes:
                self._kills.pop(id_, None)
            elif id_ not in self._kills:
                self._new_kills(id_)  # The first call only records the current count.
            await trio.to_thread.run_sync(self._apply, action)
        self._capping.discard(id_)

    def _new_kills(self, id_: AllocationId) -> int:
        """Return the number of a container's OOM kills since the last call, or 0 at the first one."""
        before = self._kills.pop(id_, None)
        try:
            self._kills[id_] = self.throttler.oom_kills(str(id_))
        except OSError, ValueError:
            return 0  # It has exited, and its result reports any kill.
        return 0 if before is None else self._kills[id_] - before

    async def _poll_kills(self) -> tuple[tuple[AllocationId, int], ...]:
        killed = []
        for number, id_ in enumerate(list(self._kills), start=1):
            if number % TASKS_PER_CHECKPOINT == 0:
                await self._pause()
            if self.spec(str(id_)) is None:
                self._kills.pop(id_, None)
            elif id_ in self._kills and (count := self._new_kills(id_)) > 0:
                killed.append((id_, count))
        return tuple(killed)

    async def _swap_out(self, action: SwapOut) -> None:
        for id_ in action.ids:
            try:
                await trio.to_thread.run_sync(self.throttler.swap_out, str(id_), abandon_on_cancel=True)
            except (OSError, CgroupError) as error:
                log.debug("cannot swap out a container", container=str(id_), why=str(error))
        self._swapping -= 1

    def _apply(self, action: CapMemory | SetCpuWeight) -> None:
        spec = self.spec(str(action.id))
        if spec is None:
            return
        try:
            if isinstance(action, CapMemory):
                self.throttler.cap(spec, action.size_bytes, firm=action.hard)
            else:
                self.throttler.scale_weight(spec, action.permille)
        except (OSError, CgroupError) as error:
            log.debug("cannot throttle a container", container=spec.name, why=str(error))

    async def _poll(self, ids: Sequence[AllocationId]) -> MemoryMeasured | None:
        free = min(self.total_bytes - self.throttler.used_bytes(), self.available_bytes())
        now = trio.current_time()
        if self._last_report is not None:
            reported_s, reported_free, reported_ids = self._last_report
            is_low = free < self.total_bytes * FREE_MEMORY_MIN
            is_recent = now - reported_s < REPORT_INTERVAL_S and reported_ids == ids
            if is_recent and not is_low and abs(free - reported_free) < reported_free // (CHANGE_DIVISOR * len(ids)):
                return None
        self._last_report = now, free, ids
        tasks = []
        for number, id_ in enumerate(ids, start=1):
            if number % TASKS_PER_CHECKPOINT == 0:
                await self._pause()
            try:
                tasks.append((id_, self.throttler.needed_bytes(str(id_))))
                await self._enforce_limit(id_)
            except OSError, ValueError:
                continue  # it has just exited
        swap = self.throttler.swap()
        killed = await self._poll_kills()
        return MemoryMeasured(
            free_bytes=max(0, free),
            tasks=tuple(tasks),
            stalled=_stall_fraction(),
            swap_free_bytes=swap.free_bytes,
            compressible_bytes=swap.compressible_bytes if self.compresses else 0,
            swapping=self._swapping > 0,
            killed=killed,
        )

    async def _enforce_limit(self, id_: AllocationId) -> None:
        """Count the swapped pages of a site that was frozen earlier against its limit."""
        spec = self.spec(str(id_))
        if spec is not None and self.throttler.exceeds_limit(spec):
            await trio.to_thread.run_sync(self.throttler.enforce_limit, spec, abandon_on_cancel=True)

    async def _pause(self) -> None:
        paused_s = time.thread_time()
        await trio.lowlevel.checkpoint()
        self._poll_started_s += time.thread_time() - paused_s


def _stall_fraction() -> float:
    """Return the fraction of the last ten seconds in which all tasks stalled on memory, or 0 if PSI is unavailable."""
    try:
        line = next(line for line in PRESSURE.read_text().splitlines() if line.startswith("full"))
    except OSError, StopIteration:
        return 0.0
    fields = {}
    for word in line.split()[1:]:  # such as "full avg10=1.25 avg60=0.40 ..."
        name, _, value = word.partition("=")
        fields[name] = value
    return float(fields["avg10"]) / 100
