"""Run calls on workers that stay alive between them.

A worker is an ordinary job, which one thread of the client starts, feeds and stops. The calls wait in the client, and
the cluster stores neither them nor their results.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any

from fofoca.client import Job
from fofoca.errors import ApiProblem, ClientError, DependencyFailed, InvalidArgument, JobFailed, PythonMismatch
from fofoca.functions.future import Future, resolve_values
from fofoca.functions.jobs import UPLOADS_MAX, Jobs
from fofoca.functions.session import IDLE_S, Session
from fofoca.functions.watcher import Receiver, crash_of
from fofoca.operations import Origin, warnings_from
from fofoca.results import FINAL_STATES
from fofoca.routes import API

ATTEMPTS_MAX = 3
"""The number of workers that a call may lose, because it may be the cause. The same limit applies to failed starts."""
TICK_S = 1.0
"""The interval of an idle worker's checks, which is also the shortest idle time before it yields."""
START_POLL_S, START_POLL_S_MAX = 0.02, 1.0
EXIT_WAIT_S = 5.0

log = logging.getLogger("fofoca")


@dataclass(eq=False)
class WarmCall:
    """A call or a batch. `sections` has the pickled call, or the pickled function and the pickled batch."""

    future: Future[Any]
    receiver: Receiver
    sections: list[bytes]
    needs: list[Future[Any]]
    uploads: list[str]
    origin: Origin
    keep_going: bool = False
    attempts: int = 0
    is_cancelled: bool = False


@dataclass(eq=False)
class _Worker:
    job: Job | None = None
    node: str = ""
    call: WarmCall | None = None
    is_cancelled: bool = False


class _Demand:
    """A cached view of the reasons for which workers give up their resources. All workers of a pool share it."""

    def __init__(self, jobs: Jobs) -> None:
        self._jobs = jobs
        self._lock = threading.Lock()
        self._expires_at = time.monotonic() + TICK_S
        self.has_waiting_jobs = False
        self.closed_nodes: set[str] = set()

    def refresh(self) -> None:
        if (started := time.monotonic()) < self._expires_at or not self._lock.acquire(blocking=False):
            return
        try:
            nodes = self._jobs.client.nodes()
            # A node that refuses tasks without reporting a fault is cordoned.
            self.closed_nodes = {
                each.name
                for each in nodes
                if each.raw.get("draining") or not (each.accepting or each.raw.get("trouble"))
            }
            queue = self._jobs.run(self._jobs.operations.fetch(API.get_queue(count=100)))
            # The workers may also use up a limit for which the user's other jobs wait.
            self.has_waiting_jobs = bool(
                queue.get("waiting_for_capacity", queue["waiting"]) or any(row.get("quota") for row in queue["jobs"])
            )
        except ClientError as error:  # The next check repeats the request.
            log.debug("Cannot read the cluster's queue: %s", error)
        finally:
            self._expires_at = time.monotonic() + max(TICK_S, min(IDLE_S, 20 * (time.monotonic() - started)))
            self._lock.release()


