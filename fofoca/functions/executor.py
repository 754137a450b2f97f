"""A `concurrent.futures.Executor` that runs function calls as jobs."""

import atexit
import concurrent.futures
import os
import re
import sys
import threading
import time
import weakref
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator
from dataclasses import replace
from functools import cached_property, partial
from itertools import count, islice
from types import TracebackType
from typing import Any, Literal, SupportsInt, Unpack, overload

from fofoca.client import Client, Job
from fofoca.errors import ClientError, InvalidArgument
from fofoca.functions import attaching, map_plan, pickling, reruns
from fofoca.functions.dispatcher import Dispatcher, is_exiting_after_interrupt, log
from fofoca.functions.driver import event, graph
from fofoca.functions.executor_options import (
    PER_CALL_OPTIONS,
    PER_TASK_OPTIONS,
    accepted_risks,
    check_arguments,
    keep_warm_s,
)
from fofoca.functions.future import Future
from fofoca.functions.jobs import Jobs
from fofoca.functions.machine.model import Call, Work
from fofoca.functions.map_jobs import submit_batches
from fofoca.functions.map_plan import BATCHES_MAX, Section
from fofoca.functions.map_results import Batch, Pieces, Progress
from fofoca.functions.map_results import Results as Results
from fofoca.functions.payload import MapShape
from fofoca.functions.pickling import Stored
from fofoca.functions.shared_generators import mark_map_sent, mark_sent
from fofoca.functions.task_events import log_levels
from fofoca.functions.warm_pool import WarmPool
from fofoca.functions.worker import layout
from fofoca.job_body import job_body, job_name, merged
from fofoca.job_options import JobOptions
from fofoca.operations import find_caller
from fofoca.requirements import Pip, read_requirements

BATCHES_PER_SLOT = 2
"""More batches would balance uneven calls better, but each batch costs a container and an interpreter."""

_executors: weakref.WeakSet[Executor] = weakref.WeakSet()
_submit_numbers: defaultdict[str, Iterator[int]] = defaultdict(partial(count, 1))
_map_numbers: defaultdict[str, Iterator[int]] = defaultdict(partial(count, 1))
"""The counters from which warnings get the number of a function's call or map, by the function's name."""
_pools: weakref.WeakSet[WarmPool] = weakref.WeakSet()


