"""Submit the calls of `Executor.submit` in a background thread, and combine short calls into few jobs.

A job costs a container and an interpreter, which is far more than a short call. The first calls of a function get their
own jobs, which measure its duration. Only calls that are expected to be short then share a job.

The expectation can be wrong. A worker therefore starts no call after `budget.BUDGET_S`. If a call is still running at
that time, the worker reports it on stderr, and the dispatcher submits the remaining calls again. A call starts twice
only if it has run out of memory after other calls.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from typing import Any, Protocol

from fofoca.client import Job
from fofoca.errors import AgentUnreachable, ClientError, OutOfMemory
from fofoca.functions import payload
from fofoca.functions.future import Future, Need, can_resolve, resolve
from fofoca.functions.lineage import DEPTH_MAX, Recipe
from fofoca.functions.map_plan import are_inline
from fofoca.functions.payload import Outcome
from fofoca.functions.pickling import OBJECTS_MAX
from fofoca.functions.watcher import Receiver
from fofoca.functions.worker import budget
from fofoca.functions.worker.supervisor import needs_new_process
from fofoca.operations import Origin, warnings_from

SHARED_JOB_S = budget.BUDGET_S / 2
"""The expected total duration of the calls that share a job."""
SHARED_CALLS_MAX = 1_000
SHARED_BYTES_MAX = 8 << 20
PROBES = 2
PROBE_S = 1.0
"""The number of jobs that measure a new function, and the longest time that its other calls wait for them."""
HOLD_S = 10.0
"""The longest time that a call waits in the client while the cluster is full, in case it turns out to be short."""
DECAY = 0.7
"""The factor by which a function's expected duration can fall with each job."""
BACKLOG_BYTES_MAX = 256 << 20
LINGER_S = 0.01
TICK_S = 0.25

log = logging.getLogger("fofoca")


@dataclass(eq=False)
class Call:
    """A pickled call. `key` identifies its function, and `needs` has the futures among its arguments."""

    future: Future[Any]
    name: str
    key: Hashable
    data: bytes
    needs: list[Future[Any]]
    uploads: Collection[str] = ()
    """The digests of the objects to which `data` refers."""
    origin: Origin | None = None
    code: str = ""
    """The digest of the user's modules, which is one of `uploads`. A job has only one version of them."""
    recomputations: int = 0
    """The number of times that the call may still run again because its large result has been lost."""
    queued_at: float = 0.0
    is_urgent: bool = False
    shipment: Shipment | None = None


class Cluster(Protocol):
    """The requests that the dispatcher sends. All of them block, and raise ClientError."""

    def capacity(self) -> int:
        """Return the number of jobs that fit in the cluster."""

    def submit_calls(
        self, name: str, calls: Sequence[tuple[bytes, list[Need]]], secret: bytes, uploads: Collection[str]
    ) -> Job: ...

    def watch(self, job: Job, receiver: Receiver) -> None: ...

    def stderr_reader(self, job: Job) -> Callable[[], bytes]:
        """Return a function that returns the job's new output on stderr."""


@dataclass(eq=False)
class Shipment:
    """The calls of one job. It is the `Receiver` of that job's task."""

    dispatcher: Dispatcher
    calls: list[Call]
    secret: bytes
    job: Job | None = None
    check_at: float | None = None
    """The time at which to look for the worker's report of a slow call."""
    read_stderr: Callable[[], bytes] = bytes
    partial_line: bytes = b""
    is_started: bool = False

    def mark_started(self) -> None:
        if not self.is_started:
            self.is_started = True
            self.check_at = self.dispatcher.clock() + budget.BUDGET_S
            for call in self.calls:
                call.future._is_started = True

    def deliver(self, outcomes: list[Outcome]) -> None:
        error = outcomes[-1].error if outcomes else None
        # A call can also raise the exception of a job that it has submitted itself.
        is_killed = isinstance(error, OutOfMemory) and self.job is not None and error.job_id == self.job.id
        if needs_new_process(is_out_of_memory=is_killed, has_predecessors=len(outcomes) > 1):
            outcomes = outcomes[:-1]
        self.dispatcher.settle(self, outcomes, len(outcomes), is_final=True)

    def fail(self, error: BaseException | None) -> None:
        outcome = None if error is None else Outcome([], error)
        self.dispatcher.settle(self, [outcome] * len(self.calls), len(self.calls), is_final=True)


