"""A `concurrent.futures.Executor` that runs each call as a job."""

from __future__ import annotations

import concurrent.futures
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, ParamSpec, SupportsInt, TypeVar, Unpack

from fofoca.archives import Archive
from fofoca.client import Client, Job
from fofoca.errors import DependencyFailed, InvalidArgument, InvalidRequest
from fofoca.files import upload_archive
from fofoca.functions import payload, worker
from fofoca.functions.payload import Call, Outcome
from fofoca.functions.watcher import Receiver, Watcher
from fofoca.job_body import job_body, job_name, merged
from fofoca.job_options import JobOptions

Value = TypeVar("Value")
Arguments = ParamSpec("Arguments")

BATCHES_PER_SLOT = 2
"""More batches would balance uneven calls better, but each batch costs a container and an interpreter."""
BATCHES_MAX = 10_000
DEPENDENCIES_MAX = 100
CPU_MILLI_DEFAULT, MEMORY_BYTES_DEFAULT = 1_000, 256 << 20
RESERVED_OPTIONS = ("array", "nodes", "tasks_per_node", "kind", "reuse", "dependency", "kill_on_invalid_dep")


class Future(concurrent.futures.Future[Value]):
    """The result of a call. `job` is the job that runs it.

    Unlike a standard future, it can also be cancelled while it is running, which stops the job.
    """

    def __init__(self, job: Job) -> None:
        super().__init__()
        self.job = job
        self._is_started = False
        self._cancel_lock = threading.Lock()
        self._is_cancel_claimed = False

    def running(self) -> bool:
        return self._is_started and not self.done()

    def cancel(self) -> bool:
        """Cancel the job, and return False if the call has already finished. This sends a request."""
        if not self.done():
            self.job.cancel()
        return self._mark_cancelled()

    def _mark_cancelled(self) -> bool:
        if not super().cancel():
            return False
        with self._cancel_lock:
            if not self._is_cancel_claimed:
                self._is_cancel_claimed = True
                self.set_running_or_notify_cancel()  # wakes `wait` and `as_completed`
        return True


class _Delivery:
    """Passes a task's outcome to a future. The future of a batch receives the whole outcome as its value."""

    def __init__(self, future: Future[Any], is_batch: bool) -> None:
        self._future = future
        self._is_batch = is_batch

    def mark_started(self) -> None:
        self._future._is_started = True

    def deliver(self, outcome: Outcome | None) -> None:
        with suppress(concurrent.futures.InvalidStateError):  # The future was cancelled in the meantime.
            if outcome is None:
                self._future._mark_cancelled()
            elif self._is_batch:
                self._future.set_result(outcome)
            elif outcome.error is not None:
                self._future.set_exception(outcome.error)
            else:
                self._future.set_result(outcome.values[0])


