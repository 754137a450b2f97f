"""Run calls on workers that stay alive between them.

A worker is an ordinary job, which one thread of the client starts, feeds and stops. The calls wait in the client, and
the cluster stores neither them nor their results. The scheduler decides when a worker yields its resources.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections import Counter, deque
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any

from fofoca.client import Job
from fofoca.errors import ApiProblem, ClientError, DependencyFailed, InvalidArgument, JobFailed, PythonMismatch
from fofoca.functions.future import Future, resolve_values
from fofoca.functions.jobs import UPLOADS_MAX, Jobs
from fofoca.functions.local_modules import Code
from fofoca.functions.objects import Blob
from fofoca.functions.session import IDLE_S, Session, WorkerYielded
from fofoca.functions.task_events import TaskEvents
from fofoca.functions.watcher import Receiver, crash_of
from fofoca.operations import Origin, warnings_from
from fofoca.results import FINAL_STATES, Task

ATTEMPTS_MAX = 3
"""The number of workers that a call may lose, because it may be the cause. The same limit applies to failed starts."""
TICK_S = 1.0
"""The interval of an idle worker's checks."""
REPLACE_PAUSE_S = 2.0
"""The delay before a busy pool replaces a worker that has yielded. A job may need the quota of several workers."""
START_POLL_S = 0.02
START_POLL_S_MAX = 1.0
EXIT_WAIT_S = 5.0

log = logging.getLogger("fofoca")


@dataclass(eq=False)
class WarmCall:
    """A call or a batch. `sections` has the pickled call, or the pickled function and the pickled batch."""

    future: Future[Any]
    receiver: Receiver
    sections: list[bytes]
    needs: list[Future[Any]]
    blobs: list[Blob]
    code: Code
    origin: Origin
    keep_going: bool = False
    attempts: int = 0
    is_cancelled: bool = False


@dataclass(eq=False)
class _Worker:
    job: Job | None = None
    is_placed: bool | None = None
    """Whether the job has a node, or None before the first check."""
    call: WarmCall | None = None
    has_state: bool = False
    is_cancelled: bool = False