class Executor(concurrent.futures.Executor):
    """Runs Python functions on a cluster. The keyword arguments are the options of each job.

    `client` defaults to `Client()`. `python` is the interpreter in the task, which must have the client's minor
    version. `parallelism` is the number of tasks that `map`, Dask and joblib run at once, and the number of warm
    workers. By default it is the number of tasks that fit in the cluster. `max_workers` also limits `submit`.

    `pip` is a list of packages, a requirements file or a pyproject.toml, which the cluster installs once.
    `initializer(*initargs)` runs in each process before its first call. With `keep_warm`, such as "5m", calls run on
    workers that stay alive for that long after their last call, or until the executor is garbage-collected.

    `shutdown` downloads the large values of the futures that still exist, unless `fetch_results` is false.

    Without an `image`, functions run on the nodes' own file system if the user may use it, and otherwise in the
    cluster's Python image. The files in `upload` are read once, at the first call. With `sync`, calls run in a copy of
    the current directory, and the files that they write arrive there before their results.

    A call whose result could differ from the local one raises UnsafeCall, unless `accept_risks` has the code that the
    error names.
    """

    _has_fresh_directories = False
    """Whether no call of `submit` may see the files of an earlier one."""

    def __init__(
        self,
        client: Client | None = None,
        *,
        python: str = "",
        parallelism: int | None = None,
        max_workers: int | None = None,
        pip: Pip | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        keep_warm: float | str | None = None,
        sync: bool = False,
        fetch_results: bool = True,
        accept_risks: str | Iterable[str] = (),
        **options: Unpack[JobOptions],
    ) -> None:
        check_arguments(client, parallelism, initializer, options)
        if max_workers is not None:
            if max_workers <= 0:
                raise ValueError("max_workers must be greater than 0")
            parallelism = min(parallelism or max_workers, max_workers)
        keep_s = keep_warm_s(keep_warm, {**options, "sync": sync})
        risks = accepted_risks(accept_risks)
        self.client = client or Client()
        initargs = tuple(initargs)
        self._arguments: dict[str, Any] = dict(
            options, python=python, parallelism=parallelism, max_workers=max_workers, pip=pip,
            initializer=initializer, initargs=initargs, keep_warm=keep_warm, sync=sync, fetch_results=fetch_results,
            accept_risks=sorted(risks),
        )  # fmt: skip
        self._variants: dict[str, Executor] = {}
        self._parallelism = parallelism
        self._fetch_results = fetch_results
        requirements = None if pip is None else read_requirements(pip).with_installed_versions()
        setup = None if initializer is None else (initializer, initargs)
        body = job_body((), options)
        if keep_s and self._has_fresh_directories:
            body = merged(body, {"env": {layout.FRESH_DIRECTORY: "1"}})
        self._jobs = Jobs(self.client, body, python, requirements, setup, is_warm=bool(keep_s), sync=sync, risks=risks)
        may_share = not (sync or self._has_fresh_directories or any(map(options.get, PER_CALL_OPTIONS)))
        self._dispatcher = Dispatcher(self._jobs, may_share=may_share, jobs_max=max_workers)
        self._warm = WarmPool(self._jobs, keep_s) if keep_s else None
        if self._warm is not None:
            _pools.add(self._warm)
            weakref.finalize(self, self._warm.close, wait=False).atexit = False
        self._lock = threading.Lock()
        self._unfinished: dict[Future[Any], bool] = {}
        """The futures whose call or callbacks are unfinished, each with whether this executor submitted the call."""
        self._forgotten = threading.Condition(self._lock)
        self._is_shut_down = False
        self._pid = os.getpid()
        _executors.add(self)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Wait for all calls. After Ctrl-C, cancel them instead."""
        if isinstance(error, KeyboardInterrupt):
            self._interrupt()
        else:
            self.shutdown()

    @cached_property
    def parallelism(self) -> int:
        """The number of tasks that `map`, Dask and joblib run at once."""
        return self._parallelism or self._jobs.capacity()

    @property
    def _max_workers(self) -> int:
        """The attribute that Dask reads."""
        return self.parallelism

    def with_options(self, **options: Any) -> Executor:
        """Return an executor in which these arguments of `Executor` replace this one's, such as `memory` or `gpus`.

        It is shut down with this one. Futures and the handles of `put` can be passed between both.
        """
        key = repr(sorted(options.items()))
        if "initargs" in options:  # Different objects can look the same.
            key += os.urandom(8).hex()
        with self._lock:
            self._require_open()
            if key not in self._variants or self._variants[key]._is_shut_down:
                self._variants[key] = Executor(self.client, **self._arguments | options)
            return self._variants[key]

    def put[Value](self, value: Value) -> Stored[Value]:
        """Store a value, and return a handle to pass as an argument instead of the value.

        The value is pickled only once. The calls of one process receive the same object, so they must not modify it.
        Warm workers free it when the handle has been garbage-collected.
        """
        self._require_open()
        return pickling.put(value, self._jobs.references())

    def submit[Value](self, fn: Callable[..., Value], /, *args: Any, **kwargs: Any) -> Future[Value]:
        """Pickle a call and return its future. A background thread submits it, and short calls can share a job.

        A future anywhere in the arguments is a dependency, and the function receives its value. If that call does not
        succeed, the returned future raises DependencyFailed. This method blocks while it uploads large arguments. The
        first call also uploads the user's files, and waits for the packages of `pip`.
        """
        self._require_open()
        needs = dict[Future[Any], int]()
        references = self._jobs.references()
        data = pickling.small(pickling.dumps((fn, args, kwargs, log_levels()), needs, Future, references), references)
        with self._lock:
            is_busy = not all(future.done() for future in reversed(self._unfinished))
        code, context = self._jobs.prepare(references, partial(mark_sent, references.generators), throttle=is_busy)
        name = _name_of(fn)
        work = Work(
            name, [context + data], _key_of(fn), list(references.blobs), code, number=next(_submit_numbers[name])
        )
        future = self._submit(work, list(needs))
        for shuffle in references.shuffles:
            future.add_done_callback(shuffle.mark_finished)
        return future

    def _submit(self, work: Work, needs: list[Future[Any]], **options: Any) -> Future[Any]:
        if options:
            return self.with_options(**options)._submit(work, needs)
        self._require_open()
        own = work._replace(origin=find_caller(), check_versions=self._jobs.check_versions, unread=self._jobs.unread)
        call = Call(own, [need._call.value for need in needs])
        future = Future[Any](call)
        future._needs = needs
        if self._warm is not None:
            workers_max = self.parallelism
            future._repeat = partial(_repeat_weakly, weakref.ref(self), work)  # A failed future must not hold workers.
            self._track(future)
            self._warm.add(call, workers_max)
        else:
            self._jobs.store(work.blobs, work.code)
            future._repeat = partial(self._submit, work)
            self._track(future)
            self._dispatcher.add(call)
        return future

    def rerun[Value](
        self, future: Future[Value], *, memory: int | str | None = None, time: float | str | None = None
    ) -> Future[Value]:
        """Repeat a call of `submit` that failed or was cancelled, with the calls that it needs, and return its future.

        Calls that have succeeded or still can are not repeated, and neither are those that an earlier `rerun` has
        repeated with success. The executor that submitted the calls must still be open. `memory` and `time`
        replace the limits of the calls that have failed themselves.
        """
        limits = {name: value for name, value in (("memory", memory), ("time", time)) if value is not None}
        return reruns.repeat_failed(future, limits)

    @overload
    def map[Value](
        self,
        fn: Callable[..., Value],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
        buffersize: int | None = None,
        return_exceptions: Literal[False] = False,
        ordered: bool = True,
    ) -> Results[Value]: ...

    @overload
    def map[Value](
        self,
        fn: Callable[..., Value],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
        buffersize: int | None = None,
        return_exceptions: bool,
        ordered: bool = True,
    ) -> Results[Value | BaseException]: ...

    def map(
        self,
        fn: Callable[..., Any],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
        buffersize: int | None = None,
        return_exceptions: bool = False,
        ordered: bool = True,
    ) -> Results[Any]:
        """Call a function for each item, and return an iterator over the values in order, or else as they finish.

        The calls are submitted at once as an array job. Each task runs at most `chunksize` calls. By default there are
        two tasks for each that can run at once. Limits and retries apply to each call. With `return_exceptions`, the
        iterator yields the exception of a failed call instead of raising it.

        With `buffersize`, the iterables are read lazily and may be infinite. Each array job then has at most that many
        tasks, and the next is submitted when all values of the previous one have been taken.
        """
        deadline = None if timeout is None else time.monotonic() + timeout
        if chunksize is not None and chunksize < 1:
            raise ValueError("chunksize must be >= 1.")
        self._require_open()
        references = self._jobs.references()
        items = zip(*(self._column(iterable, references) for iterable in iterables), strict=False)
        if buffersize is not None and buffersize < 1:
            raise ValueError("buffersize must be None or > 0")
        part_size = None if buffersize is None else buffersize * (chunksize or 1)

        def submit_part() -> Results[Any]:
            calls = list(islice(items, part_size))
            token = os.urandom(8).hex() + (attaching.BUFFERED if buffersize else "")
            shape = MapShape(token, len(calls), chunksize or 0)
            own = replace(references, blobs={})
            job, batches = self._map(fn, calls, shape, own, return_exceptions, ordered) if calls else (None, [])
            return Results(job, batches, deadline, return_exceptions=return_exceptions, unread=self._jobs.unread)

        results = submit_part()
        if buffersize and results._batches:
            results._submit_next = submit_part
        return results

    def _column(self, items: Iterable[Any], references: pickling.References) -> Iterable[Any]:
        """Return the items of one argument of a map, in a form that the client can hold until it pickles them."""
        if isinstance(items, map_plan.HELD_ITERABLES):
            return items
        return map_plan.storing_large(map_plan.stable_items(items, references), references)

    def map_futures[Value](self, fn: Callable[..., Value], *iterables: Iterable[Any]) -> list[Future[Value]]:
        """Submit a call for each item, and return their futures."""
        return [self.submit(fn, *args) for args in zip(*iterables, strict=False)]

    def _map(
        self,
        fn: Callable[..., Any],
        calls: map_plan.Calls,
        shape: MapShape,
        references: pickling.References,
        keep_going: bool,
        is_ordered: bool,
    ) -> tuple[Job | None, list[Batch]]:
        self._require_open()
        shares_state = bool(shape.chunksize or self._jobs.has_initializer or self._jobs.returned_files)
        size = shape.chunksize or -(-len(calls) // min(BATCHES_MAX, BATCHES_PER_SLOT * self.parallelism))
        size = min(size, len(calls))
        inline_bytes_max = -1.0
        if self._warm is None:
            inline_bytes_max = map_plan.ARCHIVE_BYTES_MAX
            size = 1 if any(map(self._arguments.get, PER_TASK_OPTIONS)) else size
            size = self._jobs.permitted_size(size, shares_state=shares_state)
        needs = dict[Future[Any], int]()
        of_function = replace(references, generators={})
        data = pickling.dumps((fn, log_levels()), needs, Future, of_function)
        function = Section(pickling.small(data, references), list(needs), list(references.blobs))
        bytes_max = self._jobs.cache_bytes // 4
        size, sections = map_plan.pickle_batches(calls, size, bytes_max, function, references, inline_bytes_max)
        shared = partial(mark_map_sent, of_function.generators, references.generators, len(calls))
        code, context = self._jobs.prepare(references, shared, throttle=False)
        references.generators.clear()  # The next part of a buffered map has its own.
        function = function._replace(data=context + function.data)
        shape = shape._replace(chunksize=size)
        pieces = None if is_ordered else Pieces()
        name = _name_of(fn)
        common = Work(
            name,
            code=code,
            origin=find_caller(),
            check_versions=self._jobs.check_versions,
            unread=self._jobs.unread,
        )
        common = common._replace(number=next(_map_numbers[name]))
        workers_max = 0 if self._warm is None else self.parallelism
        batches = []
        for index, (section, batch_size) in enumerate(zip(sections, shape.batch_sizes(), strict=True)):
            work = common._replace(
                sections=[function.data, section.data],
                blobs=section.blobs,
                first_item=index * size,
                keep_going=keep_going,
            )
            batches.append(Batch(Call(work, [need._call.value for need in section.needs], end=batch_size), pieces))
            self._track(batches[-1].future)
            if self._warm is not None:
                self._warm.add(batches[-1].call, workers_max)
        if self._warm is not None:
            return None, batches
        batch_calls = [batch.call for batch in batches]
        return submit_batches(self._jobs, shape, batch_calls, self._parallelism, shares_state=shares_state), batches

    def attach(self, call_id: str | SupportsInt) -> Future[Any]:
        """Return the future of a call that any process submitted earlier. `call_id` is the `id` of its future."""
        text = str(int(call_id)) if isinstance(call_id, SupportsInt) else str(call_id)
        match = re.fullmatch(r"([0-9]+)(?::([0-9]+))?", text.strip())
        if not match:
            raise InvalidArgument("call", call_id, "Pass the `id` of a call's future, such as '12001' or '12001:7'.")
        job_id, position = match.groups()
        job = attaching.existing_job(self.client, int(job_id), is_map=False)
        call = Call(job=job, position=int(position) if position else None, is_stored=True)
        call.value.job_id, call.value.has_own_job = job.id, not position
        future = self._track(Future[Any](call), is_own=False)
        with event():
            graph.add(call)
        self._jobs.watcher.watch(job.id, {0: Progress(call)})
        return future

    def attach_map(self, job_id: SupportsInt, *, return_exceptions: bool = False) -> Results[Any]:
        """Return the iterator of a `map` that any process submitted earlier. Closing it does not cancel the job.

        Each batch has the values of its newest run.
        """
        job = attaching.existing_job(self.client, job_id, is_map=True)
        batches: dict[int, Batch] = {}
        for part, sizes in attaching.batch_sizes_by_job(self.client, job, self._jobs.risks).items():
            calls = {index: Call(Work(origin=find_caller()), end=size, job=part) for index, size in sizes.items()}
            for index, call in calls.items():
                batches[index] = Batch(call)
                self._track(batches[index].future, is_own=False)
            self._jobs.watch_batches(part, calls)
        ordered = [batches[index] for index in sorted(batches)]
        return Results(job, ordered, deadline=None, owns_job=False, return_exceptions=return_exceptions)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Stop accepting calls. All calls are submitted before this process exits, and their jobs continue.

        With `cancel_futures`, the calls that have not been placed on a node are cancelled. Ctrl-C during the wait
        cancels all calls. The wait includes done callbacks, so it is skipped if one of them calls this method.

        If the program has discarded a result, this raises the error that its call may have had only in a task.
        """
        wait = wait and not self._is_in_callback()
        self._shut_down(wait=wait, cancel_futures=cancel_futures)
        if wait and not cancel_futures and sys.exc_info()[1] is None:
            self._raise_discarded()

    def _raise_discarded(self) -> None:
        for variant in self._variants.values():
            variant._raise_discarded()
        self._jobs.unread.raise_discarded()

    def _shut_down(self, *, wait: bool, cancel_futures: bool) -> None:
        with self._lock:
            self._is_shut_down = True
            unfinished = list(self._unfinished)
        for variant in self._variants.values() if cancel_futures or not wait else ():
            variant.shutdown(wait=False, cancel_futures=cancel_futures)
        if cancel_futures and self._warm is not None:
            self._warm.cancel_waiting([future._call for future in unfinished if future._call.value.is_warm])
        elif cancel_futures:
            self._dispatcher.wait_for_first_job()
            started_job_ids = {future._call.job.id for future in unfinished if future.running() and future._call.job}
            for future in reversed(unfinished):
                job = future._call.job
                if not future.done() and (job is None or (job.id not in started_job_ids and _is_waiting(job))):
                    future.cancel()
        try:
            if wait:
                self._wait_for(unfinished)
                for variant in self._variants.values():
                    variant._shut_down(wait=True, cancel_futures=False)
            if self._fetch_results:
                self._jobs.watcher.sources.download_all(wait=wait)
            if self._warm is not None:
                self._warm.close(wait=wait)
        except KeyboardInterrupt:
            self._interrupt()
            raise

    def _is_in_callback(self) -> bool:
        """Return whether the current thread is running a done callback of this executor or of a variant."""
        with self._lock:
            threads = {future._callback_thread for future in self._unfinished}
            variants = list(self._variants.values())
        return threading.get_ident() in threads or any(variant._is_in_callback() for variant in variants)

    def _wait_for(self, futures: list[Future[Any]]) -> None:
        """Wait until the calls and their callbacks have finished."""
        with self._forgotten:
            for future in futures:
                while future in self._unfinished:
                    self._forgotten.wait()

    def _wait_for_callbacks(self) -> bool:
        """Wait for the callbacks of finished calls, and return whether any were running."""
        with self._lock:
            futures = [future for future in self._unfinished if future.done()]
        self._wait_for(futures)
        return bool(futures)

    def _interrupt(self) -> None:
        """Cancel all calls that this executor has submitted, including running ones and those in shared jobs."""
        with self._lock:
            self._is_shut_down = True
            own_futures = [future for future, is_own in self._unfinished.items() if is_own and not future.done()]
        for variant in self._variants.values():
            variant._interrupt()
        calls = [future._call for future in reversed(own_futures)]
        jobs = self._dispatcher.stop() | {call.job.id for call in calls if call.job and not call.value.is_warm}
        try:
            with event():
                for call in calls:
                    if call.value.is_warm:
                        graph.cancel(call)
                    else:
                        graph.finish(call, None)
            for job_id in sorted(jobs, reverse=True):  # Dependent jobs come first.
                self.client.job(job_id).cancel()
                jobs.remove(job_id)
            if self._warm is not None:
                self._warm.close(wait=True)
        except ClientError as error:
            log.warning("Cannot cancel the calls. %s", error)
        finally:
            if jobs:
                log.warning("These jobs continue: %s", " ".join(map(str, sorted(jobs))))

    def _at_exit(self) -> None:
        if is_exiting_after_interrupt():
            self._interrupt()
        elif self._warm is not None:  # Its calls would be lost with this process.
            self.shutdown()

    def _require_open(self) -> None:
        if self._is_shut_down:
            raise RuntimeError("cannot schedule new futures after shutdown")

    def _track[Value](self, future: Future[Value], *, is_own: bool = True) -> Future[Value]:
        with self._lock:
            self._unfinished[future] = is_own
        future._on_done = self._forget
        return future

    def _forget(self, future: Any) -> None:
        with self._lock:
            del self._unfinished[future]
            self._forgotten.notify_all()