class Dispatcher:
    """The calls that wait in the client, and the jobs that run the others. Without `may_share`, no job is shared."""

    def __init__(
        self,
        cluster: Cluster,
        *,
        may_share: bool,
        jobs_max: int | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.clock = clock
        self._cluster = cluster
        self._may_share = may_share
        self._jobs_max = jobs_max
        self._changed = threading.Condition()
        self._backlog: dict[Call, None] = {}
        self._backlog_bytes = 0
        self._active: Counter[Hashable] = Counter()
        """The number of unfinished jobs of each function."""
        self._shipments: set[Shipment] = set()
        self._undecided: dict[Shipment, None] = {}
        """The shared jobs that may still return calls."""
        self._expected_s: dict[Hashable, float] = {}
        self._capacity = 0
        self._is_running = self._is_stopped = False
        self._is_idle = True
        """Whether nothing has changed since the last step that found no work."""

    def add(self, call: Call) -> None:
        """Queue a call. This blocks only while the waiting calls use too much memory."""
        call.future._hurry = partial(self._hurry, call)
        call.future._stop = partial(self._stop, call)
        call.queued_at = self.clock()
        with self._changed:
            self._changed.wait_for(lambda: self._backlog_bytes <= BACKLOG_BYTES_MAX)
            self._backlog[call] = None
            self._backlog_bytes += len(call.data)
            self._wake()

    def wait_for_first_job(self) -> None:
        """Wait until the first call has been submitted. As in a process pool, a free worker takes it at once."""
        with self._changed:
            self._changed.wait_for(lambda: self._is_idle or self._active.total() > 1)

    def stop(self) -> set[int]:
        """Cancel the waiting calls, and submit none in future. Return the IDs of the unfinished jobs."""
        with self._changed:
            self._is_stopped = True
            self._changed.wait_for(lambda: all(shipment.job is not None for shipment in self._shipments))
            jobs = {shipment.job.id for shipment in self._shipments if shipment.job is not None}
        self._drop_waiting()
        return jobs

    def _wake(self) -> None:
        if self._is_idle:
            self._is_idle = False
            self._changed.notify_all()
        if not self._is_running:
            self._is_running = True
            self._start_thread()

    def _start_thread(self) -> None:
        # It is no daemon, so that the process stores all calls in the cluster before it exits.
        threading.Thread(target=self._run, name="fofoca-dispatcher", daemon=False).start()

    def _run(self) -> None:
        while True:
            time.sleep(LINGER_S)  # Lets a loop of `submit` calls get ahead.
            while self.step():
                pass
            with self._changed:
                if not (self._backlog or self._undecided):
                    self._is_running = False
                    self._is_idle = True
                    self._changed.notify_all()
                    return
                self._changed.wait_for(lambda: not self._is_idle, TICK_S)

    def _hurry(self, call: Call) -> None:
        with self._changed:
            calls = [call]
            while calls:
                next_call = calls.pop()
                if not next_call.is_urgent:
                    next_call.is_urgent = True
                    needs = set(next_call.needs)
                    if needs:
                        calls += (other for other in self._backlog if other.future in needs)
            self._wake()

    def _stop(self, call: Call) -> bool:
        """Prevent a call from running or stop it, unless that would affect other calls."""
        with self._changed:
            if call in self._backlog:
                self._take(call)
                call.data = b""
                call.needs = []
                return True
            shipment = call.shipment
            if shipment is None:
                return True
            if any(other.shipment is shipment and other is not call for other in shipment.calls):
                return False
            self._changed.wait_for(lambda: shipment.job is not None or call.shipment is None)
        if shipment.job is not None:
            shipment.job.cancel()
        return True

    def _take(self, call: Call) -> None:
        del self._backlog[call]
        self._backlog_bytes -= len(call.data)
        self._changed.notify_all()

    # --- Submitting

    def step(self) -> bool:
        """Check for slow calls and submit at most one job. Return False if there was nothing to submit."""
        if self._is_stopped or is_exiting_after_interrupt():
            self._drop_waiting()
            return False
        self._check_slow_calls()
        if not self._capacity and self._active.total() >= PROBES:
            try:
                self._capacity = self._cluster.capacity()
            except ClientError as error:  # The submission that follows reports a persistent error to the future.
                log.debug("Cannot determine the cluster's capacity: %s", error)
        with self._changed:
            calls = [] if self._is_stopped else self._next_calls()
            if not calls:
                self._is_idle = True
                self._changed.notify_all()
                return False
            secret = os.urandom(16) if len(calls) > 1 else b""  # Signs the worker's report of a slow call.
            shipment = Shipment(self, calls, secret)
            self._active[calls[0].key] += 1
            self._shipments.add(shipment)
            if len(calls) > 1:
                self._undecided[shipment] = None
            for call in calls:
                self._take(call)
                call.shipment = shipment
        self._send(shipment)
        return True

    def _drop_waiting(self) -> None:
        with self._changed:
            waiting = list(self._backlog)
            for call in waiting:
                self._take(call)
            self._undecided.clear()
            self._is_idle = True
        for call in waiting:
            call.future._finish(None)

    def _next_calls(self) -> list[Call]:
        now = self.clock()
        active = self._active.total()
        if self._jobs_max is not None and active >= self._jobs_max:
            return []
        is_full = 0 < self._capacity <= active
        may_hold = self._may_share and self._backlog_bytes <= BACKLOG_BYTES_MAX
        is_exiting = not threading.main_thread().is_alive()
        for call in self._backlog:
            if call.needs and not can_resolve(call.needs):
                continue
            if call.is_urgent or not self._may_share:
                return [call]
            expected_s = self._expected_s.get(call.key)
            if expected_s is not None and 2 * expected_s <= SHARED_JOB_S and _can_share(call):
                if may_hold and len(self._undecided) >= 2 * max(1, self._capacity):
                    continue
                count = min(SHARED_CALLS_MAX, int(SHARED_JOB_S / max(expected_s, 1e-6)))
                return list(islice(self._companions(call), count))
            is_probed = expected_s is None and self._active[call.key] >= PROBES
            if is_full:
                hold_s = HOLD_S
            else:
                hold_s = PROBE_S if is_probed else 0.0
            if is_exiting or not may_hold or now >= call.queued_at + hold_s:
                return [call]
        return []

    def _companions(self, first: Call) -> Iterator[Call]:
        """Yield a call and the waiting calls that can share its job."""
        yield first
        size = len(first.data)
        uploads = set(first.uploads)
        for call in self._backlog:
            if call is not first and (call.key, call.code) == (first.key, first.code) and _can_share(call):
                size += len(call.data)
                uploads.update(call.uploads)
                if size > SHARED_BYTES_MAX or len(uploads) > max(OBJECTS_MAX, len(first.uploads)):
                    return
                yield call

    def _send(self, shipment: Shipment) -> None:
        calls = shipment.calls
        try:
            resolved = [(call.data, resolve(call.needs)) for call in calls]
            uploads = dict.fromkeys(digest for call in calls for digest in call.uploads)
            with warnings_from(calls[0].origin):
                job = self._cluster.submit_calls(calls[0].name, resolved, shipment.secret, uploads)
        except Exception as error:  # noqa: BLE001 (the futures must not wait forever)
            self._fail(shipment, error)
            return
        shipment.read_stderr = self._cluster.stderr_reader(job)
        with self._changed:
            shipment.job = job
            if len(calls) == 1:
                _store(calls[0], job, position=None)
            self._changed.notify_all()
        self._cluster.watch(job, shipment)

    def _fail(self, shipment: Shipment, error: Exception) -> None:
        """Fail a submission. If the cluster is unreachable, also fail the waiting calls, instead of retrying each."""
        with self._changed:
            waiting = list(self._backlog) if isinstance(error, AgentUnreachable) else []
            for call in waiting:
                self._take(call)
        if not threading.main_thread().is_alive():  # Nobody will look at the futures.
            log.error("Cannot submit %d function calls: %s", len(shipment.calls) + len(waiting), error)
        shipment.fail(error)
        for call in waiting:
            call.future._finish(Outcome([], error))

    # --- Results

    def _check_slow_calls(self) -> None:
        with self._changed:
            due = [
                shipment
                for shipment in self._undecided
                if shipment.check_at is not None and shipment.check_at <= self.clock()
            ]
        for shipment in due:
            shipment.check_at = self.clock() + TICK_S
            try:
                lines, _, rest = (shipment.partial_line + shipment.read_stderr()).rpartition(b"\n")
            except ClientError as error:  # The job's result has the same information, only later.
                log.debug("Cannot read the output of %s: %s", shipment.job, error)
                continue
            shipment.partial_line = rest[-2 * budget.REPORT_BYTES_MAX :]
            report = payload.decode_report(lines, shipment.secret)
            if report:
                started, outcomes = report
                self.settle(shipment, outcomes, started, is_final=False)

    def settle(self, shipment: Shipment, outcomes: Sequence[Outcome | None], started: int, *, is_final: bool) -> None:
        """Deliver the outcomes of a job's first calls, and queue the calls after the first `started` again."""
        key = shipment.calls[0].key
        finished = []
        requeued_calls = []
        with self._changed:
            if not is_final and shipment not in self._undecided:
                return
            self._undecided.pop(shipment, None)
            if is_final:
                self._shipments.discard(shipment)
                self._active -= Counter({key: 1})  # This also removes a count that reaches zero.
            durations_s = [
                outcome.seconds for outcome in outcomes if outcome is not None and outcome.seconds is not None
            ]
            if durations_s or not is_final:
                seconds = sum(durations_s) / len(durations_s) if is_final else budget.BUDGET_S
                self._expected_s[key] = max(min(seconds, budget.BUDGET_S), DECAY * self._expected_s.get(key, 0.0))
            for position, call in enumerate(shipment.calls):
                if call.shipment is not shipment:
                    continue
                if position >= started:
                    call.shipment = None
                    call.future._is_started = False
                    call.future._stored.clear()  # It is set if an earlier attempt of the job got further.
                    requeued_calls.append(call)
                    continue
                _store(call, shipment.job, position if len(shipment.calls) > 1 else None)
                if position < len(outcomes):
                    call.shipment = None
                    self._record_recipe(call, outcomes[position])
                    call.data = b""
                    call.needs = []
                    finished.append((call, outcomes[position]))
            if requeued_calls:
                self._backlog = dict.fromkeys(requeued_calls) | self._backlog
            self._backlog_bytes += sum(len(call.data) for call in requeued_calls)
            self._changed.notify_all()
            if self._backlog or self._undecided:
                self._wake()
        for call, outcome in finished:
            with warnings_from(call.origin):
                call.future._finish(outcome)

    def _record_recipe(self, call: Call, outcome: Outcome | None) -> None:
        if not call.recomputations or outcome is None or outcome.large is None:
            return
        # The outcome of an input can arrive after that of its dependent call.
        if all(need.done() and not need.cancelled() and need.exception() is None for need in call.needs):
            template = replace(call, future=Future(), needs=[], recomputations=call.recomputations - 1)
            recipe = Recipe(outcome.large, 0, call.needs, partial(self._repeat, template))
            outcome.large.recipe = recipe if recipe.depth < DEPTH_MAX else None

    def _repeat(self, template: Call, future: Future[Any], _receiver: Receiver, needs: list[Future[Any]]) -> None:
        future._needs = needs
        self.add(replace(template, future=future, needs=needs))


def is_exiting_after_interrupt() -> bool:
    """Return whether Ctrl-C has ended the program. An interactive session only remembers its last exception."""
    is_exiting = not threading.main_thread().is_alive() and not hasattr(sys, "ps1")
    return is_exiting and isinstance(getattr(sys, "last_value", None), KeyboardInterrupt)


def _can_share(call: Call) -> bool:
    return not call.is_urgent and are_inline(call.needs)


def _store(call: Call, job: Job | None, position: int | None) -> None:
    call.future._job = job
    call.future._position = position
    if job is not None:
        call.future._stored.set()
