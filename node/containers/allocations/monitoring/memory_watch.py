"""Watches memory while tasks could take what others need, and holds them down as the scheduler says.

One file is read several times a second; each task's memory only where that has changed by as much as matters to one of
them, or little is left. The bound on all containers together keeps the host's and the agent's reserve.
`scheduler/executor/memory_guard.py` decides.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from pathlib import Path

import trio

from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.base.host.cgroups import CgroupError
from node.containers.runtime.lxc.throttling import Throttler
from node.containers.runtime.spec import ContainerSpec
from scheduler.executor.sleeping_sites import FREE_MEMORY_MIN
from scheduler.model.actions import CapMemory, SetCpuWeight, SwapOut
from scheduler.model.events import Event, MemoryMeasured
from scheduler.model.task import AllocationId

POLL_INTERVAL_S, IDLE_S = 0.05, 1.0
"""v1 can't slow a task down: a task that grows fast has to get more in time, or it is killed while memory is left."""
PAUSE_FACTOR = 30
"""How many times longer than the last look the pause after it is, because with hundreds of tasks a look takes a while.
"""
TASKS_PER_CHECKPOINT = 8
"""After so many tasks a look lets the agent do other work: visitors wait at its door."""
REPORT_INTERVAL_S = 10.0
"""The interval of reports to the scheduler when nothing has changed."""
CHANGE_DIVISOR = 8
"""The scheduler is told at once when free memory has changed by 1/CHANGE of a task's share, or none is to spare."""
PRESSURE = Path("/proc/pressure/memory")

log = logs.get("memory")


class MemoryWatch:
    """Watches one node's memory. `total_bytes`: what tasks may have together; `available_bytes`: what the host has
    left; `spec`: a running container as it is."""

    def __init__(
        self,
        throttler: Throttler,
        total_bytes: int,
        available_bytes: Callable[[], int],
        spec: Callable[[str], ContainerSpec | None],
    ) -> None:
        self._throttler = throttler
        self._total_bytes = total_bytes
        self._available_bytes = available_bytes
        self._spec = spec
        self._last_report: tuple[float, int, Sequence[AllocationId]] | None = None
        self._nursery: trio.Nursery | None = None
        self._caps: dict[AllocationId, CapMemory] = {}
        self._capping: set[AllocationId] = set()
        self._swapping = 0
        self._poll_started_s = 0.0
        """This thread's time when the look began, later by what others did in its pauses."""

    async def run(self, guarded: Callable[[], Sequence[AllocationId]], post: Callable[[Event], None]) -> None:
        """Until cancelled. `guarded`: whose memory has to be watched, if anybody's."""
        try:
            self._throttler.set_total_limit(self._total_bytes)
        except OSError as error:
            log.warning("cannot limit the total memory of tasks", why=error.strerror)
        async with trio.open_nursery() as self._nursery:
            for id_ in self._caps:  # from before
                self._start_capping(id_)
            while True:
                self._poll_started_s, ids = time.thread_time(), guarded()
                try:
                    if ids and (event := await self._poll(ids)) is not None:
                        post(event)
                except (OSError, ValueError) as error:
                    log.warning("cannot measure memory usage", why=str(error))
                if ids:
                    await trio.sleep(max(POLL_INTERVAL_S, PAUSE_FACTOR * (time.thread_time() - self._poll_started_s)))
                else:
                    await aligned_sleep(IDLE_S)

    def perform(self, action: CapMemory | SwapOut | SetCpuWeight) -> None:
        """Hold a container down, or let go; one that has just ended needs neither."""
        if isinstance(action, SetCpuWeight):
            self._apply(action)
        elif isinstance(action, SwapOut):
            assert self._nursery is not None, "SwapOut only follows a poll"
            self._swapping += 1
            self._nursery.start_soon(self._swap_out, action)
        else:
            self._caps[action.id] = action
            self._start_capping(action.id)

    def _start_capping(self, id_: AllocationId) -> None:
        if self._nursery is not None and id_ not in self._capping:
            self._capping.add(id_)
            self._nursery.start_soon(self._cap, id_)

    async def _cap(self, id_: AllocationId) -> None:
        """In a thread: the kernel may have gigabytes of cached files to take back."""
        while (action := self._caps.pop(id_, None)) is not None:
            await trio.to_thread.run_sync(self._apply, action)
        self._capping.discard(id_)

    async def _swap_out(self, action: SwapOut) -> None:
        for id_ in action.ids:
            try:
                await trio.to_thread.run_sync(self._throttler.swap_out, str(id_), abandon_on_cancel=True)
            except OSError as error:
                log.debug("cannot swap out a container", container=str(id_), why=str(error))
        self._swapping -= 1

    def _apply(self, action: CapMemory | SetCpuWeight) -> None:
        spec = self._spec(str(action.id))
        if spec is None:
            return
        try:
            if isinstance(action, CapMemory):
                self._throttler.cap(spec, action.size_bytes, firm=action.hard)
            else:
                self._throttler.scale_weight(spec, action.permille)
        except (OSError, CgroupError) as error:
            log.debug("cannot throttle a container", container=spec.name, why=str(error))

    async def _poll(self, ids: Sequence[AllocationId]) -> MemoryMeasured | None:
        free = min(self._total_bytes - self._throttler.used_bytes(), self._available_bytes())
        now = trio.current_time()
        if self._last_report is not None and self._last_report[2] == ids:
            reported_s, before, _ = self._last_report
            is_low = free < self._total_bytes * FREE_MEMORY_MIN
            if (
                not is_low
                and now - reported_s < REPORT_INTERVAL_S
                and abs(free - before) < before // (CHANGE_DIVISOR * len(ids))
            ):
                return None
        self._last_report = now, free, ids
        tasks = []
        for number, id_ in enumerate(ids, start=1):
            if number % TASKS_PER_CHECKPOINT == 0:
                await self._pause()
            try:
                tasks.append((id_, self._throttler.needed_bytes(str(id_))))
            except (OSError, ValueError):
                continue  # it has just ended
        swap_free = self._throttler.swap_free_bytes()
        return MemoryMeasured(max(0, free), tuple(tasks), _stall_fraction(), swap_free, self._swapping > 0)

    async def _pause(self) -> None:
        paused_s = time.thread_time()
        await trio.lowlevel.checkpoint()
        self._poll_started_s += time.thread_time() - paused_s


def _stall_fraction() -> float:
    """The share of the last ten seconds in which everything waited for memory; 0 where the kernel does not say."""
    try:
        line = next(line for line in PRESSURE.read_text().splitlines() if line.startswith("full"))
    except (OSError, StopIteration):
        return 0.0
    return float(dict(word.partition("=")[::2] for word in line.split()[1:])["avg10"]) / 100
