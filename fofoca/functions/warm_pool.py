"""Run calls on workers that stay alive between them.

A worker is an ordinary job, which one thread of the client starts, feeds and stops. The calls wait in the client, and
the cluster does not store them. A large result stays on its worker, which is preferred for the calls that need it. It
moves to the file store when the worker stops. The scheduler decides when a worker yields its resources.
"""

from __future__ import annotations

import logging
import os
import pickle
import threading
import time
from collections import Counter, deque
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice
from typing import Any

from fofoca.client import Job
from fofoca.errors import (
    ApiProblem,
    ClientError,
    DependencyFailed,
    InvalidArgument,
    JobFailed,
    OutOfMemory,
    PythonMismatch,
    ResultLost,
)
from fofoca.functions.future import Future, Need, require_success, resolve_values
from fofoca.functions.jobs import UPLOADS_MAX, Jobs
from fofoca.functions.lineage import DEPTH_MAX, Recipe
from fofoca.functions.local_modules import Code
from fofoca.functions.objects import Blob
from fofoca.functions.payload import Outcome
from fofoca.functions.session import IDLE_S, Session, WorkerYielded
from fofoca.functions.sources import Source, is_exiting
from fofoca.functions.task_events import TaskEvents, show_live
from fofoca.functions.watcher import Receiver, crash_of
from fofoca.functions.worker.supervisor import needs_new_process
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
LOOKAHEAD = 256
"""The number of waiting calls among which a worker looks for one whose inputs it has."""
SIBLINGS_MAX = 16
"""The largest number of inputs of one call that are preferably computed on one worker."""
TRANSFER_BYTES_PER_S = 50 << 20
"""The assumed speed between workers. A worker stays idle for as long as a transfer would take before it starts one."""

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
    sources: list[Source] = field(default_factory=list)
    """The archives of its large inputs, once those have finished."""


