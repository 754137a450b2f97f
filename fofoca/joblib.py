"""A joblib backend. Importing this module registers it under the name "fofoca".

import fofoca.joblib

with joblib.parallel_config(backend="fofoca", cpu=1, memory="1G"):
    joblib.Parallel()(joblib.delayed(f)(n) for n in range(100))
"""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from joblib import register_parallel_backend
from joblib.parallel import AutoBatchingMixin, ParallelBackendBase

from fofoca.functions.executor import Executor
from fofoca.functions.executor_options import COLD_OPTIONS, PER_CALL_OPTIONS
from fofoca.functions.future import Future

_JOBLIB_OPTIONS = frozenset({"context", "max_nbytes", "mmap_mode", "prefer", "require", "temp_folder", "verbose"})
"""The options that joblib passes to every backend. They concern only local processes."""
KEEP_WARM_S = 5.0
"""The default of `keep_warm`. joblib cannot resume, so its calls run on workers, which end with the client."""


def _with_defaults(options: dict[str, Any]) -> dict[str, Any]:
    needs_jobs = any(map(options.get, (*COLD_OPTIONS, *PER_CALL_OPTIONS)))
    return options if needs_jobs else {"keep_warm": KEEP_WARM_S, **options}


class _BatchExecutor(Executor):
    _has_fresh_directories = True


class FofocaBackend(AutoBatchingMixin, ParallelBackendBase):  # type: ignore[misc]
    """Runs each of joblib's batches as a call. The keyword arguments are those of `Executor`."""

    # seconds, well above the cost of a job
    MIN_IDEAL_BATCH_DURATION = 5.0
    MAX_IDEAL_BATCH_DURATION = 30.0
    default_n_jobs = -1
    supports_retrieve_callback = True

    def __init__(self, nesting_level: int | None = None, **options: Any) -> None:
        super().__init__(nesting_level=nesting_level)
        self._options = options
        self._configured = _with_defaults(options)
        self._executor = _BatchExecutor(**self._configured)
        self._available = 0
        """The number of calls that `n_jobs=-1` stands for, once it is known."""
        self._unfinished: set[Future[Any]] = set()

    def configure(self, n_jobs: int | None = 1, parallel: Any = None, **options: Any) -> int:
        """Apply the keyword arguments of `Parallel`, which take precedence over those of `parallel_config`."""
        overrides = {name: value for name, value in options.items() if name not in _JOBLIB_OPTIONS}
        executor_options = _with_defaults({**self._options, **overrides})
        if n_jobs is None:
            n_jobs = -1
        if n_jobs < 0:
            self._available = _BatchExecutor(**executor_options).parallelism
        if n_jobs not in (-1, 0):  # joblib dispatches more batches than may run at once.
            max_workers = n_jobs if n_jobs > 0 else max(1, self._available + 1 + n_jobs)  # -2 means all but one.
            executor_options = {"max_workers": max_workers, **executor_options}
        if n_jobs != 1 and executor_options != self._configured:
            self._executor = _BatchExecutor(**executor_options)
            self._configured = executor_options
        if self._executor._warm is not None:  # The cost of a call is then close to that of a local one.
            self.MIN_IDEAL_BATCH_DURATION = 0.2
            self.MAX_IDEAL_BATCH_DURATION = 2.0
        # A reference cycle would keep the executor and its workers alive until the next full garbage collection.
        # joblib uses this attribute only to log changes of the batch size.
        self.parallel = SimpleNamespace(verbose=0)
        return self.effective_n_jobs(n_jobs)

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        if n_jobs == 0:
            raise ValueError("n_jobs == 0 in Parallel has no meaning")
        if n_jobs is None:
            n_jobs = -1
        # With 1, joblib would run the calls in this process. Only an explicit n_jobs=1 requests that.
        if n_jobs > 0:
            return n_jobs
        return max(2, (self._available or self._executor.parallelism) + 1 + n_jobs)

    def submit(self, func: Callable[[], Any], callback: Callable[[Any], None] | None = None) -> Future[Any]:
        future = self._executor.submit(func)
        self._unfinished.add(future)
        future.add_done_callback(self._unfinished.discard)
        if callback is not None:
            future.add_done_callback(callback)
        return future

    def retrieve_result_callback(self, future: Future[Any]) -> Any:
        return future.result()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        for future in list(self._unfinished):
            future.cancel()

    def terminate(self) -> None:
        self.reset_batch_stats()


register_parallel_backend("fofoca", FofocaBackend)
