"""Remember how large values were computed, so that a lost one can be computed again.

A recipe refers to its large inputs only through their recipes, so it does not keep them on the workers' disks.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

from fofoca.functions.future import Future
from fofoca.functions.large_value import LargeValue
from fofoca.functions.payload import Outcome
from fofoca.functions.task_events import TaskEvents

DEPTH_MAX = 32
"""The length of a chain of recipes at which a value is stored in the cluster instead."""

Submit = Callable[[Future[Any], "Repetition", list[Future[Any]]], None]
"""Runs the call again with this future, receiver and inputs."""


class Repetition:
    """The receiver of a repeated call or batch. `position` is the index of the lost value's outcome."""

    def __init__(self, future: Future[Any], position: int) -> None:
        self._future = future
        self._position = position

    def mark_started(self) -> None:
        self._future._is_started = True

    def deliver(self, outcomes: list[Outcome]) -> None:
        outcome = outcomes[min(self._position, len(outcomes) - 1)]  # A batch can stop at an exception.
        self._future._finish(outcome._replace(events=TaskEvents()))  # The user has already seen its output.

    def fail(self, error: BaseException | None) -> None:
        self._future._finish(None if error is None else Outcome([], error))


class Recipe:
    """The call that has produced one large value."""

    def __init__(self, value: LargeValue, position: int, needs: list[Future[Any]], submit: Submit) -> None:
        self._value = weakref.ref(value)
        self._position = position
        self._submit = submit
        self._repetition: Callable[[], Future[Any] | None] = lambda: None
        self._inputs: list[Any] = [(need._large and need._large.recipe) or need._copy() for need in needs]
        self.depth: int = 1 + max((item.depth for item in self._inputs if isinstance(item, Recipe)), default=0)

    def repeat(self) -> Future[Any]:
        """Return the future of the call's repetition, and submit it unless it exists."""
        future = self._repetition()
        if future is None:
            future = Future[Any]()
            self._repetition = weakref.ref(future)
            needs = [item._as_input() if isinstance(item, Recipe) else item for item in self._inputs]
            self._submit(future, Repetition(future, self._position), needs)
        return future

    def _as_input(self) -> Future[Any]:
        value = self._value()
        if value is None or not value.source.unreleased:
            return self.repeat()
        future = Future[Any]()
        future._finish(Outcome([], large=value))
        return future