@dataclass(eq=False)
class _Worker:
    job: Job | None = None
    is_placed: bool | None = None
    """Whether the job has a node, or None before the first check."""
    call: WarmCall | None = None
    first_call: WarmCall | None = None
    """The call that needs this worker's new process, until the worker takes it."""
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
        self._has_large_values = self._is_exiting = False
        self.pid = os.getpid()

    def add(self, call: WarmCall, size: int) -> None:
        """Queue a call for one of up to `size` workers, as soon as the futures among its arguments have finished."""
        with self._changed:
            if not self._backlog:
                self._workers_max = size
        call.future._is_warm = True
        call.future._stop = partial(self._cancel, call)
        if call.needs and not call.future._needs:
            call.future._needs = call.needs
        remaining = set(call.needs)
        waiting = [call]  # A future retains its callbacks, and must not retain the arguments through them.

        def on_done(need: Any) -> None:
            with self._changed:
                remaining.discard(need)
                if not remaining:
                    ready = waiting.pop()
                    ready.sources = [future._large.source for future in ready.needs if future._large is not None]
                    self._has_large_values |= bool(ready.sources)
                    self._backlog.append(ready)
                    self._grow()

        for need in call.needs:
            if len(call.needs) <= SIBLINGS_MAX and not need.done():
                need._siblings = need._siblings or call.needs
            need._hurry()
            need.add_done_callback(on_done)
        if not call.needs:
            on_done(None)

    def close(self, *, wait: bool) -> None:
        """Stop each worker as soon as it has no call."""
        with self._changed:
            self._keep_s = 0.0
            self._is_exiting = is_exiting()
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
        idle_workers = sum(not (worker.call or worker.first_call) for worker in self._workers)
        waiting = len(self._backlog) if self._has_calls() else 0
        for _ in range(min(waiting - idle_workers, self._workers_max - len(self._workers))):
            self._add_worker(_Worker())

    def _add_worker(self, worker: _Worker) -> None:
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
        if worker.first_call is not None:
            next_calls.insert(0, worker.first_call)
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
            is_reserved = worker.first_call is not None and not worker.first_call.is_cancelled
            if not (is_reserved or self._has_calls() or (task.node and self._keep_s)):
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
            if worker.first_call is not None:
                self._backlog.appendleft(worker.first_call)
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
        has_yielded = False
        try:
            while session.is_reusable and self._wait_for_call(worker, session):
                self._execute(worker, session)
        except WorkerYielded:
            self._requeue(worker, "yielded to a waiting job or left a cordoned node.")
            has_yielded = True
        except Exception as error:  # noqa: BLE001 (the futures must not wait forever)
            session.forget_results()
            self._recover(worker, error)
            return False
        try:
            if not (self._is_exiting or worker.is_cancelled):
                session.move_results()
        except (ClientError, OSError) as error:
            log.warning("Cannot preserve the results of the worker %s: %s", worker.job, error)
        session.forget_results()
        try:
            session.close()
        finally:
            with self._changed:
                if has_yielded:
                    self._changed.wait_for(lambda: not any(other.call for other in self._workers), REPLACE_PAUSE_S)
            self._remove(worker)
        return session.has_responded

    def _wait_for_call(self, worker: _Worker, session: Session) -> bool:
        """Assign the next call to a worker. Return False if the worker should stop instead."""
        idle_since = touched_at = time.monotonic()
        declined_at = None
        while True:
            with self._changed:
                if worker.is_cancelled:
                    return False
                if worker.first_call is not None and not worker.first_call.is_cancelled:
                    worker.call = worker.first_call
                worker.first_call = None
                if worker.call is not None:
                    return True
                idle_s = time.monotonic() - idle_since
                wait_s = self._keep_s - idle_s
                if self._has_calls():
                    call, delay_s = self._choose(session)
                    declined_at = declined_at or time.monotonic()
                    wait_s = declined_at + delay_s - time.monotonic()
                    if wait_s <= 0:
                        self._backlog.remove(call)
                        worker.call = call
                        return True
                    del call
                elif wait_s <= 0:
                    if self._keep_s and self._jobs.has_initializer:
                        self._requeue(worker, f"was idle for longer than keep_warm ({self._keep_s:g} s).")
                    return False
                else:
                    declined_at = None
                is_notified = self._changed.wait(min(TICK_S, wait_s))
            if not is_notified:
                session.free_dropped()
            if time.monotonic() - touched_at > IDLE_S / 6:
                session.keep_alive()
                touched_at = time.monotonic()

    def _choose(self, session: Session) -> tuple[WarmCall, float]:
        """Return the best waiting call for a worker, and the time for which it should be left to another worker."""
        if not self._has_large_values:
            return self._backlog[0], 0.0

        def disadvantage_bytes(call: WarmCall) -> int:
            if not call.sources:
                return 0
            held_bytes = Counter[Any]()
            for source in call.sources:
                held_bytes.update(dict.fromkeys(source.workers, source.size_bytes))
            return max(held_bytes.values(), default=0) - held_bytes[session.files]

        def sibling_rank(call: WarmCall) -> int:
            job_ids = {sibling._job.id for sibling in call.future._siblings if sibling._job is not None}
            return -1 if session.files.job_id in job_ids else len(job_ids)

        candidates = (call for call in islice(self._backlog, LOOKAHEAD) if not call.is_cancelled)
        # A call with inputs comes first, because it may free them.
        best = min(candidates, key=lambda call: (disadvantage_bytes(call), not call.sources, sibling_rank(call)))
        return best, disadvantage_bytes(best) / TRANSFER_BYTES_PER_S

    def _gather(self, call: WarmCall, session: Session) -> list[Need] | None:
        """Copy a call's large inputs to a worker. Return their locations, or None if one must be computed again."""
        needs: list[Need] = []
        for position, future in enumerate(call.needs):
            require_success(future)
            large = future._large
            if large is None:
                needs += resolve_values([future])
                continue
            try:
                session.receive(large.source)
                needs.append((large.source.name, large.member))
            except ResultLost as error:
                if large.values is not None:
                    needs += resolve_values([future])
                    continue
                call.needs = [*call.needs[:position], large.recompute(error), *call.needs[position + 1 :]]
        return needs if len(needs) == len(call.needs) else None

    def _record_recipes(self, call: WarmCall, outcomes: list[Outcome], session: Session) -> None:
        function, *batch = call.sections
        end = pickle.loads(batch[1])[0] if len(batch) > 1 else 0  # noqa: S301 (see `warm_batch.py`)
        for outcome in outcomes:
            end += outcome.events.call_count
            self._has_large_values |= outcome.large is not None
            if outcome.large is None or call.attempts + 1 >= ATTEMPTS_MAX:
                continue
            template = replace(call, future=Future(), receiver=None, needs=[], sources=[])  # type: ignore[arg-type]
            if batch:
                template.sections = [function, batch[0], pickle.dumps((end - 1, end))]
            recipe = Recipe(outcome.large, 0, call.needs, partial(self._repeat, template))
            if recipe.depth < DEPTH_MAX:
                outcome.large.recipe = recipe
            else:
                session.preserve(outcome.large.source)

    def _repeat(self, template: WarmCall, future: Future[Any], receiver: Receiver, needs: list[Future[Any]]) -> None:
        call = replace(template, future=future, receiver=receiver, needs=needs, attempts=template.attempts + 1)
        self.add(call, max(1, self._workers_max))

    def _execute(self, worker: _Worker, session: Session) -> None:
        call = worker.call
        assert call is not None
        call.future._job = worker.job
        call.future._stored.set()
        try:
            needs = self._gather(call, session)
        except (DependencyFailed, ResultLost) as error:
            finish = partial(call.receiver.fail, error)
        else:
            if needs is None:
                with self._changed:
                    worker.call = None
                self.add(call, self._workers_max)
                return
            call.receiver.mark_started()
            on_live = partial(show_live, receiver=call.receiver)
            outcomes = session.call((needs, call.sections, call.keep_going), call.blobs, call.code, on_live)
            worker.has_state = True
            self._record_recipes(call, outcomes, session)
            finish = partial(call.receiver.deliver, outcomes)
        with self._changed:  # The worker counts as free before the user's code can submit the next call.
            worker.call = None
            call.blobs = []
            call.needs = []
            call.sources = []
            losses = TaskEvents(self._losses)
            self._losses = []
        with warnings_from(call.origin):
            losses.publish()
            finish()
        if self._jobs.watcher.sources.is_eager:
            self._jobs.watcher.sources.download_all(wait=False)

    def _recover(self, worker: _Worker, error: Exception) -> None:
        """Queue the call of a lost worker again, or fail it."""
        call = worker.call
        if worker.is_cancelled:
            self._requeue(worker, "was stopped, because its call was cancelled.")
        else:
            assert worker.job is not None
            # The end of the log may belong to an earlier call.
            reason = self._explain(worker.job, error, with_output=not worker.has_state)
            is_out_of_memory = isinstance(reason, OutOfMemory)
            if call and needs_new_process(is_out_of_memory=is_out_of_memory, has_predecessors=worker.has_state):
                with self._changed:
                    worker.call = None
                    self._add_worker(_Worker(first_call=call))
            elif call is not None:
                call.attempts += 1
                if is_out_of_memory or call.attempts >= ATTEMPTS_MAX:
                    call.is_cancelled = True
                    if call.attempts > 1:
                        reason.add_note(f"The call was tried on {call.attempts} workers.")
                    call.receiver.fail(reason)
                elif call.attempts == 1:  # The user must learn that the call may run twice.
                    worker.has_state = True
            leak = "ran out of memory. If this repeats, check the function for a memory leak, or request more memory."
            self._requeue(worker, leak if is_out_of_memory else f"stopped unexpectedly. {reason}")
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