class WarmPool:
    """Starts up to `size()` workers while calls wait, and stops each after `keep_s` without a call."""

    def __init__(self, jobs: Jobs, keep_s: float, size: Callable[[], int]) -> None:
        self._jobs, self._keep_s, self._size = jobs, keep_s, size
        self._demand = _Demand(jobs)
        self._changed = threading.Condition()
        self._backlog: deque[WarmCall] = deque()
        self._workers: set[_Worker] = set()
        self._threads = 0
        self._workers_max = self._failed_starts = 0

    def add(self, call: WarmCall) -> None:
        """Queue a call, as soon as the futures among its arguments have finished."""
        size = self._size()
        with self._changed:
            self._workers_max = self._workers_max if self._backlog else size
        call.future._is_warm, call.future._stop = True, partial(self._cancel, call)
        remaining = set(call.needs)

        def on_done(need: Any) -> None:
            with self._changed:
                remaining.discard(need)
                if not remaining:
                    self._backlog.append(call)
                    self._grow()

        for need in call.needs:
            need._hurry()
            need.add_done_callback(on_done)
        if not call.needs:
            on_done(None)

    def close(self, *, wait: bool) -> None:
        """Stop each worker as soon as it has no call."""
        with self._changed:
            self._keep_s = 0.0
            self._changed.notify_all()
            self._changed.wait_for(lambda: not (wait and self._threads))

    def _cancel(self, call: WarmCall) -> bool:
        with self._changed:
            running = [each for each in self._workers if each.call is call]
            for worker in running:
                worker.is_cancelled = True
            call.is_cancelled = True
        call.future._mark_cancelled()  # This runs the user's callbacks, so it must not hold the lock.
        for worker in running:
            assert worker.job is not None
            worker.job.cancel()
        return True

    def _grow(self) -> None:
        self._changed.notify_all()
        free = sum(each.call is None for each in self._workers)
        waiting = len(self._backlog) if self._has_calls() else 0
        for _ in range(min(waiting - free, self._workers_max - len(self._workers))):
            self._workers.add(worker := _Worker())
            self._threads += 1
            threading.Thread(target=self._run, args=(worker,), name="fofoca-worker", daemon=True).start()

    def _has_calls(self) -> bool:
        with self._changed:
            while self._backlog and self._backlog[0].is_cancelled:
                self._backlog.popleft()
            return bool(self._backlog)

    # --- The thread of one worker

    def _run(self, worker: _Worker) -> None:
        try:
            try:
                session = self._start(worker)
            except Exception as error:  # noqa: BLE001 (the futures must not wait forever)
                self._fail_start(worker, error)
            else:
                if session is not None and self._serve(worker, session):
                    return
            if worker.job is not None:
                worker.job.cancel()
        except ClientError as error:
            log.warning("Cannot stop the worker %s, which exits when its session expires: %s", worker.job, error)
        finally:
            with self._changed:
                self._threads -= 1
                self._changed.notify_all()

    def _remove(self, worker: _Worker) -> None:
        with self._changed:
            self._workers.discard(worker)
            self._grow()

    def _start(self, worker: _Worker) -> Session | None:
        """Submit the worker's job and connect to it. Return None if it is no longer needed before it is placed."""
        with self._changed:
            first = list(islice(self._backlog, UPLOADS_MAX)) if self._has_calls() else []
        if not first:
            self._remove(worker)
            return None
        with warnings_from(first[0].origin):
            objects = dict.fromkeys(digest for call in first for digest in call.uploads)
            worker.job, uploads = self._jobs.submit_worker(objects)
        pause_s = START_POLL_S
        while True:
            status, (task,) = self._jobs.run(self._jobs.operations.tasks(worker.job.id))
            if task.state in FINAL_STATES:
                raise crash_of(status, task)
            if task.state == "running":
                session = self._connect(worker.job, task.node, uploads)
                worker.node, self._failed_starts = task.node, 0
                return session
            if not self._has_calls() and not (task.node and self._keep_s):
                self._remove(worker)
                return None
            time.sleep(pause_s := min(START_POLL_S_MAX, pause_s * 1.2))

    def _connect(self, job: Job, node: str, uploads: set[str]) -> Session:
        try:
            return Session(self._jobs, job, node, uploads)
        except ApiProblem as error:
            if any(each.name == node and each.labels.get("runtime") == "process" for each in self._jobs.client.nodes()):
                expected = f"Warm workers need containers, but node {node} runs plain processes. Omit keep_warm."
                raise InvalidArgument("keep_warm", self._keep_s, expected) from None
            raise self._explain(job, error) from None

    def _fail_start(self, worker: _Worker, error: Exception) -> None:
        """Try again, continue with fewer workers, or fail the waiting calls if no worker is left."""
        is_rejected = isinstance(error, InvalidArgument | PythonMismatch) or worker.job is None
        failed: list[WarmCall] = []
        with self._changed:
            self._failed_starts += 1
            self._workers.discard(worker)
            if is_rejected or self._failed_starts >= ATTEMPTS_MAX:
                if self._workers:
                    self._workers_max = len(self._workers)
                else:
                    failed, self._backlog, self._failed_starts = list(self._backlog), deque(), 0
            self._grow()
        for call in failed:
            call.receiver.fail(error)

    def _serve(self, worker: _Worker, session: Session) -> bool:
        """Run calls until the worker is no longer needed. Return whether it exits by itself.

        A worker that has run no call may not have accepted its session yet, so it would not notice the end.
        """
        try:
            while call := self._next_call(worker, session):
                self._execute(worker, call, session)
        except Exception as error:  # noqa: BLE001 (the futures must not wait forever)
            self._recover(worker, error)
            return False
        self._remove(worker)
        session.close()
        return session.has_responded

    def _next_call(self, worker: _Worker, session: Session) -> WarmCall | None:
        idle_since = touched_at = time.monotonic()
        while True:
            self._demand.refresh()
            with self._changed:
                if worker.is_cancelled or worker.node in self._demand.closed_nodes:
                    return None
                if self._has_calls():
                    worker.call = self._backlog.popleft()
                    return worker.call
                idle_s = time.monotonic() - idle_since
                # A worker of this pool that is still pending is about to be cancelled.
                is_wanted = self._demand.has_waiting_jobs and all(each.node for each in self._workers)
                if idle_s >= self._keep_s or (idle_s >= TICK_S and is_wanted):
                    return None
                self._changed.wait(min(TICK_S, self._keep_s - idle_s))
            if time.monotonic() - touched_at > IDLE_S / 6:
                session.keep_alive()
                touched_at = time.monotonic()

    def _execute(self, worker: _Worker, call: WarmCall, session: Session) -> None:
        call.future._job = worker.job
        call.future._stored.set()
        try:
            needs = resolve_values(call.needs)
        except DependencyFailed as error:
            finish = partial(call.receiver.fail, error)
        else:
            call.receiver.mark_started()
            outcomes = session.call(needs, call.sections, call.keep_going, [*call.uploads, *self._jobs.module_uploads])
            finish = partial(call.receiver.deliver, outcomes)
        with self._changed:  # The worker counts as free before the user's code can submit the next call.
            worker.call = None
        finish()

    def _recover(self, worker: _Worker, error: Exception) -> None:
        """Queue the call of a lost worker again, or fail it."""
        if (call := worker.call) is not None and not call.is_cancelled:
            call.attempts += 1
            assert worker.job is not None
            reason = self._explain(worker.job, error) if call.attempts >= ATTEMPTS_MAX else None
            with self._changed:
                worker.call, call.future._is_started = None, False
                if reason is None:
                    self._backlog.appendleft(call)
            if reason is not None:
                reason.add_note(f"The call was tried on {ATTEMPTS_MAX} workers.")
                call.receiver.fail(reason)
        self._remove(worker)

    def _explain(self, job: Job, error: Exception) -> Exception:
        """Return the reason for which the worker's job has failed, or else the error of its session."""
        try:
            job.wait(EXIT_WAIT_S)
            status, (task,) = self._jobs.run(self._jobs.operations.tasks(job.id))
        except ClientError:
            return error if isinstance(error, ApiProblem) else JobFailed(job.id, "lost", str(error))
        return crash_of(status, task)
