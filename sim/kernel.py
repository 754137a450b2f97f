"""The simulator's event loop: an event heap, a virtual clock and seeded random streams.

The kernel is independent of networks, nodes and state machines, and it never reads the wall clock. The same seed and
the same calls reproduce a run exactly, as in the simulators of FoundationDB and TigerBeetle.

    kernel = Kernel(seed=7)
    handle = kernel.at(2.5, callback, *arguments)  # Run at virtual second 2.5, but never before `now`.
    kernel.after(0.2, callback, *arguments)        # Run 0.2 s from now.
    handle.cancel()                                # Safe at any time, even after the event has run.
    kernel.random("node", "n7", "probe")           # An independent `random.Random` for this ID.
    kernel.run_until(120.0)                        # Run all events up to and including 120.0.
    kernel.run_until(120.0, until=predicate)       # Stop early when `predicate()` becomes true.
    kernel.now, kernel.events_run

Events with the same timestamp run in the order in which they were scheduled. A random stream depends only on the seed
and the stream's ID, so adding a consumer of randomness does not change the values that other consumers draw.
"""

import hashlib
import heapq
import math
import random
from collections.abc import Callable
from typing import Any

COMPACT_ABOVE = 10_000


class Handle:
    """A handle for cancelling a scheduled event."""

    __slots__ = ("_kernel", "arguments", "callback")

    def __init__(self, kernel: Kernel, callback: Callable[..., object], arguments: tuple[Any, ...]) -> None:
        self._kernel = kernel
        self.callback: Callable[..., object] | None = callback
        self.arguments = arguments

    def cancel(self) -> None:
        if self.callback is not None:
            self.callback = None
            self.arguments = ()
            self._kernel._count_cancelled()

    @property
    def pending(self) -> bool:
        return self.callback is not None


class Kernel:
    """A virtual clock, in seconds from 0.0, and the heap of scheduled events."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.now = 0.0
        self.events_run = 0
        self._heap: list[tuple[float, int, Handle]] = []
        self._scheduled = 0
        self._cancelled = 0

    def at(self, time_s: float, callback: Callable[..., object], *arguments: Any) -> Handle:
        """Schedule a call at a virtual time. A time in the past is treated as the current time.

        Raises ValueError if the time is NaN, which indicates a bug in the caller.
        """
        if math.isnan(time_s):
            raise ValueError("time_s: nan is not valid. Use a virtual time in seconds.")
        handle = Handle(self, callback, arguments)
        self._scheduled += 1
        heapq.heappush(self._heap, (time_s if time_s > self.now else self.now, self._scheduled, handle))
        return handle

    def after(self, delay_s: float, callback: Callable[..., object], *arguments: Any) -> Handle:
        return self.at(self.now + delay_s, callback, *arguments)

    def random(self, *stream: str | int) -> random.Random:
        """Return a new random generator for a stream ID. The same seed and ID always produce the same values."""
        identity = repr((self.seed, stream)).encode()
        return random.Random(int.from_bytes(hashlib.blake2b(identity, digest_size=16).digest()))

    def run_until(self, end_s: float, until: Callable[[], bool] | None = None) -> None:
        """Run all events up to and including `end_s`, and advance the clock to `end_s`.

        If `until` returns True after an event, stop at the time of that event.
        """
        heap = self._heap
        while heap and heap[0][0] <= end_s:
            time_s, _, handle = heapq.heappop(heap)
            callback = handle.callback
            if callback is None:
                self._cancelled -= 1
                continue
            self.now = time_s
            self.events_run += 1
            handle.callback = None
            callback(*handle.arguments)
            if until is not None and until():
                return
        self.now = max(self.now, end_s)

    def _count_cancelled(self) -> None:
        # Cancelled events stay in the heap until they are due. Without compaction, timers that are reset constantly
        # would make the heap grow without bound.
        self._cancelled += 1
        if self._cancelled > COMPACT_ABOVE and self._cancelled * 2 > len(self._heap):
            self._heap[:] = [entry for entry in self._heap if entry[2].callback is not None]
            heapq.heapify(self._heap)
            self._cancelled = 0
