"""The iterator over the values of a `map`."""

import pickle
import queue
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from fofoca.client import Job
from fofoca.errors import InvalidArgument, JobFailed, OutOfMemory
from fofoca.functions import sources
from fofoca.functions.driver import event, graph
from fofoca.functions.future import Future
from fofoca.functions.machine.model import Call, Content, Outcome, Piece
from fofoca.functions.payload import decode_results
from fofoca.functions.unread_errors import UnreadErrors
from fofoca.functions.worker.supervisor import CRASH, OUT_OF_MEMORY

Pieces = queue.SimpleQueue[Piece | None]
"""The outcomes of one or more batches. None marks the end of each batch."""


@dataclass
class Progress:
    """The `Receiver` of a task that no queue has submitted: a batch, or a call of `attach`."""

    call: Call
    is_early: bool = True
    """Whether the outcome of a batch's call is final before its task has finished."""
    awaits_report = False

    @property
    def is_batch(self) -> bool:
        return self.call.end > 1

    def mark_started(self) -> None:
        self.call.is_started = True

    def deliver_early(self, position: int, record: bytes) -> None:
        """Accept the record of one call while the task runs, unless its value is in a file."""
        is_next = self.is_early and position == self.call.next < self.call.end - 1
        if is_next and not isinstance(pickle.loads(record)[0], str):  # noqa: S301 (the user's own task)
            (outcome,), _ = decode_results(record)
            with event():
                graph.deliver(self.call, outcome, position, position + 1)

    def deliver(self, outcomes: list[Outcome]) -> None:
        call = self.call
        index = call.position or 0
        if call.batch is None and (index >= len(outcomes) or (call.position is None and len(outcomes) > 1)):
            expected = f"The job ran {len(outcomes)} calls. Pass the `id` of a call's future."
            outcomes = [Outcome([], InvalidArgument("call", call.job.id, expected))]
        elif call.batch is None:
            outcomes = [outcomes[index]]
        with event():
            graph.report(call, outcomes)

    def fail(self, error: BaseException | None) -> None:
        with event():
            if error is None:
                graph.finish(self.call, None)
            else:
                graph.report(self.call, [Outcome([], error)])


class Batch:
    """Queues the outcomes of one batch of a `map` for its iterator."""

    def __init__(self, call: Call, pieces: Pieces | None = None) -> None:
        self.call = call
        self.future = Future[None](call)
        self.pieces = pieces or Pieces()
        self._early: dict[int, Piece | None] = {}
        self._count = 0
        self._lock = threading.Lock()
        call.batch = self

    def put(self, number: int, piece: Piece | None) -> None:
        if piece is not None:
            if piece.large is not None:
                sources.register(piece.large)
            # Only `large` may retain a large value's archive, and nothing needs the pickle of small ones.
            content = Content() if piece.large else Content(source=piece.outcome.content.source)
            piece = piece._replace(outcome=piece.outcome._replace(error=self._explain(piece), content=content))
        with self._lock:
            self._early[number] = piece
            while self._count in self._early:
                self.pieces.put(self._early.pop(self._count))
                self._count += 1

    def _explain(self, piece: Piece) -> BaseException | None:
        error = piece.outcome.error
        if not (isinstance(error, ChildProcessError) and error.args[:1] == (CRASH,)):
            return error
        job_id = self.call.job.id if self.call.job else 0
        reason = f"The call left no result ({error.strerror})."
        if error.strerror == OUT_OF_MEMORY:
            return OutOfMemory(job_id, "failed", f"{reason} Pass a larger memory= to the Executor.")
        return JobFailed(job_id, "failed", reason)


def _unpack(piece: Piece) -> tuple[list[Any], list[BaseException]]:
    """Return the values, and the exceptions of the calls after them. This downloads a large value."""
    values, error = piece.outcome.values[:], piece.outcome.error
    piece.outcome.values.clear()  # A background thread may still refer to the outcome.
    if piece.large is not None:
        try:
            values = sources.load(piece.large)
        except Exception as failure:  # noqa: BLE001 (unpickling can raise anything)
            error = failure
    if error is None:
        return values[piece.skip :], []
    if len(values) == piece.calls:  # The calls have returned, but their task has failed.
        values = []
    first_failed = max(piece.skip, len(values))
    return values[piece.skip :], [error] * max(1, piece.calls - first_failed)


class Results[Value](Iterator[Value]):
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
        unread: UnreadErrors | None = None,
    ) -> None:
        self._unread = unread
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
        values, errors = _unpack(piece)
        if errors and self._unread is not None:
            self._unread.mark_reported()
        if self._returns_exceptions:
            values += errors
        elif errors:
            self._error = errors[0]
        self._values = values[::-1]

    def close(self) -> None:
        """Cancel the calls that have not finished."""
        batches = [batch for batch in self._batches if not batch.call.is_finished]
        self._batches = []
        self._values = []
        self._error = None
        self._submit_next = None
        if self._owns_job and self.job is not None and batches:
            self.job.cancel()
        with event():
            for batch in reversed(batches):
                if batch.call.value.is_warm:
                    graph.cancel(batch.call)
                else:
                    graph.finish(batch.call, None)
