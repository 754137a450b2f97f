"""How tests wait. A test polls for a condition, and a task waits for a gate that the test opens."""

import inspect
import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import trio

TIMEOUT_FACTOR = float(os.environ.get("FOFOCA_TEST_PATIENCE", "1"))
"""A factor for all timeouts, for use on emulated or busy machines."""
HANG_S = 120.0
"""The time after which a wait counts as a hang. A task that must outlast a wait needs to run longer than this."""
PAUSE_MIN_S = 0.01
PAUSE_MAX_S = 1.0
CLOCK_REALTIME_COARSE = 5
"""The Linux clock that file timestamps use. Python has no name for it."""


def eventually(description: str, condition: Callable[[], Any], timeout_s: float = HANG_S) -> Any:
    """Poll until `condition` returns a true value, and return that value. In a simulation, the time is virtual."""
    pauses = _pauses(description, time.monotonic, timeout_s)
    while not (value := condition()):
        time.sleep(next(pauses))
    return value


def remaining(problems: Callable[[], Iterable[str]], timeout_s: float = HANG_S) -> list[str]:
    """Poll until there are no problems. Return those that remain after the timeout, so that a failure can name them."""
    pauses = _pauses("no problem remains", time.monotonic, timeout_s)
    while current := list(problems()):
        try:
            time.sleep(next(pauses))
        except AssertionError:
            break
    return current


async def until(condition: Callable[[], Any], timeout_s: float = HANG_S) -> Any:
    """Act like `eventually`, on trio's clock. The condition can be an async function."""
    pauses = _pauses("the condition holds", trio.current_time, timeout_s)
    while True:
        value = condition()
        if inspect.iscoroutine(value):
            with trio.fail_after(timeout_s * TIMEOUT_FACTOR):
                value = await value
        if value:
            return value
        await trio.sleep(next(pauses))


def fail_on_hang() -> AbstractContextManager[trio.CancelScope]:
    """Return a scope that raises TooSlowError if its block hangs."""
    return trio.fail_after(HANG_S * TIMEOUT_FACTOR)


def next_clock_tick() -> None:
    """Wait until new timestamps exceed all earlier ones, both of files and in whole milliseconds."""
    later_ns = time.time_ns() + 1_000_000
    eventually("the clock advances", lambda: time.clock_gettime_ns(CLOCK_REALTIME_COARSE) > later_ns)


def _pauses(description: str, clock: Callable[[], float], timeout_s: float) -> Iterator[float]:
    """Yield growing pauses, so that a long wait does not use a core. Raises AssertionError after the timeout."""
    started_s = clock()
    while (waited_s := clock() - started_s) < timeout_s * TIMEOUT_FACTOR:
        yield min(PAUSE_MAX_S, PAUSE_MIN_S + waited_s / 4)
    raise AssertionError(f"not within {timeout_s:g} s: {description}")


def until_exists(gate: Path | str) -> str:
    """Return a shell command that waits until the test creates the file `gate`."""
    return f"until [ -e {gate} ]; do sleep 0.05; done"
