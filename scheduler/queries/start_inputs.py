"""Collect the state from which start times are forecast. Commands, scripts and environments are omitted."""

import zlib
from collections.abc import Iterable, Iterator
from itertools import islice

import msgspec
from msgspec.structs import replace

from scheduler.components import Components
from scheduler.home.deadlines import TOO_LATE
from scheduler.home.jobs import Job
from scheduler.home.singletons import singleton_name
from scheduler.model.config import PLACEMENT_POLICIES
from scheduler.model.encoding import Encoder
from scheduler.model.job import ArrayRange, JobKind, JobSpec, OnLost, PendingReason
from scheduler.model.job_warning import WarningCode
from scheduler.model.resources import NOTHING, Resources
from scheduler.model.spec.placement import Placement
from scheduler.model.spec.queueing import After, Dependency
from scheduler.model.spec.script import Script
from scheduler.model.start_forecast import HISTORY_JOBS, ActiveJob, ClusterState, CurrentRun, JobBatch, PastRun
from scheduler.settings.job_policy import can_requeue

BATCH_JOBS = 100
RUNS_PER_ARRAY = 10
"""The number of an array's finished tasks that represent it in its owner's history."""
SCANNED_TASKS_MAX = 200
QUEUE_FIELDS = ("near_equal_permille", "queue_policy", "estimate_s", "reservations_max")
_NO_PLACEMENT = Placement()
_encode = msgspec.msgpack.Encoder().encode


class StartInputs:
    """The read-only queries of one node's scheduler that a forecast needs."""

    def __init__(self, parts: Components) -> None:
        self._parts = parts

    def cluster_state(self, now: float) -> ClusterState:
        """Return the queue leader's state, without any jobs."""
        parts = self._parts
        config = {name: getattr(parts.config, name) for name in QUEUE_FIELDS}
        if parts.config.policy in PLACEMENT_POLICIES:  # A forecast does not load an operator's own code.
            config["policy"] = parts.config.policy
        entries = parts.job_policy.settings.entries()
        spent = parts.job_policy.spent_budgets() or {}
        reports = {node.name: node.report for node in parts.view.nodes() if node.alive and node.report is not None}
        reports |= {report.node: report for report in parts.view.standby_reports()}
        return ClusterState(
            unix_s=parts.clock.unix_s(now),
            reports=list(reports.values()),
            ready_s={node.name: node.ready_s - now for node in parts.view.nodes() if node.is_standby},
            settings=[(entry.name, entry.value) for entry in entries if entry.value is not None],
            config=config,
            charges=[(*owner, charge_s) for owner, charge_s in parts.leader.waitlist.shares.usage_s().items()],
            spent=tuple(spent.items()),
        )

    def batches(self, now: float) -> Iterator[JobBatch]:
        """Yield this home's jobs. The scheduler may handle events between two batches."""
        unix_s = self._parts.clock.unix_s(now)
        for owned in list(self._parts.home.jobs.by_owner.values()):
            newest_first = reversed(list(owned.values()))
            history_jobs = 0
            while jobs := list(islice(newest_first, BATCH_JOBS)):
                batch = JobBatch()
                for job in jobs:
                    if not job.finished:
                        batch.active.append(_active_job(job, now, unix_s, self._parts.encoder))
                    if job.tasks and history_jobs < HISTORY_JOBS:
                        runs = past_runs(job)
                        batch.past.extend(runs)
                        history_jobs += bool(runs)
                yield batch

    def revisions(self, ids: Iterable[int], owner: str | None) -> dict[int, int]:
        """Return `ActiveJob.revision` for those of the jobs that can have an expected start, optionally of one user."""
        revisions = {}
        for job_id in ids:
            job = self._parts.home.jobs.get(job_id)
            if job is not None and owner in (None, job.record.owner) and _startable_count(job):
                revisions[job_id] = _revision(job, _shape_of_job(job, self._parts.encoder))
        return revisions


def shape_of(spec: JobSpec, encoder: Encoder) -> bytes:
    """Return `ActiveJob.shape`."""
    reduced = replace(
        spec,
        name="" if spec.placement == _NO_PLACEMENT else spec.name,
        argv=(),
        arguments=(),
        env=(),
        workflow="",
        origin=None,
        on_lost=OnLost.REQUEUE if can_requeue(spec) else OnLost.FAIL,
        array=None if spec.array is None else ArrayRange(throttle=spec.array.throttle),
        script=None if spec.script is None else Script(text_at_home=spec.script.has_text),
        files=replace(spec.files, secrets=()) if spec.files.secrets else spec.files,
        queueing=replace(spec.queueing, after=(), begin_unix_s=0.0, hold=False),
    )
    return encoder.encode(reduced)