class WarmPool:
    """Starts workers while calls wait, and stops each after `keep_s` without a call.

    The pool must not refer to its executor, whose garbage collection closes it.
    """

    def __init__(self, jobs: Jobs, keep_s: float) -> None:
        self._jobs = jobs
        self._keep_s = keep_s
        self._changed = threading.Condition()
        self._backlog: deque[WarmCall] = deque()
        self._workers: set[_Worker] = set()
        self._threads = 0
        self._workers_max = self._failed_starts = 0
        self._losses: list[str] = []
        """The warnings about lost workers, which the next call issues."""
        self.pid = os.getpid()

    def add(self, call: WarmCall, size: int) -> None:
        """Queue a call for one of up to `size` workers, as soon as the futures among its arguments have finished."""
        with self._changed:
            if not self._backlog:
                self._workers_max = size
        call.future._is_warm = True
        call.future._stop = partial(self._cancel, call)
        remaining = set(call.needs)
        waiting = [call]  # A future retains its callbacks, and must not retain the arguments through them.

        def on_done(need: Any) -> None:
            with self._changed:
                remaining.discard(need)
                if not remaining:
                    self._backlog.append(waiting.pop())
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

    def cancel_waiting(self, futures: list[Future[Any]]) -> None:
        """Cancel the calls that have not started, except for the first call of each worker that is about to take it."""
        with self._changed:
            self._changed.wait_for(lambda: all(worker.is_placed is not None for worker in self._workers))
            idle_workers = sum(bool(worker.is_placed) and worker.call is None for worker in self._workers)
            spared = {worker.call.future for worker in self._workers if worker.call is not None}
            spared.update(islice((call.future for call in self._backlog if not call.is_cancelled), idle_workers))
            for call in self._backlog:
                if call.future not in spared:
                    call.is_cancelled = True
        for future in reversed(futures):
            if future._is_warm and future not in spared and not future._is_started:
                future.cancel()

    def _cancel(self, call: WarmCall) -> bool:
        with self._changed:
            running = [worker for worker in self._workers if worker.call is call]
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
        idle_workers = sum(worker.call is None for worker in self._workers)
        waiting = len(self._backlog) if self._has_calls() else 0
        for _ in range(min(waiting - idle_workers, self._workers_max - len(self._workers))):
            worker = _Worker()
            self._workers.add(worker)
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
            if not self._threads:
                self._jobs.objects.clear_cache()

    def _remove(self, worker: _Worker) -> None:
        with self._changed:
            self._workers.discard(worker)
            self._grow()

    def _start(self, worker: _Worker) -> Session | None:
        """Submit the worker's job and connect to it. Return None if it is no longer needed before it is placed."""
        with self._changed:
            next_calls = list(islice(self._backlog, UPLOADS_MAX)) if self._has_calls() else []
        if not next_calls:
            self._remove(worker)
            return None
        with warnings_from(next_calls[0].origin):
            worker.job, blobs = self._jobs.submit_worker(self._worth_uploading(next_calls))
        del next_calls  # The job may be pending long after other workers have finished these calls.
        pause_s = START_POLL_S
        while True:
            status, (task,) = self._jobs.run(self._jobs.operations.tasks(worker.job.id))
            if task.state in FINAL_STATES:
                raise crash_of(status, task)
            with self._changed:
                worker.is_placed = bool(task.node)
                self._changed.notify_all()
            if task.state == "running":
                session = self._connect(worker.job, task, blobs)
                self._failed_starts = 0
                return session
            if not self._has_calls() and not (task.node and self._keep_s):
                self._remove(worker)
                return None
            pause_s = min(START_POLL_S_MAX, pause_s * 1.2)
            time.sleep(pause_s)

    def _worth_uploading(self, calls: list[WarmCall]) -> list[Blob]:
        """Return the objects that the cluster has, or that several workers need. A node's tasks share an upload."""
        uses = Counter(blob for call in calls for blob in call.blobs)
        return [blob for blob, count in uses.items() if blob.digest or min(count, self._workers_max) > 1]

    def _connect(self, job: Job, task: Task, blobs: list[Blob]) -> Session:
        try:
            return Session(self._jobs, job, task, blobs)
        except ApiProblem as error:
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
                    failed = list(self._backlog)
                    self._backlog = deque()
                    self._failed_starts = 0
            self._grow()
        for call in failed:
            call.receiver.fail(error)

    def _serve(self, worker: _Worker, session: Session) -> bool:
        """Run calls until the worker is no longer needed. Return whether it exits by itself.

        A worker that has run no call may not have accepted its session yet, so it would not notice the end.
        """
        try:
            while session.is_reusable and self._wait_for_call(worker, session):
                self._execute(worker, session)
        except WorkerYielded:
            self._on_yielded(worker)
        except Exception as error:  # noqa: BLE001 (the futures must not wait forever)
            self._recover(worker, error)
            return False
        self._remove(worker)
        session.close()
        return session.has_responded

    def _wait_for_call(self, worker: _Worker, session: Session) -> bool:
        """Assign the next call to a worker. Return False if the worker should stop instead."""
        idle_since = touched_at = time.monotonic()
        while True:
            with self._changed:
                if worker.is_cancelled:
                    return False
                if self._has_calls():
                    worker.call = self._backlog.popleft()
                    return True
                idle_s = time.monotonic() - idle_since
                if idle_s >= self._keep_s:
                    if self._keep_s and self._jobs.has_initializer:
                        self._requeue(worker, f"was idle for longer than keep_warm ({self._keep_s:g} s).")
                    return False
                is_notified = self._changed.wait(min(TICK_S, self._keep_s - idle_s))
            if not is_notified:
                session.free_dropped()
            if time.monotonic() - touched_at > IDLE_S / 6:
                session.keep_alive()
                touched_at = time.monotonic()

    def _execute(self, worker: _Worker, session: Session) -> None:
        call = worker.call
        assert call is not None
        call.future._job = worker.job
        call.future._stored.set()
        try:
            needs = resolve_values(call.needs)
        except DependencyFailed as error:
            finish = partial(call.receiver.fail, error)
        else:
            call.receiver.mark_started()
            outcomes = session.call((needs, call.sections, call.keep_going), call.blobs, call.code)
            worker.has_state = True
            finish = partial(call.receiver.deliver, outcomes)
        with self._changed:  # The worker counts as free before the user's code can submit the next call.
            worker.call = None
            call.blobs = []
            losses = TaskEvents(self._losses)
            self._losses = []
        with warnings_from(call.origin):
            losses.publish()
            finish()

    def _on_yielded(self, worker: _Worker) -> None:
        self._requeue(worker, "yielded to a waiting job or left a cordoned node.")
        with self._changed:
            self._changed.wait_for(lambda: not any(other.call for other in self._workers), REPLACE_PAUSE_S)

    def _recover(self, worker: _Worker, error: Exception) -> None:
        """Queue the call of a lost worker again, or fail it."""
        call = worker.call
        if worker.is_cancelled:
            self._requeue(worker, "was stopped, because its call was cancelled.")
        else:
            assert worker.job is not None
            # The end of the log may belong to an earlier call.
            reason = self._explain(worker.job, error, with_output=not worker.has_state)
            if call is not None:
                call.attempts += 1
                if call.attempts >= ATTEMPTS_MAX:
                    call.is_cancelled = True
                    reason.add_note(f"The call was tried on {ATTEMPTS_MAX} workers.")
                    call.receiver.fail(reason)
                elif call.attempts == 1:  # The user must learn that the call may run twice.
                    worker.has_state = True
            self._requeue(worker, f"failed. {reason}")
        self._remove(worker)

    def _requeue(self, worker: _Worker, event: str) -> None:
        """Return the call of a worker that has exited to the backlog, and prepare the warning about its state."""
        assert worker.job is not None
        with self._changed:
            if worker.has_state:
                self._losses.append(
                    f"The state of the warm worker {worker.job.id} is lost, and its calls run on another. It {event}"
                )
            if worker.call is not None:
                worker.call.future._is_started = False
                self._backlog.appendleft(worker.call)
                worker.call = None
                self._changed.notify_all()

    def _explain(self, job: Job, error: Exception, *, with_output: bool = True) -> Exception:
        """Return the reason for which the worker's job has failed, or else the error of its session."""
        try:
            job.wait(EXIT_WAIT_S)
            status, (task,) = self._jobs.run(self._jobs.operations.tasks(job.id))
        except ClientError:
            if isinstance(error, ApiProblem):
                return error
            return JobFailed(job.id, "lost", str(error))
        return crash_of(status, task, with_output=with_output)
