"""Divide a long computation into steps, so that the agent handles other events in between.

A computation is a generator that yields after each step. One with little data never yields, and completes at once.
"""

from collections.abc import Callable, Generator, Iterable
from itertools import islice

from scheduler.core.clock import WallClock
from scheduler.core.timers import Timers

type Steps[T] = Generator[None, None, T]

STEP_INTERVAL_S = 0.01


def in_steps[T](items: Iterable[T], batch_size: int, handle: Callable[[list[T]], None]) -> Steps[None]:
    """Pass the items to `handle` in batches, and yield after each full batch."""
    remaining = iter(items)
    while batch := list(islice(remaining, batch_size)):
        handle(batch)
        if len(batch) == batch_size:
            yield


def complete[T](steps: Steps[T]) -> T:
    """Run all steps without a pause, and return the result."""
    try:
        while True:
            next(steps)
    except StopIteration as finished:
        result: T = finished.value
        return result


class SteppedWork:
    """Runs a computation on request, with one step per expiry of the timer `name`."""

    def __init__(self, timers: Timers, clock: WallClock, name: str, compute: Callable[[], Steps[None]]) -> None:
        self._timers = timers
        self._clock = clock
        self._name = name
        self._compute = compute
        self._steps: Steps[None] | None = None
        self._is_requested = False
        timers.handle(**{name: lambda _fx: self._step()})

    def start(self) -> None:
        """Begin the computation. If it is running, repeat it afterwards, because its input may have changed."""
        self._is_requested = True
        if self._steps is None:
            self._step()

    def _step(self) -> None:
        if self._steps is None:
            self._is_requested = False
            self._steps = self._compute()
        try:
            next(self._steps)
        except StopIteration:
            self._steps = None
        if self._steps is not None or self._is_requested:
            self._timers.set((self._name, None), self._clock.now + STEP_INTERVAL_S)
