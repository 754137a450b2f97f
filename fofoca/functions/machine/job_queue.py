"""Assign the calls of `submit` to jobs, and combine short calls into few jobs.

A job costs a container and an interpreter, which is far more than a short call. The first calls of a function get their
own jobs, which measure its duration. Only calls that are expected to be short then share a job.

The expectation can be wrong. A worker therefore starts no call after `budget.BUDGET_S`. If a call is still running at
that time, the worker reports it, and the remaining calls are submitted again. A call starts twice only if it
has run out of memory after other calls.
"""

from collections import Counter, OrderedDict
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any

from fofoca.errors import AgentUnreachable, OutOfMemory
from fofoca.functions.machine.graph import Graph
from fofoca.functions.machine.model import Call, CancelJob, Content, Need, Outcome, Value, Wake
from fofoca.functions.worker.budget import BUDGET_S

SHARED_JOB_S = BUDGET_S / 2
"""The expected total duration of the calls that share a job."""
SHARED_CALLS_MAX = 1_000
SHARED_BYTES_MAX = 8 << 20
SHARED_OBJECTS_MAX = 32
PROBES = 2
PROBE_S = 1.0
"""The number of jobs that measure a new function, and the longest time that its other calls wait for them."""
HOLD_S = 10.0
"""The longest time that a call waits in the client while the cluster is full, in case it turns out to be short."""
DECAY = 0.7
"""The factor by which a function's expected duration can fall with each job."""
BACKLOG_BYTES_MAX = 256 << 20
DEPENDENCIES_MAX = 100
INLINE_BYTES_MAX = 64 << 10
"""The size above which a dependent job reads a value from the artifacts of its job."""


@dataclass(eq=False)
class Shipment:
    """The calls of one job."""

    calls: list[Call]
    key: Hashable
    job: Any = None
    is_cancelled: bool = False


