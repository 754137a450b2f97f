"""The iterator over the values of a `map`."""

from __future__ import annotations

import concurrent.futures
import pickle
import queue
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple, TypeVar

from fofoca.client import Job
from fofoca.errors import JobFailed, OutOfMemory
from fofoca.functions.future import Future
from fofoca.functions.payload import Outcome, decode_results
from fofoca.functions.worker.supervisor import CRASH, OUT_OF_MEMORY
from fofoca.operations import find_caller, warnings_from

Value = TypeVar("Value")


class Piece(NamedTuple):
    """The outcome of `calls` consecutive calls, or of an unknown number if it is 0. The first `skip` came earlier."""

    outcome: Outcome
    calls: int
    skip: int = 0

    def unpack(self) -> tuple[list[Any], list[BaseException]]:
        """Return the values, and the exceptions of the calls after them. This downloads a large value."""
        outcome = self.outcome.loaded()
        values = outcome.values[:]
        outcome.values.clear()  # A background thread may still refer to the outcome.
        if outcome.error is None:
            return values[self.skip :], []
        if len(values) == self.calls:  # The calls have returned, but their task has failed.
            values = []
        first_failed = max(self.skip, len(values))
        return values[self.skip :], [outcome.error] * max(1, self.calls - first_failed)


Pieces = queue.SimpleQueue[Piece | None]
"""The outcomes of one or more batches. None marks the end of each batch."""


class Batch:
    """The `Receiver` of one batch of a `map`. `size` is the number of calls, or 0 if it is unknown."""

    def __init__(self, future: Future[None], size: int, pieces: Pieces | None = None) -> None:
        self.future = future
        self.size = size
        self.pieces = pieces or Pieces()
        self.is_early = True
        """Whether a call's outcome is final before its task has finished."""
        self.received = 0
        self._has_ended = False
        self._origin = find_caller()
        self._lock = threading.RLock()
        future.add_done_callback(lambda _: self._end([Outcome([], concurrent.futures.CancelledError())]))

    def mark_started(self) -> None:
        self.future._is_started = True

    def deliver_early(self, position: int, record: bytes) -> None:
        """Accept the record of one call while the task runs, unless its value is in a file."""
        with self._lock:
            is_next = self.is_early and not self._has_ended and position == self.received < self.size - 1
            if is_next and not isinstance(pickle.loads(record)[0], str):  # noqa: S301 (the user's own task)
                (outcome,), _ = decode_results(record)
                self.add(outcome, position, position + 1)

    def deliver(self, outcomes: list[Outcome], start: int = 0) -> None:
        self.future._release()
        self._end(outcomes, start)
        self.future._leave_needs()
        with suppress(concurrent.futures.InvalidStateError):  # The future was cancelled in the meantime.
            self.future.set_result(None)

    def fail(self, error: BaseException | None) -> None:
        if error is None:
            self.future._mark_cancelled()
        else:
            self.deliver([Outcome([], error)])

    def _end(self, outcomes: list[Outcome], start: int = 0) -> None:
        """Add the remaining outcomes. The last one stands for all calls that have none."""
        with self._lock:
            if self._has_ended:
                return
            self._has_ended = True
            for outcome in outcomes:
                end = start + outcome.events.call_count if outcome is not outcomes[-1] else self.size
                self.add(outcome, start, end)
                start = end
            self.pieces.put(None)

    def add(self, outcome: Outcome, start: int, end: int) -> None:
        """Pass on the outcome of a range of calls, unless all of them have arrived early."""
        if self.size and end <= self.received:
            return
        with warnings_from(self._origin):
            outcome.events.publish()
        error = outcome.error
        if isinstance(error, ChildProcessError) and error.args[:1] == (CRASH,):
            job_id = self.future._job.id if self.future._job else 0
            reason = f"The call left no result ({error.strerror})."
            if error.strerror == OUT_OF_MEMORY:
                error = OutOfMemory(job_id, "failed", f"{reason} Pass a larger memory= to the Executor.")
            else:
                error = JobFailed(job_id, "failed", reason)
        self.pieces.put(Piece(outcome._replace(error=error), max(0, end - start), self.received - start))
        self.received = end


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
        self._batches = batches
        self._ended_batches = 0
        self._deadline = deadline
        self._owns_job = owns_job
        self._returns_exceptions = return_exceptions
        self._values: list[Any] = []
        """The next values in reverse order."""
        self._error: BaseException | None = None
        self._submit_next: Callable[[], Results[Value]] | None = None

    def __next__(self) -> Value:
        while not self._values:
            try:
                if self._error is None and self._ended_batches < len(self._batches):
                    self._take_piece()
                    continue
                if self._error is None and self._submit_next is not None:
                    next_part = self._submit_next()
                    self.job = next_part.job or self.job
                    if not next_part._batches:
                        self._submit_next = None
                    self._batches = next_part._batches
                    self._ended_batches = 0
                    continue
            except BaseException:
                self.close()
                raise
            error = self._error
            self.close()
            if isinstance(error, StopIteration):  # It would silently truncate the results.
                raise RuntimeError("the function raised StopIteration") from error  # noqa: TRY004
            raise error or StopIteration
        value: Value = self._values.pop()
        return value

    def _take_piece(self) -> None:
        timeout_s = None if self._deadline is None else max(0.0, self._deadline - time.monotonic())
        try:
            piece = self._batches[self._ended_batches].pieces.get(timeout=timeout_s)
        except queue.Empty:
            raise TimeoutError from None
        if piece is None:
            self._ended_batches += 1
            return
        values, errors = piece.unpack()
        if self._returns_exceptions:
            values += errors
        elif errors:
            self._error = errors[0]
        self._values = values[::-1]

    def close(self) -> None:
        """Cancel the calls that have not finished."""
        batches = [batch for batch in self._batches if not batch._has_ended]
        self._batches = []
        self._values = []
        self._error = None
        self._submit_next = None
        if self._owns_job and self.job is not None and batches:
            self.job.cancel()
        for batch in batches:
            if batch.future._is_warm:
                batch.future.cancel()
            else:
                batch.future._mark_cancelled()