class Executor(concurrent.futures.Executor):
    """Runs Python functions on a cluster. The keyword arguments are the options of each job.

    `client` defaults to `Client()`. `python` is the interpreter in the task, which must have the client's minor
    version. `parallelism` is the number of tasks that `map`, Dask and joblib run at once. By default it is the number
    of tasks that fit in the cluster.

    Without an `image`, functions run on the nodes' own file system.
    """

    def __init__(
        self,
        client: Client | None = None,
        *,
        python: str = "",
        parallelism: int | None = None,
        **options: Unpack[JobOptions],
    ) -> None:
        for name in options.keys() & RESERVED_OPTIONS:
            raise InvalidArgument("option", name, "The Executor sets this option itself. Use Client.submit instead.")
        if parallelism is not None and parallelism < 1:
            raise InvalidArgument("parallelism", parallelism, "Use a number of at least 1.")
        self.client = client or Client()
        self._operations, self._run = self.client._operations, self.client._run
        self._body = job_body(payload.command(python, options.get("image") not in (None, "host")), options)
        if options.get("name") is None:
            del self._body["name"]
        self._parallelism = parallelism
        self._watcher = Watcher(self._operations)
        self._lock = threading.Lock()
        self._unfinished: dict[Future[Any], None] = {}
        self._is_shut_down = False

    @cached_property
    def parallelism(self) -> int:
        """The number of tasks that `map`, Dask and joblib run at once."""
        if self._parallelism is not None:
            return self._parallelism
        cpu: int = self._body.get("cpu_milli", CPU_MILLI_DEFAULT)
        memory: int = self._body.get("memory_bytes") or MEMORY_BYTES_DEFAULT
        sizes = (node.allocatable for node in self.client.nodes() if node.state == "alive" and node.accepting)
        return max(1, sum(min(size.cpu_milli // cpu, size.memory_bytes // memory) for size in sizes))

    @property
    def _max_workers(self) -> int:
        """The attribute that Dask reads."""
        return self.parallelism

    @cached_property
    def _shared_uploads(self) -> list[str]:
        """The digests of the files that every job needs. They are read once, at the first call."""
        uploads = self._run(self._operations.upload(self._body)).get("files", {}).get("uploads", ())
        return [*uploads, self._upload(payload.runtime_archive())]

    def _upload(self, archive: Archive) -> str:
        return self._run(self._operations.cluster.transfer(partial(upload_archive, archive=archive)))

    def submit(
        self, fn: Callable[Arguments, Value], /, *args: Arguments.args, **kwargs: Arguments.kwargs
    ) -> Future[Value]:
        """Submit one call as a job, and return when the cluster has stored it.

        A future anywhere in the arguments is a dependency, and the function receives its value. If that call does not
        succeed, the returned future raises DependencyFailed.
        """
        return self._watch(self._submit_job(fn, [[(args, kwargs)]], {}), [0], is_batch=False)[0]

    def map(
        self,
        fn: Callable[..., Value],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
    ) -> Results[Value]:
        """Call a function for each item, and return an iterator over the values in order.

        The calls are submitted at once as one array job. Each task runs `chunksize` calls. By default there are two
        tasks for each that can run at once.
        """
        deadline = None if timeout is None else time.monotonic() + timeout
        if chunksize is not None and chunksize < 1:
            raise ValueError("chunksize must be >= 1.")
        self._require_open()
        no_keywords: dict[str, Any] = {}
        calls = [(args, no_keywords) for args in zip(*iterables, strict=False)]
        if not calls:
            return Results(None, [], deadline)
        size = chunksize or -(-len(calls) // min(BATCHES_MAX, BATCHES_PER_SLOT * self.parallelism))
        batches = [calls[start : start + size] for start in range(0, len(calls), size)]
        limit = "" if self._parallelism is None else f"%{self._parallelism}"
        job = self._submit_job(fn, batches, {"array": f"0-{len(batches) - 1}{limit}"})
        return Results(job, self._watch(job, range(len(batches)), is_batch=True), deadline)

    def attach(self, job_id: SupportsInt) -> Future[Any]:
        """Return the future of a call that any process submitted earlier with `submit`."""
        return self._watch(self._existing(job_id, is_map=False), [0], is_batch=False)[0]

    def attach_map(self, job_id: SupportsInt) -> Results[Any]:
        """Return the iterator of a `map` that any process submitted earlier. Closing it does not cancel the job.

        For a job from `rerun(failed=True)`, the iterator has only the values of the repeated batches.
        """
        job = self._existing(job_id, is_map=True)
        indices = [task.index for task in job.tasks()]
        return Results(job, self._watch(job, indices, is_batch=True), None, owns_job=False)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Stop accepting calls. Submitted jobs continue, even after this process exits.

        With `cancel_futures`, the jobs that have not started are cancelled.
        """
        with self._lock:
            self._is_shut_down = True
            unfinished = list(self._unfinished)
        if cancel_futures:
            started = {future.job.id for future in unfinished if future._is_started}
            for future in reversed(unfinished):
                if future.job.id not in started:
                    future.cancel()
        if wait:
            concurrent.futures.wait(unfinished)

    def _require_open(self) -> None:
        if self._is_shut_down:
            raise RuntimeError("cannot schedule new futures after shutdown")

    def _existing(self, job_id: SupportsInt, *, is_map: bool) -> Job:
        """Return a job that calls functions. Results are unpickled, so the job must be the user's own."""
        job = self.client.job(job_id)
        status = job.status()
        if status.owner != self.client.whoami().user:
            raise InvalidArgument("job", job.id, "It belongs to another user, whose results are unsafe to unpickle.")
        if not payload.is_command(status.raw["asked"].get("command", ())):
            raise InvalidArgument("job", job.id, "It runs a command, not a Python function. Use Client.job instead.")
        if bool(status.raw["asked"].get("array")) != is_map:
            origin, method = ("submit", "attach") if is_map else ("map", "attach_map")
            raise InvalidArgument("job", job.id, f"It was created by Executor.{origin}. Use {method} instead.")
        return job

    def _submit_job(
        self, function: Callable[..., Any], batches: Sequence[Sequence[Call]], fields: Mapping[str, Any]
    ) -> Job:
        self._require_open()
        needs: dict[int, None] = {}
        calls = payload.calls_archive(function, batches, partial(_reference, needs), Future)
        files: dict[str, Any] = {
            "uploads": [*self._shared_uploads, self._upload(calls)],
            "artifacts": [*self._body.get("files", {}).get("artifacts", ()), worker.RESULT],
        }
        body = {"name": job_name(getattr(function, "__name__", "call")), **self._body, **fields}
        if needs:
            files["inputs"] = [{"job": each, "directory": f"{worker.NEEDS}/{each}"} for each in needs]
            after = [{"kind": "afterok", "job": each} for each in needs]
            body = merged(body, {"queueing": {"after": after, "unmet": "cancel"}})
        return self.client.job(self._submit_body(merged(body, {"files": files})))

    def _submit_body(self, body: dict[str, Any]) -> int:
        try:
            return self._run(self._operations.submit_body(body))
        except InvalidRequest as problem:
            if "image" in body or problem.document.get("field") != "image":
                raise
        # The nodes run containers, which get the nodes' file system only on request.
        job_id = self._run(self._operations.submit_body({**body, "image": "host"}))
        self._body["image"] = "host"
        return job_id

    def _watch(self, job: Job, indices: Sequence[int], *, is_batch: bool) -> list[Future[Any]]:
        futures = [Future[Any](job) for _ in indices]
        with self._lock:
            self._unfinished |= dict.fromkeys(futures)
        for future in futures:
            future.add_done_callback(self._forget)
        receivers: dict[int, Receiver] = {
            index: _Delivery(each, is_batch) for index, each in zip(indices, futures, strict=True)
        }
        self._watcher.watch(job.id, receivers)
        return futures

    def _forget(self, future: Any) -> None:
        with self._lock:
            del self._unfinished[future]


def _reference(needs: dict[int, None], future: Future[Any]) -> int | list[Any]:
    """Return the job ID of a future and add it to `needs`. If a job can have no more dependencies, return its value."""
    if future.job.id in needs or len(needs) < DEPENDENCIES_MAX:
        needs[future.job.id] = None
        return future.job.id
    concurrent.futures.wait([future])
    if future.cancelled() or future.exception() is not None:
        raise DependencyFailed(future.job.id, future.job.state, "Its future is an argument of the call.")
    return [future.result()]


class Results(Iterator[Value]):
    """The iterator that `Executor.map` returns. `job` is the array job, or None if there were no calls.

    As with the standard executors, an exception, a timeout or `close` cancels the remaining calls.
    """

    def __init__(
        self, job: Job | None, batches: list[Future[Outcome]], deadline: float | None, *, owns_job: bool = True
    ) -> None:
        self.job = job
        self._batches = batches[::-1]
        self._deadline = deadline
        self._owns_job = owns_job
        self._values: list[Value] = []
        self._error: BaseException | None = None

    def __next__(self) -> Value:
        while not self._values:
            try:
                if self._error is None and self._batches:
                    timeout = None if self._deadline is None else self._deadline - time.monotonic()
                    values, self._error = self._batches[-1].result(timeout)
                    self._values = values[::-1]
                    self._batches.pop()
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

    def close(self) -> None:
        """Cancel the calls that have not finished."""
        batches, self._batches, self._values, self._error = self._batches, [], [], None
        if self._owns_job and self.job is not None and not all(batch.done() for batch in batches):
            self.job.cancel()
        for batch in batches:
            batch._mark_cancelled()