class JobQueue:
    """The calls that wait in the client, and the jobs that run the others. Without `may_share`, no job is shared."""

    def __init__(
        self, graph: Graph, dispatcher: Any, *, may_share: bool, jobs_max: int | None = None, retries: int = 0
    ) -> None:
        self.repetitions_max = retries
        self.capacity = 0
        """The number of jobs that fit in the cluster, or 0 while it is unknown."""
        self.backlog: OrderedDict[Call, int] = OrderedDict()
        """The size of each waiting call."""
        self.backlog_bytes = 0
        self.shipments: dict[Shipment, None] = {}
        self.undecided: dict[Shipment, None] = {}
        """The shared jobs that may still return calls."""
        self._graph = graph
        self._dispatcher = dispatcher
        self._may_share = may_share
        self._jobs_max = jobs_max
        self._shipment_of: dict[Call, Shipment] = {}
        self._active: Counter[Hashable] = Counter()
        """The number of unfinished jobs of each function."""
        self._expected_s: dict[Hashable, float] = {}

    def enqueue(self, call: Call) -> None:
        if call not in self.backlog:
            self.backlog[call] = size_bytes = len(call.work.sections[0])
            self.backlog_bytes += size_bytes
            if call.queued_at is not None:  # It has been in a job before.
                self.backlog.move_to_end(call, last=False)
        self._graph.actions.append(Wake(self._dispatcher))

    def remove(self, call: Call) -> None:
        self.backlog_bytes -= self.backlog.pop(call, 0)
        self._shipment_of.pop(call, None)

    def stop_call(self, call: Call) -> bool:
        shipment = self._shipment_of[call]
        if any(other is not call and self._shipment_of.get(other) is shipment for other in shipment.calls):
            return False
        shipment.is_cancelled = True
        if shipment.job is not None:
            self._graph.actions.append(CancelJob(shipment.job))
        return True

    def cancel_waiting(self) -> None:
        self.undecided.clear()
        for call in reversed(list(self.backlog)):
            self._graph.cancel(call)

    # --- Submitting

    def next_shipment(self, now: float, *, may_hold: bool = True) -> Shipment | None:
        """Return the calls of the next job to submit, if there is one."""
        while calls := self._next_calls(now, may_hold):
            if all(self._graph.check_inputs(call) for call in calls) and can_resolve(calls[0].needs):
                shipment = Shipment(calls, calls[0].work.key)
                self._active[shipment.key] += 1
                self.shipments[shipment] = None
                if len(calls) > 1:
                    self.undecided[shipment] = None
                for call in calls:
                    self.remove(call)
                    self._shipment_of[call] = shipment
                    call.is_waiting = False
                    call.queued_at = now if call.queued_at is None else call.queued_at
                return shipment
        return None

    def _next_calls(self, now: float, may_hold: bool) -> list[Call]:
        active = len(self.shipments)
        if self._jobs_max is not None and active >= self._jobs_max:
            return []
        is_full = 0 < self.capacity <= active
        has_memory = self.backlog_bytes <= BACKLOG_BYTES_MAX
        for call in self.backlog:
            call.queued_at = now if call.queued_at is None else call.queued_at
            if call.needs and not can_resolve(call.needs):
                continue
            if call.is_urgent or not self._may_share:
                return [call]
            expected_s = self._expected_s.get(call.work.key)
            if expected_s is not None and 2 * expected_s <= SHARED_JOB_S and _can_share(call):
                if has_memory and len(self.undecided) >= 2 * max(1, self.capacity):
                    continue
                count = min(SHARED_CALLS_MAX, int(SHARED_JOB_S / max(expected_s, 1e-6)))
                return list(islice(self._companions(call), count))
            is_probed = expected_s is None and self._active[call.work.key] >= PROBES
            hold_s = HOLD_S if is_full else PROBE_S * is_probed
            if not (may_hold and has_memory) or now >= call.queued_at + hold_s:
                return [call]
        return []

    def _companions(self, first: Call) -> Iterator[Call]:
        """Yield a call and the waiting calls that can share its job. A job has one version of the user's code."""
        yield first
        size_bytes = self.backlog[first]
        blobs = set(first.work.blobs)
        for call, call_bytes in self.backlog.items():
            is_similar = call.work.key == first.work.key and call.work.code is first.work.code
            if call is not first and is_similar and _can_share(call):
                size_bytes += call_bytes
                blobs.update(call.work.blobs)
                if size_bytes > SHARED_BYTES_MAX or len(blobs) > max(SHARED_OBJECTS_MAX, len(first.work.blobs)):
                    return
                yield call

    def submitted(self, shipment: Shipment, job: Any) -> None:
        shipment.job = job
        if shipment.is_cancelled:
            self._graph.actions.append(CancelJob(job))
        elif len(shipment.calls) == 1:
            self._store(shipment, 0)

    def _store(self, shipment: Shipment, position: int) -> None:
        call = shipment.calls[position]
        if shipment.job is None or call.is_stored:
            return
        call.job = shipment.job
        call.position = position if len(shipment.calls) > 1 else None
        call.is_stored = True
        call.value.job_id = shipment.job.id
        call.value.has_own_job = call.position is None
        for dependent in call.value.dependents:
            if dependent.is_waiting and dependent.queue is not None:
                dependent.queue.enqueue(dependent)

    # --- Results

    def started(self, shipment: Shipment) -> None:
        for call in shipment.calls:
            call.is_started |= self._shipment_of.get(call) is shipment

    def failed(self, shipment: Shipment, error: BaseException | None) -> None:
        """Fail the calls of a job that has no results. If its submission found no node, also fail the waiting calls."""
        outcome = None if error is None else Outcome([], error)
        is_unreachable = shipment.job is None and isinstance(error, AgentUnreachable)
        self.settle(shipment, [outcome] * len(shipment.calls), len(shipment.calls), is_final=True)
        for call in list(self.backlog) if is_unreachable else ():
            self._graph.finish(call, outcome)

    def finished(self, shipment: Shipment, outcomes: Sequence[Outcome]) -> None:
        error = outcomes[-1].error if outcomes else None
        # A call can also raise the exception of a job that it has submitted itself.
        if isinstance(error, OutOfMemory) and error.job_id == shipment.job.id and len(outcomes) > 1:
            outcomes = outcomes[:-1]  # The earlier calls may have held the memory.
        self.settle(shipment, outcomes, len(outcomes), is_final=True)

    def settle(self, shipment: Shipment, outcomes: Sequence[Outcome | None], started: int, *, is_final: bool) -> None:
        """Deliver the outcomes of a job's first calls, and queue the calls after the first `started` again."""
        if not is_final and shipment not in self.undecided:
            return
        self.undecided.pop(shipment, None)
        if is_final:
            del self.shipments[shipment]
            self._active -= Counter({shipment.key: 1})  # This also removes a count that reaches zero.
        durations_s = [outcome.seconds for outcome in outcomes if outcome is not None and outcome.seconds is not None]
        if durations_s or not is_final:
            seconds = min(sum(durations_s) / len(durations_s), BUDGET_S) if is_final else BUDGET_S
            self._expected_s[shipment.key] = max(seconds, DECAY * self._expected_s.get(shipment.key, 0.0))
        for call in reversed(shipment.calls[started:]):
            if self._shipment_of.get(call) is shipment:
                self.remove(call)
                call.is_stored = False  # An earlier attempt of the job may have got further.
                self._graph.requeue(call)
        for position, call in enumerate(shipment.calls[:started]):
            if self._shipment_of.get(call) is shipment:
                self._store(shipment, position)
                for outcome in outcomes[position : position + 1]:
                    if outcome is None:
                        self._graph.finish(call, None)
                    else:
                        self._graph.report(call, [outcome])
        if self.backlog:
            self._graph.actions.append(Wake(self._dispatcher))


def _can_share(call: Call) -> bool:
    return not call.is_urgent and all(map(is_inline, call.needs))


def is_inline(value: Value) -> bool:
    """Return whether an input has succeeded, and travels with its dependent call."""
    return value.call is None and not (value.has_failed or value.content.member or _is_passed_by_job(value))


def _is_passed_by_job(value: Value) -> bool:
    data, source, _, _ = value.content
    # A call can return although its job fails.
    return value.has_own_job and len(data) > INLINE_BYTES_MAX and source is not None and bool(source.job_id)


def can_resolve(needs: Sequence[Value]) -> bool:
    """Return whether a job with these inputs can be submitted now."""
    unfinished = [need for need in needs if need.call is not None]
    return len(unfinished) <= DEPENDENCIES_MAX and all(need.has_own_job for need in unfinished)


def resolve(needs: Sequence[Value]) -> list[Need | Content]:
    """Return the location of each input for a job, or its content if the job must receive it as an upload."""
    spare_dependencies = DEPENDENCIES_MAX - sum(need.call is not None for need in needs)
    resolved: list[Need | Content] = []
    for need in needs:
        source = need.content.large_source
        if need.call is not None:
            resolved.append(need.job_id)
        elif source is not None:
            resolved.append((source.job_id, need.content.member) if source.job_id else need.content)
        elif _is_passed_by_job(need) and spare_dependencies > 0:
            spare_dependencies -= 1
            resolved.append(need.job_id)
        else:
            resolved.append(need.content.data)
    return resolved
