"""Start, feed and stop the workers of a `WarmQueue`. Each is an ordinary job, and has one thread in the client."""

import logging
import os
import threading
import time
from collections import Counter
from contextlib import suppress
from itertools import islice

from fofoca.client import Job
from fofoca.errors import ApiProblem, ClientError, InvalidArgument, JobFailed, NotFound, PythonMismatch, ResultLost
from fofoca.functions import sources
from fofoca.functions.driver import Signal, event, graph, wait_until
from fofoca.functions.jobs import UPLOADS_MAX, Jobs
from fofoca.functions.machine.model import Call, Content, Need, Source, Worker
from fofoca.functions.machine.warm_queue import WarmQueue, remove_copy
from fofoca.functions.session import IDLE_S, Session, WorkerExited, WorkerYielded
from fofoca.functions.watcher import crash_of
from fofoca.operations import warnings_from
from fofoca.results import FINAL_STATES

TICK_S = 1.0
"""The interval of an idle worker's checks."""
REPLACE_PAUSE_S = 2.0
"""The delay before a busy pool replaces a worker that has yielded. A job may need the quota of several workers."""
START_POLL_S = 0.02
START_POLL_S_MAX = 1.0
EXIT_WAIT_S = 5.0
PRESERVE_S_MIN = 30.0
PRESERVE_S_MAX = 600.0
"""The bounds of the time before its time limit from which a worker's results are also stored in the cluster."""

log = logging.getLogger("fofoca")


