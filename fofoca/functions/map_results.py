"""The iterator over the values of a `map`."""

from __future__ import annotations

import concurrent.futures
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple, TypeVar

from fofoca.client import Job
from fofoca.functions.future import Future
from fofoca.functions.payload import Outcome

Value = TypeVar("Value")


class Batch(NamedTuple):
    """One batch of a `map`, which is also its `Receiver`. `size` is the number of calls, or 0 if it is unknown."""

    future: Future[list[Outcome]]
    size: int

    def mark_started(self) -> None:
        self.future._is_started = True

    def deliver(self, outcomes: list[Outcome]) -> None:
        self.future._release()
        for outcome in outcomes:
            outcome.events.publish()
        with suppress(concurrent.futures.InvalidStateError):  # The future was cancelled in the meantime.
            self.future.set_result(outcomes)

    def fail(self, error: BaseException | None) -> None:
        if error is None:
            self.future._mark_cancelled()
        else:
            self.deliver([Outcome([], error)])


def _until_error(outcomes: list[Outcome]) -> tuple[list[Any], BaseException | None]:
    values: list[Any] = []
    for outcome in outcomes:
        values += outcome.values
        if outcome.error is not None:
            return values, outcome.error
    return values, None


def _with_errors(outcomes: list[Outcome], size: int) -> list[Any]:
    """Return a value or an exception for each call. The exception that stopped a batch stands for its later calls."""
    first = outcomes[0]
    if len(outcomes) > 1:  # Each call has its own outcome.
        values = [outcome.values[0] if outcome.error is None else outcome.error for outcome in outcomes]
    elif first.error is None:
        values = first.values
    else:  # If all calls have returned, their task has failed.
        returned = first.values if len(first.values) != size else ()
        values = [*returned, first.error]
    if not size:
        return list(values)
    padding = values[-1:] * (size - len(values))
    return (values + padding)[:size]


class Results(Iterator[Value]):
    """The iterator that `Executor.map` returns.

    `job` is the array job. It is None if there were no calls, or if they run on warm workers. As with the standard
    executors, an exception, a timeout or `close` cancels the remaining calls.
    """

    def __init__(
        self,
        job: Job | None,
        batches: list[Batch],
        deadline: float | None,
        *,
        owns_job: bool = True,
        return_exceptions: bool = False,
    ) -> None:
        self.job: Job | Any = job  # With `Any`, type checkers do not demand a test for None.
        self._batches = batches[::-1]  # Batches and values are reversed, so that `pop` returns the next one.
        self._deadline = deadline
        self._owns_job = owns_job
        self._returns_exceptions = return_exceptions
        self._values: list[Value] = []
        self._error: BaseException | None = None
        self._submit_next: Callable[[], Results[Value]] | None = None

    def __next__(self) -> Value:
        while not self._values:
            try:
                if self._error is None and self._batches:
                    self._take_batch()
                    continue
                if self._error is None and self._submit_next is not None:
                    next_part = self._submit_next()
                    self.job = next_part.job or self.job
                    if not next_part._batches:
                        self._submit_next = None
                    self._batches, next_part._batches = next_part._batches, []
                    continue
            except BaseException:
                self.close()
                raise
            error = self._error
            self.close()
            if isinstance(error, StopIteration):  # It would silently truncate the results.
                raise RuntimeError("the function raised StopIteration") from error  # noqa: TRY004
            raise error or StopIteration
        return self._values.pop()

    def _take_batch(self) -> None:
        future, size = self._batches[-1]
        try:
            outcomes = future.result(None if self._deadline is None else self._deadline - time.monotonic())
        except concurrent.futures.CancelledError as error:
            outcomes = [Outcome([], error)]
        if self._returns_exceptions:
            values = _with_errors(outcomes, size)
            self._error = None
        else:
            values, self._error = _until_error(outcomes)
        self._values = values[::-1]
        self._batches.pop()
        for outcome in outcomes:  # A background thread may still refer to the batch.
            outcome.values.clear()

    def close(self) -> None:
        """Cancel the calls that have not finished."""
        batches = self._batches
        self._batches = []
        self._values = []
        self._error = None
        self._submit_next = None
        if self._owns_job and self.job is not None and not all(batch.future.done() for batch in batches):
            self.job.cancel()
        for batch in batches:
            if batch.future._is_warm:
                batch.future.cancel()
            else:
                batch.future._mark_cancelled()