@atexit.register
def _at_exit() -> None:
    errors = []
    for executor in _own_executors():
        try:
            executor._at_exit()
        except Exception as error:  # noqa: BLE001 (an unread error must not cost the calls of other executors)
            errors.append(error)
    for pool in list(_pools):  # The workers of a dropped executor may still be stopping.
        if pool.pid == os.getpid():
            pool.close(wait=True)
    if errors:
        raise errors[0]


def _finish_callbacks() -> None:
    """Delay the exit while done callbacks run, because it would kill their threads in the middle of a write."""
    if isinstance(getattr(sys, "last_value", None), KeyboardInterrupt):
        return
    try:
        while any(executor._wait_for_callbacks() for executor in _own_executors()):
            pass
    except KeyboardInterrupt:
        for executor in _own_executors():
            executor._interrupt()


# The standard executors use the same hook. After it, their pools would refuse the work of a callback.
threading._register_atexit(_finish_callbacks)  # type: ignore[attr-defined]


def _own_executors() -> list[Executor]:
    """Return the executors that this process has created. A forked child does not own its parent's calls."""
    return [executor for executor in list(_executors) if executor._pid == os.getpid()]


def _repeat_weakly(owner: weakref.ref[Executor], work: Work, needs: list[Future[Any]], **options: Any) -> Future[Any]:
    executor = owner()
    if executor is None:
        raise RuntimeError("Cannot repeat the call, because its Executor no longer exists. Submit it again.")
    return executor._submit(work, needs, **options)


def _name_of(function: Callable[..., Any]) -> str:
    return job_name(str(getattr(function, "__name__", "call")))


def _key_of(function: Any) -> Hashable:
    """Return a value that is equal for calls that probably take equally long, and that references no user object."""
    while isinstance(function, partial):
        function = function.func
    name = getattr(function, "__qualname__", None) or type(function).__qualname__
    return getattr(function, "__code__", None) or (getattr(function, "__module__", ""), name)


def _is_waiting(job: Job) -> bool:
    """Return whether no task of the job has been placed on a node."""
    return not any(task.node for task in job.tasks())
