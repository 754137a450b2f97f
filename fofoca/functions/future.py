"""The future of one call."""

from __future__ import annotations

import concurrent.futures
import sys
import threading
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar, cast

from fofoca.client import Job
from fofoca.errors import DependencyFailed, InvalidArgument, ResultLost
from fofoca.functions import pickling
from fofoca.functions.large_value import LargeValue
from fofoca.functions.payload import Outcome
from fofoca.functions.sources import Source

Value = TypeVar("Value")

DEPENDENCIES_MAX = 100
CAUSE_WAIT_S = 2.0

Need = int | bytes | tuple[int | str, str]
"""The location of a future's value. `worker/loading.py` describes the forms."""

_references = threading.RLock()
"""Guards the dependents and the release of all futures."""


class Future(concurrent.futures.Future[Value]):
    """The result of a call. Unlike a standard future, it can be awaited, and cancelled while it is running.

    A value above 1 MiB stays in the cluster until `result` downloads it.
    """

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
        self._repeat: Callable[..., Future[Value]] | None = None
        """Submits the call again, with replacements for `_needs`. Both are dropped when the call succeeds."""
        self._inputs: list[Future[Any]] = []
        self._dependents = 0
        """The number of unfinished calls that have this future as an argument."""
        self._siblings: Sequence[Future[Any]] = ()
        """Until the call finishes, the inputs of a call that needs it. They should run on the same warm worker."""
        self._is_dependent = False
        self._is_released = self._is_freed = False
        self._large: LargeValue | None = None
        self._source: Source | None = None
        self._repetition: Future[Value] | None = None
        self._small_result = b""
        self._on_done: Callable[[Future[Any]], None] | None = None
        """Notifies the executor after all callbacks. Unlike them, it does not keep the executor alive afterwards."""
        self._callback_thread: int | None = None
        """The identifier of the thread that runs the callbacks, once they have started."""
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

    @property
    def _needs(self) -> list[Future[Any]]:
        """The futures among the call's arguments. Their values are not freed before this call has finished."""
        return self._inputs

    @_needs.setter
    def _needs(self, needs: list[Future[Any]]) -> None:
        self._inputs = needs
        self._is_dependent = bool(needs)
        with _references:
            for need in needs:
                need._dependents += 1

    def __repr__(self) -> str:
        state = "running" if self.running() else self._state.lower().partition("_")[0]
        if state == "finished" and self._exception is not None:
            state += f" raised {type(self._exception).__name__}"
        job = "" if self._job is None else f" job={self._job.id}"
        return f"<fofoca.Future{job} state={'released' if self._is_released else state}>"

    def result(self, timeout: float | None = None) -> Value:
        """Wait for the call and return its value. `timeout` does not limit the download of a large value."""
        try:
            super().result(timeout)
            if self._is_released:
                raise ResultLost("The call's result has been released. Submit the call again.")
            return self._value()
        finally:
            del self  # The traceback would form a reference cycle with the future's exception.

    def _value(self) -> Value:
        large = self._large
        return cast("Value", self._result if large is None else large.load()[0])

    def release(self) -> None:
        """Free the value here and in the cluster, once this call and the calls that depend on it have finished."""
        self._is_released = True
        self._free_if_unused()

    def _free_if_unused(self) -> None:
        with _references:
            if self._is_freed or self._dependents or not (self._is_released and self.done()):
                return
            self._is_freed = True
            source = self._source
            if self._large is not None:
                self._large.mark_delivered()
            self._result = self._large = self._source = None
            self._small_result = b""
        if source is not None:
            source.release()

    def __await__(self) -> Generator[Any, None, Value]:
        """Wait for the value in asyncio or trio. Under asyncio, cancelling the wait cancels the call."""
        asyncio = sys.modules.get("asyncio")
        if asyncio is not None and asyncio._get_running_loop() is not None:
            awaitable = asyncio.wrap_future(self)
        else:
            awaitable = sys.modules["trio"].to_thread.run_sync(self.result, abandon_on_cancel=True)
        return cast("Value", (yield from awaitable.__await__()))

    def add_done_callback(self, fn: Callable[[concurrent.futures.Future[Value]], object]) -> None:
        if getattr(fn, "__module__", None) == "asyncio.futures":
            fn = partial(_load_before, fn)
        super().add_done_callback(fn)

    def _invoke_callbacks(self) -> None:
        """Run the callbacks, and then notify the executor. The base class calls this after it has woken all waiters."""
        self._callback_thread = threading.get_ident()
        try:
            super()._invoke_callbacks()  # type: ignore[misc]
        finally:
            if self._on_done is not None:
                self._on_done(self)
                self._on_done = None

    def _copy(self) -> Future[Value]:
        """Return a future with the same value, which `release` of this one does not affect. The call has succeeded."""
        copy = Future[Value]()
        copy._finish(Outcome([self._result], small_values=self._small_result, large=self._large))
        return copy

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
        self._siblings = ()
        self._leave_needs()

    def _finish(self, outcome: Outcome | None) -> None:
        """Set the result or the exception of one call. None means that its job was cancelled."""
        self._release()
        needs = self._inputs
        if outcome is not None:
            outcome.events.publish()
        with suppress(concurrent.futures.InvalidStateError):  # The future was cancelled in the meantime.
            if outcome is None:
                self._mark_cancelled()
            elif outcome.error is not None:
                _add_cause(outcome.error, needs)
                self.set_exception(outcome.error)
            else:
                self._small_result = outcome.small_values
                self._large = outcome.large
                self._source = outcome.source
                self._repeat = None
                self._inputs = []
                for need in needs:
                    if need._large is not None:
                        need._large.mark_delivered()
                self.set_result(None if outcome.large else outcome.values[0])  # type: ignore[arg-type]
        if self._is_released:
            self._free_if_unused()

    def _leave_needs(self) -> None:
        needs = self._inputs
        with _references:
            if not self._is_dependent:
                return
            self._is_dependent = False
            for need in needs:
                need._dependents -= 1
        for need in needs:
            need._free_if_unused()


