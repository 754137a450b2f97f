"""Let blocking code drive a simulation.

trio runs in guest mode, and advances only while the blocking code waits. There is no second thread, so a seed still
gives one trace.
"""

import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

import outcome
import pytest
import trio
from trio.lowlevel import spawn_system_task

from tests.simulation.cluster import Cluster, simulate


class GuestLoop:
    """The event loop of one simulation."""

    def __init__(self) -> None:
        self._steps: deque[Callable[[], object]] = deque()
        self._cluster: Cluster | None = None
        self._is_finished = trio.Event()
        self._results: list[outcome.Outcome[None]] = []
        self._deadline_s = math.inf
        self._activity = ""

    def simulate(self, seed: int, scenario: Callable[[Cluster], None]) -> None:
        """Run a blocking scenario."""
        with patch.object(trio, "run", partial(self._run, scenario)):
            simulate(seed, self._hold_cluster)

    def call[T](self, function: Callable[..., Awaitable[T]], *arguments: Any, **options: Any) -> T:
        """Advance the simulation until an async function has finished, and return its result."""
        if trio.current_time() > self._deadline_s:
            pytest.fail(f"`{self._activity}` did not finish.")
        results: list[outcome.Outcome[T]] = []

        async def run() -> None:
            results.append(await outcome.acapture(function, *arguments, **options))
            await trio.lowlevel.checkpoint()  # Without a runnable task, the clock would jump to the next timer.

        spawn_system_task(run)
        self._advance_until(lambda: results or self._results)
        return (results or self._results)[0].unwrap()

    @contextmanager
    def time_limit(self, seconds: float, activity: str) -> Iterator[None]:
        """Fail the test if the block still makes calls after this much virtual time."""
        self._deadline_s = trio.current_time() + seconds
        self._activity = activity
        try:
            yield
        finally:
            self._deadline_s = math.inf

    async def _hold_cluster(self, cluster: Cluster) -> None:
        self._cluster = cluster
        await self._is_finished.wait()

    def _run(self, scenario: Callable[[Cluster], None], *main: Any, **options: Any) -> None:
        trio.lowlevel.start_guest_run(
            *main, run_sync_soon_threadsafe=self._steps.append, done_callback=self._results.append, **options
        )
        self._advance_until(lambda: self._cluster or self._results)
        try:
            if self._cluster is not None:
                scenario(self._cluster)
        finally:
            self._is_finished.set()
            self._advance_until(lambda: self._results)
        self._results[0].unwrap()

    def _advance_until(self, condition: Callable[[], object]) -> None:
        while not condition():
            step = self._steps.popleft()
            step()
