"""The future of one call."""

from __future__ import annotations

import concurrent.futures
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any, TypeVar, cast

from fofoca.client import Job
from fofoca.errors import DependencyFailed, InvalidArgument
from fofoca.functions import pickling
from fofoca.functions.payload import Outcome

Value = TypeVar("Value")

DEPENDENCIES_MAX = 100


class Future(concurrent.futures.Future[Value]):
    """The result of a call. Unlike a standard future, it can also be cancelled while it is running."""

    def __init__(self, job: Job | None = None, position: int | None = None) -> None:
        super().__init__()
        self._job = job
        self._position = position
        """The index of the call in a job that it shares with other calls, or None if it has its own job."""
        self._stored = threading.Event()
        """Set when the call's job can no longer change, or when the call has failed without a job."""
        self._is_started = False
        self._is_warm = False
        """Whether the call runs on a warm worker, so that the cluster stores neither the call nor its result."""
        self._repeat: Callable[[list[Future[Any]]], Future[Value]] | None = None
        """Submits the call again, with replacements for `_needs`. Both are dropped when the call succeeds."""
        self._needs: list[Future[Any]] = []
        self._repetition: Future[Value] | None = None
        self._small_result = b""
        self._on_done: Callable[[Future[Any]], None] | None = None
        """Notifies the executor. Unlike a standard callback, it does not keep the executor alive afterwards."""
        self._hurry: Callable[[], None] = _do_nothing
        """Makes the dispatcher submit the call without delay."""
        self._stop: Callable[[], bool] | None = None
        """Makes the dispatcher drop the call or cancel its job, and returns whether that was possible."""
        self._cancel_lock = threading.Lock()
        self._is_cancel_claimed = False
        if job is not None:
            self._stored.set()

    @property
    def job(self) -> Job:
        """The job that runs the call. Short calls can share a job.

        This blocks until the cluster has stored the call. If the call was cancelled or failed before that, this raises
        the same exception as `result`.
        """
        if not self._stored.is_set():
            self._hurry()
            self._stored.wait()
        if self._job is None:
            self.result()
        assert self._job is not None
        return self._job

    @property
    def id(self) -> str:
        """The argument for `Executor.attach`, such as "12001" or "12001:7". This blocks like `job`."""
        if self._is_warm:
            raise InvalidArgument(
                "keep_warm", True, "The cluster does not store the calls of warm workers, so they have no ID."
            )
        job_id = self.job.id
        if self._position is None:
            return str(job_id)
        return f"{job_id}:{self._position}"

    def running(self) -> bool:
        return self._is_started and not self.done()

    def cancel(self) -> bool:
        """Cancel the call and its job. Return False if it has finished, or shares its job with unfinished calls."""
        if not self.done():
            stop = self._stop or self._cancel_own_job
            if not stop():
                return False
        return self._mark_cancelled()

    def _cancel_own_job(self) -> bool:
        if self._job is not None and self._position is None:
            self._job.cancel()
        return self._position is None

    def _mark_cancelled(self) -> bool:
        if not super().cancel():
            return False
        self._release()
        with self._cancel_lock:
            if not self._is_cancel_claimed:
                self._is_cancel_claimed = True
                self.set_running_or_notify_cancel()  # wakes `wait` and `as_completed`
        return True

    def _release(self) -> None:
        self._stored.set()
        # They form a reference cycle, which would retain the result.
        self._hurry = _do_nothing
        self._stop = None

    def _finish(self, outcome: Outcome | None) -> None:
        """Set the result or the exception of one call. None means that its job was cancelled."""
        self._release()
        if outcome is not None:
            outcome.events.publish()
        with suppress(concurrent.futures.InvalidStateError):  # The future was cancelled in the meantime.
            if outcome is None:
                self._mark_cancelled()
            elif outcome.error is not None:
                self.set_exception(outcome.error)
            else:
                self._small_result = outcome.small_values
                self._repeat = None
                self._needs = []
                self.set_result(outcome.values[0])


def as_completed(futures: Iterable[Future[Value]], timeout: float | None = None) -> Iterator[Future[Value]]:
    """Like `concurrent.futures.as_completed`, but type checkers accept `id` and `job` of the yielded futures."""
    return cast("Iterator[Future[Value]]", concurrent.futures.as_completed(futures, timeout))


def _do_nothing() -> None:
    pass


def has_own_job(future: Future[Any]) -> bool:
    """Return whether the cluster has stored the call as a job of its own, on which other jobs can depend."""
    return future._stored.is_set() and future._job is not None and future._position is None and not future._is_warm


def can_resolve(needs: list[Future[Any]]) -> bool:
    """Return whether a call with these futures as arguments can be submitted now."""
    unfinished = [future for future in needs if not future.done()]
    return len(unfinished) <= DEPENDENCIES_MAX and all(map(has_own_job, unfinished))


def is_passed_by_job(future: Future[Any]) -> bool:
    """Return whether a dependent call should read the future's value in the cluster, instead of from the client."""
    return has_own_job(future) and not future._small_result


def resolve(needs: list[Future[Any]]) -> list[int | bytes]:
    """Return the job ID or the pickled value of each future. Raises DependencyFailed. `can_resolve` must be true."""
    finished = {future for future in needs if future.done()}
    spare_dependencies = DEPENDENCIES_MAX - (len(needs) - len(finished))
    resolved: list[int | bytes] = []
    for future in needs:
        if future not in finished:
            resolved.append(future.job.id)
            continue
        _require_success(future)
        if is_passed_by_job(future) and spare_dependencies > 0:
            spare_dependencies -= 1
            resolved.append(future.job.id)
        else:
            resolved += resolve_values([future])
    return resolved


def resolve_values(needs: list[Future[Any]]) -> list[bytes]:
    """Return the pickled value of each finished future. Raises DependencyFailed."""
    for future in needs:
        _require_success(future)
    return [future._small_result or pickling.dumps([future.result()]) for future in needs]


def _require_success(future: Future[Any]) -> None:
    if future.cancelled() or future.exception() is not None:
        job_id = future._job.id if future._job else 0
        state = "cancelled" if future.cancelled() else "failed"
        cause = None if future.cancelled() else future.exception()
        if isinstance(cause, DependencyFailed):  # In a chain of calls, the first failure is the useful one.
            cause = cause.__cause__ or cause
        if cause is not None:
            detail = f" The cause is {type(cause).__name__}: {str(cause)[:200]}"
        else:
            detail = ""
        raise DependencyFailed(job_id, state, f"Its future is an argument of the call.{detail}") from cause