def _load_before(callback: Callable[[Any], object], future: Any) -> None:
    """Download a large value before asyncio reads it. The download would block its loop, and an error would be lost."""

    def load() -> None:
        try:
            future.result()
        except Exception as error:  # noqa: BLE001 (the awaiting task raises it)
            future._exception = error
        callback(future)

    if future._large is None and (not future._is_released or future.cancelled()):
        callback(future)
    else:
        threading.Thread(target=load, name="fofoca-download", daemon=True).start()


def _add_cause(error: BaseException, needs: list[Future[Any]]) -> None:
    """Give a DependencyFailed the original exception, which can arrive slightly later."""
    if isinstance(error, DependencyFailed) and error.__cause__ is None:
        failed = [need for need in needs if need._job is not None and need._job.id == error.job_id]
        concurrent.futures.wait(failed, CAUSE_WAIT_S)
        error.__cause__ = next(filter(None, (_cause_of(need) for need in failed if need.done())), None)


def _cause_of(future: Future[Any]) -> BaseException | None:
    cause = None if future.cancelled() else future.exception()
    if isinstance(cause, DependencyFailed):  # In a chain of calls, the first failure is the useful one.
        return cause.__cause__ or cause
    return cause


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
    is_input = future._source is None or bool(future._source.job_id)  # A call can return although its job fails.
    return _input_of(future) is not None or (is_input and has_own_job(future) and not future._small_result)


def _input_of(future: Future[Any]) -> tuple[int, str] | None:
    large = future._large
    if large is None or not large.source.job_id:
        return None
    return large.source.job_id, large.member


def input_jobs(resolved: Iterable[Need]) -> list[int]:
    """Return the jobs whose artifacts a task needs for the values that `resolve` has returned."""
    origins = (need[0] if isinstance(need, tuple) else need for need in resolved)
    return list(dict.fromkeys(origin for origin in origins if isinstance(origin, int)))


def resolve(needs: list[Future[Any]]) -> list[Need]:
    """Return the location of each future's value. Raises DependencyFailed. `can_resolve` must be true."""
    finished = {future for future in needs if future.done()}
    spare_dependencies = DEPENDENCIES_MAX - (len(needs) - len(finished))
    resolved: list[Need] = []
    for future in needs:
        if future not in finished:
            resolved.append(future.job.id)
            continue
        require_success(future)
        if job_input := _input_of(future):
            resolved.append(job_input)
        elif is_passed_by_job(future) and spare_dependencies > 0:
            spare_dependencies -= 1
            resolved.append(future.job.id)
        else:
            resolved += resolve_values([future])
    return resolved


def resolve_values(needs: list[Future[Any]]) -> list[bytes]:
    """Return the pickled value of each finished future. Raises DependencyFailed."""
    for future in needs:
        require_success(future)
    return [future._small_result or pickling.dumps([future._value()]) for future in needs]


def require_success(future: Future[Any]) -> None:
    """Raise DependencyFailed or ResultLost unless a finished future has a value for a dependent call."""
    if future._is_freed and not future.cancelled() and future.exception() is None:
        raise ResultLost("An argument of the call is a future whose result has been released. Release it later.")
    if future.cancelled() or future.exception() is not None:
        job_id = future._job.id if future._job else 0
        state = "cancelled" if future.cancelled() else "failed"
        cause = _cause_of(future)
        if cause is not None:
            detail = f" The cause is {type(cause).__name__}: {str(cause)[:200]}"
        else:
            detail = ""
        error = DependencyFailed(job_id, state, f"Its future is an argument of the call.{detail}")
        if future._is_warm:  # The job is the worker, which has not failed.
            error.args = (f"The call did not run, because a future among its arguments did not succeed.{detail}",)
        raise error from cause
