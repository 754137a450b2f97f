"""Meter what each attempt holds while it runs. `usage.py` adds up the intervals that this module closes.

An attempt's time is divided into intervals, in each of which it holds a constant amount. A resize or new billing
weights close an interval. So does the passing of `INTERVAL_S`, which bounds the usage that is lost with a home's disk.
The time for which the node has frozen the attempt belongs to no interval. An interval also includes the CPU time that
the node has reported since the previous one.

Until an attempt exits, its time is the home's estimate from the monotonic clock. The node's result then corrects the
last interval, so the total does not depend on message delays, clock differences or restarts of the home.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import islice

import msgspec
from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.records import META, METER, Rows
from scheduler.home.jobs import Job
from scheduler.home.usage import Payer, UsageCounters, interval_usage
from scheduler.model.allocated import inferred_grant
from scheduler.model.attempt_terms import differing_terms
from scheduler.model.condition import NO_CONDITION, FreezeTotals
from scheduler.model.job import State
from scheduler.model.messages import CpuUsed
from scheduler.model.resources import NOTHING, Resources
from scheduler.model.task import AllocationId, Resize, Result
from scheduler.model.usage import UsageTotals
from scheduler.settings.billing import billing_weights
from scheduler.settings.exclusive_jobs import ExclusiveJobs
from scheduler.settings.shared import Component, Shared

INTERVAL_S = 300.0
CLOSED_AT_ONCE_MAX = 500
"""This bounds the size of one commit. The other intervals are closed by the following calls."""


class Meter(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The closed intervals of one attempt. It has a row in the ledger once there is one."""

    started_unix_s: float
    counted_s: float = 0.0
    request: Resources | None = None
    """The attempt's request if it was resized, which can differ from its job's."""
    cpu_milli_s: float = 0.0
    memory_bytes_s: float = 0.0
    is_withdrawn: bool = False
    """Whether the home gave the attempt up without knowing if, or until when, it ran."""
    cpu_ms: int = 0
    """The used CPU time that the closed intervals include."""

    def until(self, held_s: float, amount: Resources) -> Meter:
        """Return the meter after an interval with `amount`."""
        length_s = held_s - self.counted_s
        cpu_milli_s = self.cpu_milli_s + length_s * amount.cpu_milli
        memory_bytes_s = self.memory_bytes_s + length_s * amount.memory_bytes
        return replace(self, counted_s=held_s, cpu_milli_s=cpu_milli_s, memory_bytes_s=memory_bytes_s)


_UNSTARTED = Meter(started_unix_s=0.0)
_decode = msgspec.msgpack.Decoder(Meter).decode


def _payer(job: Job, id_: AllocationId, attempt: Meter | Result) -> Payer:
    """Return the account, partition and QOS with which an attempt started. An update moves only waiting tasks."""
    own = job.task(id_.index).terms_of(id_.attempt)
    return differing_terms(job.record, own, attempt.started_unix_s) or job.spec.queueing