def _shape_of_job(job: Job, encoder: Encoder) -> bytes:
    """Return the shape of a job's waiting tasks. A retry with more memory is typical only if it is the last one."""
    job = job.of_first_size()
    return shape_of(job.next_spec if job.waiting == 1 else job.planning_spec, encoder)


def past_runs(job: Job) -> list[PastRun]:
    """Return a sample of a batch job's finished tasks."""
    spec = job.spec
    runs: list[PastRun] = []
    if spec.kind is not JobKind.BATCH:
        return runs
    finished = (index for index in job.tasks if index not in job.live and not spec.rank_of(index))
    indices = list(islice(finished, SCANNED_TASKS_MAX))
    for index in indices[:: max(1, len(indices) // RUNS_PER_ARRAY)]:
        task = job.task(index)
        if task.state.final and task.result is not None and task.result.started_unix_s:
            run = PastRun(
                owner=job.record.owner,
                name=singleton_name(spec),
                cpu_milli=spec.request.cpu_milli,
                limit_s=spec.time_limit_s,
                run_s=task.result.run_s,
                ended_unix_s=task.result.ended_unix_s,
            )
            runs.append(run)
    return runs


def _active_job(job: Job, now: float, unix_s: float, encoder: Encoder) -> ActiveJob:
    shape = _shape_of_job(job, encoder)
    startable = _startable_count(job)
    is_stuck = bool(job.held_waiting) or not all(map(_passes_by_itself, job.pending_reasons))
    range_slots = sum(bound.slots for bound in job.ranges.values())
    return ActiveJob(
        id=job.id,
        owner=job.record.owner,
        name=singleton_name(job.spec),
        shape=shape,
        waited_s=now - job.since_s,
        revision=_revision(job, shape),
        runs=tuple(_current_runs(job, unix_s)) if job.live or range_slots else (),
        waiting=startable,
        locked=max(0, startable - job.open_count) if job.waits_per_task else 0,
        is_stuck=is_stuck and job.waiting > 0,
        is_over_quota=bool(job.queue_status.quota),
        begin_unix_s=job.spec.queueing.begin_unix_s,
        after=_open_dependencies(job),
    )


def _startable_count(job: Job) -> int:
    if not all(map(_passes_by_itself, job.pending_reasons)):
        return 0
    count = job.waiting - job.held_waiting
    if job.spec.gang is not None and job.gangs is None:
        return int(count == job.spec.gang.size)
    running_in_ranges = sum(bound.slots for bound in job.ranges.values())
    return max(0, count - running_in_ranges)


def _passes_by_itself(reason: PendingReason) -> bool:
    if reason == TOO_LATE or reason.code == WarningCode.NEVER_MET:
        return False
    return reason.kind in ("begin", "dependency", "reservation")


def _revision(job: Job, shape: bytes) -> int:
    queueing = job.spec.queueing
    # A running array can start tasks faster than forecasts are computed, so only its first start counts.
    progress = job.task(0).attempt if job.spec.array is None else bool(job.tasks)
    state = queueing.after, queueing.begin_unix_s, job.held_waiting, progress
    return zlib.crc32(shape + _encode(state))


def _open_dependencies(job: Job) -> tuple[Dependency, ...]:
    after = job.spec.queueing.after
    if not after:
        return ()
    settled = set(job.record.settled)
    unsettled = [dependency for position, dependency in enumerate(after) if position not in settled]
    # As an approximation, each task of the other job releases one task.
    unsettled = [Dependency(kind=After.CORRESPONDING, job=each.job) if each.for_tasks else each for each in unsettled]
    if any(reason.kind == "dependency" for reason in job.pending_reasons):
        return tuple(unsettled)
    return tuple(dependency for dependency in unsettled if dependency.kind is After.CORRESPONDING)


def _current_runs(job: Job, unix_s: float) -> Iterator[CurrentRun]:
    spec = job.spec
    members: dict[int, list[int]] = {}
    for index in job.live:
        members.setdefault(spec.element_of(index), []).append(index)
    for indices in members.values():
        amounts: dict[str, Resources] = {}
        for index in indices:
            node = job.task(index).node
            amounts[node] = amounts.get(node, NOTHING) + job.request_of(index)
        first = job.task(indices[0])
        started_unix_s = job.started_unix_s.get(indices[0]) or unix_s
        yield CurrentRun(
            amounts=amounts,
            elapsed_s=max(0.0, unix_s - started_unix_s),
            limit_s=job.time_limit_of(indices[0], first.attempt),
            partition=first.terms.partition if first.terms is not None else "",
        )
    for bound in job.ranges.values():
        spec = job.range_spec(bound)
        yield from [CurrentRun({bound.node: spec.request}, elapsed_s=0.0, limit_s=spec.time_limit_s)] * bound.slots
