"""The future of one call."""

import concurrent.futures
import sys
import threading
from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from typing import Any, cast

from fofoca.client import Job
from fofoca.errors import InvalidArgument, ResultLost
from fofoca.functions import sources
from fofoca.functions.driver import event, graph, wait_until
from fofoca.functions.machine.model import Call, Outcome
from fofoca.functions.unread_errors import UnreadErrors


class Future[Value](concurrent.futures.Future[Value]):
    """The result of a call. Unlike a standard future, it can be awaited, and cancelled while it is running.

    A value above 1 MiB stays in the cluster until `result` downloads it.
    """

    def __init__(self, call: Call | None = None) -> None:
        super().__init__()
        self._call = call or Call()
        self._call.future = self
        self._needs: list[Future[Any]] = []
        self._repeat: Callable[..., Future[Value]] | None = None
        """Submits the call again, with replacements for `_needs`. Both are dropped when the call succeeds."""
        self._repetition: Future[Value] | None = None
        self._unread: UnreadErrors | None = None
        self._is_remote = False
        """Whether `result` must still download the value."""
        self._download_lock = threading.RLock()
        self._on_done: Callable[[Future[Any]], None] | None = None
        """Notifies the executor after all callbacks. Unlike them, it does not keep the executor alive afterwards."""
        self._callback_thread: int | None = None
        """The identifier of the thread that runs the callbacks, once they have started."""

    @property
    def job(self) -> Job:
        """The job that runs the call. Short calls can share a job.

        This blocks until the cluster has stored the call. If the call was cancelled or failed before that, this raises
        the same exception as `result`.
        """
        call = self._call
        if not call.is_stored:
            with event():
                graph.hurry([call.value])
            wait_until(lambda: call.is_stored)
        if call.job is None:
            self.result()
        return cast("Job", call.job)

    @property
    def id(self) -> str:
        """The argument for `Executor.attach`, such as "12001" or "12001:7". This blocks like `job`."""
        if self._call.value.is_warm:
            raise InvalidArgument(
                "keep_warm", True, "The cluster does not store the calls of warm workers, so they have no ID."
            )
        job_id = self.job.id
        if self._call.position is None:
            return str(job_id)
        return f"{job_id}:{self._call.position}"

    def __repr__(self) -> str:
        state = "running" if self.running() else self._state.lower().partition("_")[0]
        if state == "finished" and self._exception is not None:
            state += f" raised {type(self._exception).__name__}"
        job = "" if self._call.job is None else f" job={self._call.job.id}"
        return f"<fofoca.Future{job} state={'released' if self._call.value.is_released else state}>"

    def result(self, timeout: float | None = None) -> Value:
        """Wait for the call and return its value. `timeout` does not limit the download of a large value."""
        try:
            super().result(timeout)
            with self._download_lock:
                if self._call.value.is_released:
                    raise ResultLost("The call's result has been released. Submit the call again.")
                if self._is_remote:
                    self._result = sources.load(self._call.value)[0]
                    self._is_remote = False
                return cast("Value", self._result)
        finally:
            self._mark_reported()
            del self  # The traceback would form a reference cycle with the future's exception.

    def exception(self, timeout: float | None = None) -> BaseException | None:
        error = super().exception(timeout)
        self._mark_reported()
        return error

    def _mark_reported(self) -> None:
        if self._exception is not None and self._unread is not None:
            self._unread.mark_reported()

    def release(self) -> None:
        """Free the value here and in the cluster, once this call and the calls that depend on it have finished."""
        with self._download_lock, event():
            self._result = None
            graph.release(self._call.value)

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

    def running(self) -> bool:
        return self._call.is_started and not self.done()

    def cancel(self) -> bool:
        """Cancel the call and its job. Return False if it has finished, or shares its job with unfinished calls."""
        with event():
            graph.cancel(self._call)
        return self._call.value.is_cancelled

    def _finish(self, outcome: Outcome | None) -> None:
        """Set the result or the exception. None means that the call was cancelled."""
        if outcome is None:
            super().cancel()
            self.set_running_or_notify_cancel()  # wakes `wait` and `as_completed`
        elif outcome.error is not None:
            self.set_exception(outcome.error)
        else:
            self._repeat = None
            self._needs = []
            self._is_remote = bool(outcome.content.member)
            sources.register(self._call.value)
            is_wanted = outcome.values and not self._call.value.is_released
            self.set_result(outcome.values[0] if is_wanted else None)  # type: ignore[arg-type]

    def _invoke_callbacks(self) -> None:
        """Do nothing. The driver calls `_run_callbacks` once it has completed all futures of an event."""

    def _run_callbacks(self) -> None:
        self._callback_thread = threading.get_ident()
        try:
            super()._invoke_callbacks()  # type: ignore[misc]
        finally:
            if self._on_done is not None:
                self._on_done(self)
                self._on_done = None


def _load_before(callback: Callable[[Any], object], future: Any) -> None:
    """Download a large value before asyncio reads it. The download would block its loop, and an error would be lost."""

    def load() -> None:
        try:
            future.result()
        except Exception as error:  # noqa: BLE001 (the awaiting task raises it)
            future._exception = error
        callback(future)

    if not future._is_remote and (not future._call.value.is_released or future.cancelled()):
        callback(future)
    else:
        threading.Thread(target=load, name="fofoca-download", daemon=True).start()


def as_completed[Value](futures: Iterable[Future[Value]], timeout: float | None = None) -> Iterator[Future[Value]]:
    """Like `concurrent.futures.as_completed`, but type checkers accept `id` and `job` of the yielded futures."""
    return cast("Iterator[Future[Value]]", concurrent.futures.as_completed(futures, timeout))