class Meters(Component):
    def __init__(
        self, shared: Shared, jobs: Mapping[int, Job], counters: UsageCounters, exclusive: ExclusiveJobs
    ) -> None:
        super().__init__(shared)
        self._jobs = jobs
        self._counters = counters
        self._exclusive = exclusive
        self._live: dict[AllocationId, Meter] = {}
        self._started_s: dict[AllocationId, float] = {}
        """The monotonic start time of each attempt that is known to run."""
        self._reported_cpu_ms: dict[AllocationId, int] = {}
        """The latest CPU counter of each long-running attempt. The next interval includes its increase."""
        self._undated: dict[AllocationId, float] = {}
        """The attempts whose time before this home's restart is still omitted, and when it may be added."""
        self.clock_agrees: Callable[[float, float], bool] = lambda _now, _unix_s: True
        """Returns whether this node's wall clock agrees with most others."""
        self._stored: set[AllocationId] = set()
        self._awaited: dict[int, dict[AllocationId, Meter]] = {}
        """By job, the attempts that were counted before their results arrived."""
        self._weights: dict[str, Mapping[str, float]] = {}
        """By partition, the billing weights with which the open intervals began."""
        counters.open_intervals = self._open_intervals

    def restore(self, fx: Effects, rows: Rows) -> None:
        """Load the meters. Call this after the tasks have been loaded."""
        for key, row in rows.get(META, {}).items():
            if key.startswith(METER):
                id_ = AllocationId.parse(key.removeprefix(METER))
                job = self._jobs.get(id_.job)
                if job is not None and id_.index in job.live and job.tasks[id_.index].attempt == id_.attempt:
                    self._set_stored(job, id_, _decode(row))
                    job.set_started(id_.index, self._live[id_].started_unix_s)
                elif job is not None:
                    self._stored.add(id_)
                    self._awaited.setdefault(job.id, {})[id_] = _decode(row)
                else:
                    fx.delete(META, key)

    def on_started(self, now: float, job: Job, id_: AllocationId) -> None:
        """Start an attempt's meter. Only its node has the start time of an attempt from before this home's restart."""
        reported_unix_s = job.started_unix_s.get(id_.index) if id_.index in job.resumed else None
        self._live.setdefault(id_, Meter(reported_unix_s or self._wall.unix_s(now)))
        self._weights_of(_payer(job, id_, self._live[id_]))
        self._started_s[id_] = now - self._live[id_].counted_s
        if id_.index not in job.resumed:
            return
        if job.tasks[id_.index].node == self._me:
            # The wall clock can be wrong, and the other nodes' reports that would show this have yet to arrive.
            self._undated[id_] = now + self._config.usage_interval_s
        else:
            self._add_time_before_restart(job, id_)  # A node's messages arrive only if the two clocks agree.

    def on_cpu_used(self, _fx: Effects, node: str, report: CpuUsed) -> None:
        for id_, cpu_ms in report.counters:
            if id_ in self._live and self._jobs[id_.job].is_current(id_, node):
                self._reported_cpu_ms[id_] = max(cpu_ms, self._reported_cpu_ms.get(id_, 0))

    def store_start(self, fx: Effects, job: Job, id_: AllocationId) -> None:
        """Write the start of a task on this host, which stays listed as running after a failover (`batch_grace.py`)."""
        is_local = job.tasks[id_.index].node == self._me
        if is_local and self._settings.policy.batch_lost_grace_s and id_ not in self._stored:
            self._stored.add(id_)
            fx.put(META, f"{METER}{id_}", fx.row(self._live[id_]))

    def _add_time_before_restart(self, job: Job, id_: AllocationId) -> None:
        started_unix_s = job.started_unix_s.get(id_.index) or self._live[id_].started_unix_s
        self._started_s[id_] = min(self._started_s[id_], self._wall.to_monotonic(started_unix_s))
        self._undated.pop(id_, None)

    def _weights_of(self, payer: Payer) -> Mapping[str, float]:
        partition = payer.partition
        if partition not in self._weights:
            self._weights[partition] = billing_weights(self._settings, partition)
        return self._weights[partition]

    def on_settings(self, fx: Effects) -> list[Job]:
        """Close the intervals whose billing weights have changed, at their old rate, and return their jobs."""
        new_weights = {partition: billing_weights(self._settings, partition) for partition in self._weights}
        changed = {partition for partition, weights in new_weights.items() if weights != self._weights[partition]}
        live = self._live.items() if changed else ()
        ids = [id_ for id_, meter in live if _payer(self._jobs[id_.job], id_, meter).partition in changed]
        jobs = [self._close(fx, id_) for id_ in ids]
        self._weights = new_weights
        return jobs

    def held_s(self, now: float, job: Job, id_: AllocationId) -> float:
        """Estimate for how long a live attempt has held its resources."""
        meter = self._live.get(id_, _UNSTARTED)
        if id_ not in self._started_s or job.tasks[id_.index].state is not State.RUNNING:
            return meter.counted_s  # After a restart of the home, the node may have failed long ago.
        condition = job.conditions.get(id_.index, NO_CONDITION)
        if condition.frozen_for:
            until_s = min(now, self._wall.to_monotonic(condition.frozen_for.since_unix_s))
        else:
            until_s = now
        frozen_s = condition.freeze_totals.sum_s if condition.freeze_totals else 0.0
        return max(meter.counted_s, until_s - self._started_s[id_] - frozen_s)

    def close_long_intervals(self, fx: Effects) -> list[Job]:
        """Close the intervals that have reached `INTERVAL_S`, and return their jobs."""
        if self._undated and self.clock_agrees(fx.now, self._wall.unix_s(fx.now)):
            for id_ in [id_ for id_, due_s in self._undated.items() if due_s <= fx.now]:
                self._add_time_before_restart(self._jobs[id_.job], id_)
        due = (
            id_
            for id_, meter in self._live.items()
            if self.held_s(fx.now, self._jobs[id_.job], id_) - meter.counted_s >= INTERVAL_S
        )
        return [self._close(fx, id_) for id_ in list(islice(due, CLOSED_AT_ONCE_MAX))]

    def on_resized(self, fx: Effects, id_: AllocationId, request: Resources, grant: Resources | None = None) -> None:
        """Close an attempt's interval if its size has changed. Call this before the job's spec and record change."""
        job = self._jobs[id_.job]
        if id_ not in self._live:
            return
        if (request, grant) != (self._request(job, id_.index, self._live[id_]), job.task(id_.index).grant):
            self._close(fx, id_, request)

    def _close(self, fx: Effects, id_: AllocationId, request: Resources | None = None) -> Job:
        job = self._jobs[id_.job]
        meter = self._live[id_]
        meter = self._count(fx, job, id_, meter, self.held_s(fx.now, job, id_), result=None, attempts=0)
        self._set_stored(job, id_, replace(meter, request=request or meter.request))
        fx.put(META, f"{METER}{id_}", fx.row(self._live[id_]))
        return job

    def _set_stored(self, job: Job, id_: AllocationId, meter: Meter) -> None:
        self._live[id_] = meter
        self._stored.add(id_)
        request = meter.request
        if request is not None:
            offset_core_s = (meter.cpu_milli_s - meter.counted_s * request.cpu_milli) / 1000
            job.resizes[id_.index] = Resize(request.cpu_milli, request.memory_bytes, offset_core_s)

    def with_terms(self, job: Job, id_: AllocationId, result: Result) -> Result:
        """Return a result with the attempt's billing weights, and with its mean request if it was resized."""
        result = replace(result, weights=tuple(self._weights_of(_payer(job, id_, result)).items()))
        meter = self._live.get(id_) or self._awaited.get(job.id, {}).get(id_, _UNSTARTED)
        if meter.request is None or not result.held_s:
            return result
        last_request = meter.request.cpu_milli, meter.request.memory_bytes
        meter = meter.until(result.held_s, self._amount(job, id_, meter))
        mean_cpu_milli = max(0, round(meter.cpu_milli_s / result.held_s))
        mean_memory_bytes = max(0, round(meter.memory_bytes_s / result.held_s))
        return replace(result, mean_request=(mean_cpu_milli, mean_memory_bytes), last_request=last_request)

    def estimate(self, now: float, job: Job, id_: AllocationId, reason: str) -> Result | None:
        """Return the result of a live attempt that its home gives up, or None if it is not known to have started."""
        meter = self._live.get(id_)
        held_s = self.held_s(now, job, id_)
        if meter is None:
            return None
        condition = job.conditions.get(id_.index, NO_CONDITION)
        freeze_totals = None
        if condition.frozen_for or condition.freeze_totals:
            times = (condition.freeze_totals or FreezeTotals()).times
            if condition.frozen_for:
                times += 1
            freeze_totals = FreezeTotals(times, max(0.0, self._wall.unix_s(now) - meter.started_unix_s - held_s))
        ended_unix_s = meter.started_unix_s + held_s + (freeze_totals.sum_s if freeze_totals else 0.0)
        result = Result(
            error=reason,
            started_unix_s=meter.started_unix_s,
            ended_unix_s=ended_unix_s,
            stood=freeze_totals,
            estimated=True,
        )
        return self.with_terms(job, id_, result)

    def without_outage(self, job: Job, id_: AllocationId, result: Result) -> Result:
        """End a lost attempt when its home gave it up. Its node reports the time at which it returned."""
        meter = self._awaited.get(job.id, {}).get(id_)
        if (
            meter is None
            or meter.is_withdrawn
            or not (result.lost and result.error)
            or result.held_s <= meter.counted_s
        ):
            return result
        return replace(result, ended_unix_s=result.ended_unix_s - (result.held_s - meter.counted_s))

    def ended(
        self, fx: Effects, job: Job, id_: AllocationId, node: str, estimate_s: float, result: Result | None
    ) -> None:
        """Close the last interval of an attempt on `node`. One that never ran adds only to the number of attempts."""
        held_s = result.held_s if result is not None and result.run_s else estimate_s
        meter = self._count(fx, job, id_, self._live.get(id_, _UNSTARTED), held_s, result, attempts=1, node=node)
        self._forget(fx, id_)
        if result is None:
            self._awaited.setdefault(job.id, {})[id_] = meter
            if meter.cpu_ms:  # A result that arrives after a restart must not add this time again.
                self.store_awaited(fx, id_)

    def withdrawn(self, fx: Effects, job: Job, id_: AllocationId, *, may_have_run: bool) -> None:
        """Handle an attempt that is not known to have started. If it did, its result adds the uncounted time.

        That result can arrive after another restart or failover, so the ledger keeps the meter.
        """
        meter = replace(self._live.get(id_, _UNSTARTED), is_withdrawn=True)
        self._forget(fx, id_)
        if may_have_run:
            self._awaited.setdefault(job.id, {})[id_] = meter
            self.store_awaited(fx, id_)

    def store_awaited(self, fx: Effects, id_: AllocationId) -> None:
        """Write the meter of an attempt that was given up to the ledger."""
        if id_ not in self._stored:
            self._stored.add(id_)
            fx.put(META, f"{METER}{id_}", fx.row(self._awaited[id_.job][id_]))

    def reinstated(self, fx: Effects, job: Job, id_: AllocationId) -> None:
        """Reopen the meter of an attempt that was given up, so that the attempt and its time are counted once."""
        meter = self._awaited.get(job.id, {}).pop(id_, None)
        if meter is None:
            return
        if not meter.is_withdrawn:
            self._count(fx, job, id_, meter, meter.counted_s, result=None, attempts=-1)
        if meter.started_unix_s:
            self._set_stored(job, id_, replace(meter, is_withdrawn=False))
            fx.put(META, f"{METER}{id_}", fx.row(self._live[id_]))
        else:
            self._forget(fx, id_)

    def ended_late(self, fx: Effects, job: Job, id_: AllocationId, node: str, result: Result) -> None:
        """Correct the estimate for an attempt that was cancelled, released or given up before its result arrived."""
        fully_counted = Meter(started_unix_s=0.0, counted_s=result.held_s)
        meter = self._awaited.get(job.id, {}).pop(id_, fully_counted)
        held_s = result.held_s if result.run_s else meter.counted_s
        attempts = 1 if meter.is_withdrawn and result.run_s > 0 else 0
        self._count(fx, job, id_, meter, held_s, result, attempts=attempts, node=node)
        self._forget(fx, id_)

    def _forget(self, fx: Effects, id_: AllocationId) -> None:
        self._live.pop(id_, None)
        self._started_s.pop(id_, None)
        self._undated.pop(id_, None)
        self._reported_cpu_ms.pop(id_, None)
        if id_ in self._stored:
            self._stored.remove(id_)
            fx.delete(META, f"{METER}{id_}")

    def awaits_result(self, job_id: int) -> bool:
        return bool(self._awaited.get(job_id))

    def awaited_result(self, id_: AllocationId) -> Result | None:
        """Return the counted period of an attempt that was given up and has no result yet."""
        meter = self._awaited.get(id_.job, {}).get(id_)
        if meter is None:
            return None
        ended_unix_s = meter.started_unix_s + meter.counted_s
        return Result(started_unix_s=meter.started_unix_s, ended_unix_s=ended_unix_s, stopped=True, estimated=True)

    def drop(self, fx: Effects, job_id: int) -> None:
        for id_ in self._awaited.pop(job_id, ()):
            self._forget(fx, id_)

    def standing(self, job: Job, indices: Collection[int]) -> tuple[Resources | None, float]:
        """Return the total request of these tasks if any was resized, and their mean counted time."""
        if not self._stored or not indices:
            return None, 0.0
        ids = (AllocationId(job.id, index, job.tasks[index].attempt) for index in indices)
        meters = {id_.index: self._live.get(id_, _UNSTARTED) for id_ in ids}
        counted_s = sum(meter.counted_s for meter in meters.values()) / len(meters)
        if all(meter.request is None for meter in meters.values()):
            return None, counted_s
        requests = (self._request(job, index, meter) for index, meter in meters.items())
        return sum(requests, NOTHING), counted_s

    def _open_intervals(self) -> Iterator[tuple[Job, Payer, UsageTotals]]:
        for id_ in list(self._live):  # Other events can happen between two intervals.
            meter = self._live.get(id_)
            if meter is None:
                continue
            job = self._jobs[id_.job]
            length_s = self.held_s(self._wall.now, job, id_) - meter.counted_s
            payer = _payer(job, id_, meter)
            amount = self._amount(job, id_, meter)
            used = interval_usage(self._weights_of(payer), amount, length_s, result=None, attempts=0)
            yield job, payer, used

    def _count(
        self,
        fx: Effects,
        job: Job,
        id_: AllocationId,
        meter: Meter,
        held_s: float,
        result: Result | None,
        attempts: int,
        node: str = "",
    ) -> Meter:
        amount = self._amount(job, id_, meter, node)
        if result is not None and result.whole_node and not job.task(id_.index).grant_of(id_.attempt):
            amount = inferred_grant(job.spec, amount, result.whole_node)  # The home may lack the node's size.
        length_s = held_s - meter.counted_s
        payer = _payer(job, id_, result if result is not None and result.started_unix_s else meter)
        used = interval_usage(self._weights_of(payer), amount, length_s, result, attempts)
        cpu_ms = max(meter.cpu_ms, used.cpu_ms or self._reported_cpu_ms.get(id_, 0))
        self._counters.add(fx, job, payer, replace(used, cpu_ms=cpu_ms - meter.cpu_ms))
        return replace(meter.until(held_s, amount), cpu_ms=cpu_ms) if result is None else meter

    @staticmethod
    def _request(job: Job, index: int, meter: Meter) -> Resources:
        return meter.request or job.request_of(index)

    def _amount(self, job: Job, id_: AllocationId, meter: Meter, node: str = "") -> Resources:
        """Return what an attempt holds. `node` is needed once its task was requeued, and thus has no node."""
        record = job.task(id_.index)
        request = meter.request or job.request_of(id_.index, id_.attempt)
        return self._exclusive.held(job.spec, request, node or record.node, record.grant_of(id_.attempt))