class WarmPool:
    """The threads of one executor's workers. It must not refer to the executor, whose garbage collection closes it."""

    def __init__(self, jobs: Jobs, keep_s: float) -> None:
        self.queue = WarmQueue(graph, self, keep_s, has_initializer=jobs.has_initializer)
        self.pid = os.getpid()
        self._jobs = jobs
        self._changed = Signal()
        self.wake = self._changed.notify
        self._threads: set[Worker] = set()
        self._is_exiting = False

    def add(self, call: Call, workers_max: int) -> None:
        with event():
            self.queue.add(call, workers_max)

    def close(self, *, wait: bool) -> None:
        """Stop each worker as soon as it has no call."""
        self._is_exiting = sources.is_exiting()
        with event():
            self.queue.close()
        if wait:
            wait_until(lambda: not (self._threads or self.queue.workers))

    def cancel_waiting(self, calls: list[Call]) -> None:
        wait_until(lambda: all(worker.is_placed is not None for worker in self.queue.workers))
        with event():
            self.queue.cancel_waiting(calls)

    def start(self, worker: Worker) -> None:
        self._threads.add(worker)
        threading.Thread(target=self._run, args=(worker,), name="fofoca-worker", daemon=True).start()

    def preserve(self, worker: Worker, source: Source) -> None:
        """Copy a result to the file store, or else to this process. Nothing needs it if this process is exiting."""
        if self._is_exiting or sources.is_exiting():
            return
        try:
            with worker.session.kept_alive(), source.lock:
                if not (source.is_lost or source.path or sources.store(source)):
                    sources.download(source)
        except (ClientError, OSError) as error:
            log.warning("Cannot preserve a result of the worker %s: %s", worker.job, error)

    # --- The thread of one worker

    def _run(self, worker: Worker) -> None:
        try:
            try:
                self._connect(worker)
            except Exception as error:  # noqa: BLE001 (the futures must not wait forever)
                is_permanent = isinstance(error, InvalidArgument | PythonMismatch) or worker.job is None
                with event():
                    self.queue.failed_to_start(worker, error, is_permanent=is_permanent)
            if worker.job is not None and not (worker.session and self._serve(worker)):
                worker.job.cancel()
        except ClientError as error:
            log.warning("Cannot stop the worker %s, which exits when its session expires: %s", worker.job, error)
        finally:
            if worker.session is not None:
                worker.session.saved.close()
            with event():
                self._threads.discard(worker)
            if not self._threads:
                self._jobs.objects.clear_cache()

    def _connect(self, worker: Worker) -> None:
        """Submit the worker's job and open its session, unless it is no longer needed before it is placed."""
        with event():
            first = [worker.first_call] if worker.first_call else []
            works = [call.work for call in (*first, *islice(self.queue.backlog, UPLOADS_MAX))]
            if not self.queue.is_wanted(worker):
                return
        # A node's tasks share an upload, so the job includes the objects that the cluster has or several workers need.
        uses = Counter(blob for work in works for blob in work.blobs)
        blobs = [blob for blob, count in uses.items() if blob.upload or min(count, self.queue.workers_max) > 1]
        with warnings_from(works[0].origin):
            worker.job, blobs = self._jobs.submit_worker(blobs)
        del works, uses  # The job may be pending long after other workers have finished these calls.
        pause_s = START_POLL_S
        while True:
            status, (task,) = self._jobs.run(self._jobs.operations.tasks(worker.job.id))
            if task.state in FINAL_STATES:
                raise crash_of(status, task)
            with event():
                worker.is_placed = bool(task.node)
                if task.state == "running":
                    break
                if not self.queue.is_wanted(worker):
                    return
            pause_s = min(START_POLL_S_MAX, pause_s * 1.2)
            time.sleep(pause_s)
        try:
            worker.session = Session(self._jobs, worker.job, task, blobs)
        except (ApiProblem, WorkerExited) as error:
            raise self._explain(worker.job, error) from None
        with event():
            self.queue.started()

    def _serve(self, worker: Worker) -> bool:
        """Run calls until the worker is no longer needed. Return whether it exits by itself."""
        session: Session = worker.session
        limit_s = session.time_limit_s
        margin_s = min(PRESERVE_S_MAX, PRESERVE_S_MIN + limit_s / 2)
        timer = threading.Timer(max(0.0, limit_s - margin_s), self._expire, [worker])
        timer.daemon = True
        if self._jobs.has_oom_group:
            self._expire(worker)
        elif limit_s:
            timer.start()
        has_yielded = False
        try:
            while session.is_reusable and self._wait_for_call(worker):
                self._execute(worker)
        except WorkerYielded:
            has_yielded = True
        except Exception as error:  # noqa: BLE001 (the futures must not wait forever)
            self._recover(worker, error)
            return False
        finally:
            timer.cancel()
        try:
            with event():
                self.queue.stopping(worker, has_yielded=has_yielded)
            session.close()
        finally:
            if has_yielded:
                until = time.monotonic() + REPLACE_PAUSE_S
                workers = self.queue.workers
                wait_until(lambda: time.monotonic() > until or not any(each.call for each in workers), REPLACE_PAUSE_S)
            with event():
                self.queue.left(worker)
        return True

    def _expire(self, worker: Worker) -> None:
        with event():
            self.queue.expire(worker)

    def _wait_for_call(self, worker: Worker) -> bool:
        """Wait until the worker has a call. Return False if it should stop instead."""
        touched_at = time.monotonic()
        while True:
            count = self._changed.count
            with event():
                step = self.queue.next_step(worker, time.monotonic())
            if not isinstance(step, float):
                return step is not None
            if not self._changed.wait(count, min(TICK_S, step)):
                worker.session.free(self._unused(worker))
            if time.monotonic() - touched_at > IDLE_S / 6:
                worker.session.keep_alive()
                touched_at = time.monotonic()

    def _unused(self, worker: Worker) -> list[str]:
        if not worker.sources:
            return []
        with event(is_query=True):
            return self.queue.take_unused(worker)

    def _execute(self, worker: Worker) -> None:
        session: Session = worker.session
        with event(is_query=True):
            call = worker.call
            assert call is not None
            work, contents = call.work, [need.content for need in call.needs]
            part = None if work.first_item is None else (call.next, call.end, not call.losses)
            if call.is_finished or any(need.call for need in call.needs):  # An input was lost after the assignment.
                self.queue.give_back(worker)
                return
        try:
            needs = [self._provide(worker, content) for content in contents]
        except ResultLost:
            with event():
                self.queue.give_back(worker)
            return
        for outcome in session.call(work, needs, part, self._unused(worker)):
            with event():
                self.queue.received(worker, outcome)
            del outcome
        del work, contents, needs  # The program may drop them as soon as the future has finished.
        with event():
            self.queue.finished(worker)
            spilled = self.queue.spill(worker) if session.is_disk_low else []
        if spilled:
            with event():
                for source in spilled:
                    if source.digest or source.path:
                        remove_copy(worker, source)
            session.free(self._unused(worker))

    def _provide(self, worker: Worker, content: Content) -> Need:
        """Copy a large input to a worker, and return the input's location. Raises ResultLost or another ClientError."""
        source = content.large_source
        if source is None:
            return content.data
        if worker not in source.workers:
            with source.lock:
                if not worker.session.receive(source, self._unused(worker)):
                    return sources.repickle(content)
                with event():
                    self.queue.add_copy(worker, source)
        return source.name, content.member

    def _recover(self, worker: Worker, error: Exception) -> None:
        """Save the results of a worker whose process has crashed or whose session has expired, and report the loss."""
        if isinstance(error, NotFound) and not worker.is_cancelled:
            with suppress(ClientError):  # Its finished calls then run again.
                worker.session.saved.path("")
            with event():
                self.queue.stopping(worker)
                if not worker.session.has_unfinished_call:
                    self.queue.give_back(worker)
        if isinstance(error, WorkerExited) and worker.session.has_held_results:
            with event():
                self.queue.stopping(worker)
            with suppress(ClientError):  # The task has been stopped, or exits by itself later.
                worker.session.files.release()
        # The end of the log may belong to an earlier call.
        reason = error if worker.is_cancelled else self._explain(worker.job, error, with_output=not worker.has_state)
        with event():
            self.queue.lost(worker, reason)

    def _explain(self, job: Job, error: Exception, *, with_output: bool = True) -> Exception:
        """Return the reason for which the worker's job has failed, or else the error of its session."""
        try:
            job.wait(EXIT_WAIT_S)
            status, (task,) = self._jobs.run(self._jobs.operations.tasks(job.id))
        except ClientError:
            if isinstance(error, ApiProblem):
                return error
            return JobFailed(job.id, "lost", str(error))
        if isinstance(error, NotFound) and task.state == "succeeded":
            return JobFailed(job.id, task.state, f"This process was suspended or disconnected for {IDLE_S} s.")
        return crash_of(status, task, with_output=with_output)
