"""Virtual time, and the substitute for worker threads."""

import itertools
import math
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any

import trio
import trio.testing
from trio.lowlevel import Abort, current_task, reschedule, wait_task_rescheduled

from tests.simulation.edges.process import current_process

START_UNIX_S = 2_020_000_000.0
UPTIME_S = 100_000.0
"""The initial monotonic time. trio's real clock also starts far from zero."""
IDLE_POLLS_MAX = 100
QUEUED_S = 0.01
"""The time that a call waits for a slow disk before it has any effect, so that a premature response can overtake it."""
LATENESS_S = 1e-6
"""Real timers fire slightly late. Code that waits until a deadline has passed relies on that."""


class Clock:
    """A MockClock with callbacks, which are several times cheaper than trio's cancel scopes."""

    def __init__(self) -> None:
        self.mock = trio.testing.MockClock()
        self.mock.current_time = self.monotonic
        self.mock.deadline_to_sleep_time = self._advance
        self.now_s = UPTIME_S
        self._wall_offsets = [(0.0, START_UNIX_S - UPTIME_S)]
        """The wall clock's offsets, each with the monotonic time from which it applies."""
        self._timers: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._idle_polls = itertools.count()
        self._order = itertools.count()

    def monotonic(self) -> float:
        return self.now_s

    def unix_s(self) -> float:
        return self.now_s + self._wall_offsets[-1][1]

    def unix_at(self, at_s: float) -> float:
        """Return the wall clock's reading at an earlier monotonic time."""
        return next(at_s + offset_s for since_s, offset_s in reversed(self._wall_offsets) if since_s <= at_s)

    def jump_wall_clock(self, seconds: float) -> None:
        self._wall_offsets.append((self.now_s, self._wall_offsets[-1][1] + seconds))

    def call_at(self, at_s: float, callback: Callable[..., object], *arguments: Any) -> None:
        heappush(self._timers, (at_s, next(self._order), callback, arguments))

    def _advance(self, deadline_s: float) -> float:
        """Jump to the next deadline or callback. trio calls this when no task can run."""
        timers = self._timers
        if timers:
            deadline_s = min(deadline_s, timers[0][0])
        if deadline_s == math.inf:
            # trio wakes one of its own tasks through a real socket when it exits.
            if next(self._idle_polls) > IDLE_POLLS_MAX:
                raise RuntimeError("The simulation is deadlocked: every task waits, and no timer is set.")
            return 0.0
        self.now_s += max(0.0, deadline_s - self.now_s) + LATENESS_S
        while timers and timers[0][0] <= self.now_s:
            _, _, callback, arguments = heappop(timers)
            callback(*arguments)
        return 0.0

    async def sleep(self, seconds: float) -> None:
        if not seconds >= 0:
            raise ValueError("`seconds` must be non-negative")
        await self.sleep_until(self.now_s + seconds)

    async def sleep_until(self, deadline_s: float) -> None:
        waiter = Waiter()
        self.call_at(deadline_s, waiter.wake)
        await waiter.wait()

    async def run_in_thread(
        self, function: Callable[..., Any], *arguments: Any, abandon_on_cancel: bool = False, limiter: Any = None
    ) -> Any:
        """Run a blocking function in one step, and then wait for as long as its disk syncs take."""
        await trio.lowlevel.checkpoint()
        process = current_process()
        if process is None:
            return function(*arguments)
        disk = process.host.disk
        if disk.delay_s:
            await self.sleep(QUEUED_S)
        borrower = object()
        if limiter is not None:
            await limiter.acquire_on_behalf_of(borrower)
        syncs_before = disk.sync_count
        try:
            current_process()
            disk.stamp_files()
            return function(*arguments)
        finally:
            disk.stamp_files()
            try:
                if disk.sync_count != syncs_before:
                    with trio.CancelScope(shield=not abandon_on_cancel):
                        await self.sleep(disk.sync_duration_s())
                else:
                    await trio.lowlevel.cancel_shielded_checkpoint()
            finally:
                if limiter is not None:
                    limiter.release_on_behalf_of(borrower)


class Waiter:
    """A place where one task at a time waits. A `wake` without a waiting task has no effect."""

    _task: trio.lowlevel.Task | None = None

    async def wait(self) -> None:
        if self._task is not None:
            raise trio.BusyResourceError("another task is already waiting")
        self._task = current_task()
        await wait_task_rescheduled(self._abort)

    def _abort(self, _raise_cancel: object) -> Abort:
        self._task = None
        return Abort.SUCCEEDED

    def wake(self) -> None:
        if self._task is not None:
            reschedule(self._task)
            self._task = None
