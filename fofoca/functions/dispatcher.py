"""Submit the jobs that a `JobQueue` selects, in a background thread."""

import logging
import sys
import threading
import time
from dataclasses import dataclass

from fofoca.errors import ClientError, ResultLost
from fofoca.functions import payload
from fofoca.functions.driver import Signal, event, graph, wait_until
from fofoca.functions.jobs import Jobs
from fofoca.functions.machine.job_queue import BACKLOG_BYTES_MAX, PROBES, JobQueue, Shipment, resolve
from fofoca.functions.machine.model import Call, Outcome
from fofoca.operations import warnings_from

LINGER_S = 0.01
TICK_S = 0.25

log = logging.getLogger("fofoca")


@dataclass
class _Progress:
    """The `Receiver` of a shipment's task."""

    queue: JobQueue
    shipment: Shipment
    is_batch = False

    @property
    def awaits_report(self) -> bool:
        return self.shipment in self.queue.undecided

    def mark_started(self) -> None:
        with event():
            self.queue.started(self.shipment)

    def deliver_early(self, position: int, records: bytes) -> None:
        """Accept the report that the call before `position` is slow, and that the job starts no later one."""
        outcomes, _ = payload.decode_results(records)
        with event():
            self.queue.settle(self.shipment, outcomes, position, is_final=False)

    def deliver(self, outcomes: list[Outcome]) -> None:
        with event():
            self.queue.finished(self.shipment, outcomes)

    def fail(self, error: BaseException | None) -> None:
        with event():
            self.queue.failed(self.shipment, error)


class Dispatcher:
    """Has a thread for as long as calls wait in the client, or a shared job may return some."""

    def __init__(self, jobs: Jobs, *, may_share: bool, jobs_max: int | None) -> None:
        self.queue = JobQueue(graph, self, may_share=may_share, jobs_max=jobs_max, retries=jobs.retries)
        self._jobs = jobs
        self._changed = Signal()
        self._is_running = self._is_stopped = False
        self._idle_at = 0
        """The count of `_changed` at the last step that found no work."""

    def add(self, call: Call) -> None:
        """Queue a call. This blocks only while the waiting calls use too much memory."""
        if self.queue.backlog_bytes > BACKLOG_BYTES_MAX:
            wait_until(lambda: self.queue.backlog_bytes <= BACKLOG_BYTES_MAX)
        call.queue = self.queue
        with event():
            graph.add(call)

    def wait_for_first_job(self) -> None:
        """Wait until the first call has been submitted. As in a process pool, a free worker takes it at once."""
        wait_until(lambda: self._idle_at == self._changed.count or len(self.queue.shipments) > 1)

    def stop(self) -> set[int]:
        """Cancel the waiting calls, and submit none in future. Return the IDs of the unfinished jobs."""
        self._is_stopped = True
        wait_until(lambda: all(shipment.job is not None for shipment in self.queue.shipments))
        with event():
            self.queue.cancel_waiting()
            return {shipment.job.id for shipment in self.queue.shipments if shipment.job is not None}

    def wake(self) -> None:
        self._changed.notify()
        with event(is_query=True):
            was_running, self._is_running = self._is_running, True
        if not was_running:
            # It is no daemon, so that the process stores all calls in the cluster before it exits.
            threading.Thread(target=self._run, name="fofoca-dispatcher", daemon=False).start()

    def _run(self) -> None:
        while True:
            time.sleep(LINGER_S)  # Lets a loop of `submit` calls get ahead.
            count = self._changed.count
            while self._step():
                pass
            with event():
                self._idle_at = count
                if count == self._changed.count and not (self.queue.backlog or self.queue.undecided):
                    self._is_running = False
                    return
            self._changed.wait(count, TICK_S)

    def _step(self) -> bool:
        """Submit at most one job. Return False if there was nothing to submit."""
        if not self.queue.capacity and len(self.queue.shipments) >= PROBES:
            try:
                self.queue.capacity = self._jobs.capacity()
            except ClientError as error:  # The submission that follows reports a persistent error to the future.
                log.debug("Cannot determine the cluster's capacity: %s", error)
        with event():
            if self._is_stopped or is_exiting_after_interrupt():
                self.queue.cancel_waiting()
            shipment = self.queue.next_shipment(time.monotonic(), may_hold=threading.main_thread().is_alive())
            if shipment is None:
                return False
            calls = [(call, call.work, resolve(call.needs)) for call in shipment.calls]
        try:
            with warnings_from(calls[0][1].origin):
                job = self._jobs.submit_calls(calls)
        except ResultLost:  # The queue repeats the lost input, or fails its dependent calls.
            with event():
                self.queue.settle(shipment, [], 0, is_final=True)
            return True
        except Exception as error:  # noqa: BLE001 (the futures must not wait forever)
            if not threading.main_thread().is_alive():  # Nobody will look at the futures.
                log.error("Cannot submit %d function calls: %s", len(calls) + len(self.queue.backlog), error)
            _Progress(self.queue, shipment).fail(error)
            return True
        try:
            with event():
                self.queue.submitted(shipment, job)
        except ClientError as error:
            log.warning("Cannot cancel job %s, whose call was cancelled: %s", job.id, error)
        self._jobs.watcher.watch(job.id, {0: _Progress(self.queue, shipment)})
        return True


def is_exiting_after_interrupt() -> bool:
    """Return whether Ctrl-C has ended the program. An interactive session only remembers its last exception."""
    is_exiting = not threading.main_thread().is_alive() and not hasattr(sys, "ps1")
    return is_exiting and isinstance(getattr(sys, "last_value", None), KeyboardInterrupt)
