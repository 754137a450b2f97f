"""Read-only views of jobs, tasks, nodes and the queue. node/api/schema/documents.py defines their JSON form."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from itertools import chain, islice
from typing import NamedTuple, TypeVar

import msgspec

from scheduler.executor.occupant import Occupant
from scheduler.home.aliases import JobAlias
from scheduler.home.budget_limits import previous_limit_s
from scheduler.home.checkpoints import checkpoint_problem
from scheduler.home.explain import describe_condition, describe_freezes, last_failure, self_imposed_reasons
from scheduler.home.jobs import Job
from scheduler.home.lifecycle import Phase, phase_of
from scheduler.home.unfit_nodes import describe_failed_start
from scheduler.home.user_holds import is_blocked
from scheduler.model.attempt_terms import differing_terms
from scheduler.model.checkpoint import Checkpoint
from scheduler.model.condition import NO_CONDITION, Condition, FreezeTotals, HealthState
from scheduler.model.evictions import Eviction, evictions
from scheduler.model.job import ArrayRange, FormerTerms, JobSpec, PendingReason, State
from scheduler.model.ranges import Ranges, intersect_ranges, ranges_contain, union_ranges
from scheduler.model.reasons import DEADLINE_CODE, MISSED_DEADLINE, Limit
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.schedule import parse_run_key
from scheduler.model.shape import Layout
from scheduler.model.task import (
    NO_ENDPOINT,
    AttemptOutput,
    Endpoint,
    Failure,
    PreviousAttempt,
    Resize,
    Result,
    TaskRecord,
)
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.node import Membership
from scheduler.queries.job_list import TASKS_LISTED_MAX, ShownTasks
from scheduler.queue.leader import QueueLeader

RANGES_LISTED_MAX = 5_000
"""The maximum number of index ranges that a job's list of unattempted tasks shows."""


class TaskView(msgspec.Struct, frozen=True):
    index: int
    state: State
    node: str
    attempt: int
    exit_code: int | None
    reason: str
    result: Result | None = None
    reach: Endpoint = NO_ENDPOINT
    condition: Condition = NO_CONDITION
    started_unix_s: float = 0.0
    previous: tuple[PreviousAttempt, ...] = ()
    time_limit_s: float | msgspec.UnsetType | None = msgspec.UNSET
    """The task's time limit, if it differs from the job's."""
    preempted_unix_s: float = 0.0
    former_terms: tuple[FormerTerms, ...] = ()
    resize: Resize | None = None
    evictions: tuple[Eviction, ...] = ()
    raised_memory_bytes: int = 0
    checkpoint: Checkpoint | None = None
    checkpoint_problem: str = ""
    previous_limits_s: dict[int, float | None] = {}
    """The time limits of earlier attempts that differ from the task's, by attempt."""
    layout: Layout = ()
    attempts_with_lost_member: tuple[int, ...] = ()
    """For a gang in an array, the earlier attempts in which no node observed the exit of another member."""
    own_terms: dict[int, FormerTerms] = {}
    """By attempt, the terms that differ from what the job and `former_terms` imply."""
    continued: tuple[AttemptOutput, ...] = ()
    eligible_unix_s: float = 0.0
    grants: dict[int, tuple[tuple[str, Resources], ...]] = {}
    """By exclusive attempt, the node and grant of the task, or of all members if it stands for a gang in an array."""

    @property
    def freeze_totals(self) -> FreezeTotals:
        """The number and total duration of the latest attempt's completed freezes for higher-tier jobs."""
        totals = self.result.stood if self.result is not None else self.condition.freeze_totals
        return totals or FreezeTotals()


class JobFacts(msgspec.Struct, frozen=True):
    """The fields that all views of a job have. `counts` is the number of tasks in each state."""

    id: int
    name: str
    home: str
    state: State
    owner: str
    submitted_unix_s: float
    counts: dict[State, int]


class JobSummary(JobFacts, frozen=True):
    """One row of a job list."""

    frozen: int = 0
    """The number of frozen tasks. They also count as running."""
    unhealthy: int = 0
    spec: JobSpec | None = None
    started_unix_s: float = 0.0
    ended_unix_s: float = 0.0
    waits_for: str = ""
    """The kind of reason why the job is waiting: the kind of a `PendingReason`, or "limit", "priority" or
    "resources".
    """
    why: str = ""
    why_code: str = ""
    """The `PendingReason.code`, or "licence" if the job waits for a licence."""
    tasks: tuple[TaskView, ...] = ()
    """The tasks that the list request selected."""
    untouched: tuple[int, int] | None = None
    """The first and last index among the tasks that were never attempted."""
    untried: dict[str, str] = {}
    """The tasks that were never attempted, as lists such as `0-24,30`, keyed by "waiting", "held" and "cancelled"."""
    schedule: str = ""
    unschedulable: str = ""
    """The main reason why the waiting tasks could not start even on idle nodes, or "" if they could."""
    task_time_limits: dict[int, float | None] = {}
    qos_priority: int = 0
    billing_weights: dict[str, float] = {}
    former_billing_weights: dict[str, dict[str, float]] = {}
    dependency_states: tuple[str, ...] = ()
    """The state of each dependency in the spec: "satisfied", "failed" or "pending"."""
    cancelled_by: str = ""
    why_limit: Limit | None = None
    operator_holds: str = ""
    """The array tasks that an operator has held individually, as a list such as `0-24,30`."""
    nodes: tuple[str, ...] = ()
    """The nodes that run the job's tasks, or the node on which its only task has finished."""
    imposed_constraints: tuple[int, ...] = ()
    """The positions of the spec's constraints that the job's partition or reservation has added."""
    aliases: tuple[JobAlias, ...] = ()
    """The IDs in the list request that select this job, other than its own."""
    eligible_unix_s: float | None = None
    """The time from which the job may start, if that is not its submission. 0 means that it is not eligible."""
    slurm_compatible: bool = False


class JobView(JobFacts, frozen=True):
    """The full view of a job. `tasks` has the requested tasks, including array tasks that were never attempted."""

    spec: JobSpec
    tasks: tuple[TaskView, ...]
    last_failure: Failure | None = None
    schedule: str = ""


class NodeStatus(msgspec.Struct, frozen=True):
    """A node's membership state and its latest report. The report is None until the first one arrives."""

    name: str
    number: int
    state: Membership
    report: Report | None


class HeldTask(msgspec.Struct, frozen=True):
    """A task as seen by the node that runs it."""

    job: int
    index: int
    attempt: int
    name: str
    owner: str
    home: str
    running: bool
    started_unix_s: float
    cpu_milli: int
    memory_bytes: int
    ended: str = ""
    """A description of the result that the home has not acknowledged yet, or "" while the task is running."""
    home_away: str = ""
    """The reason why the home is unreachable or has no record of the task, or "" if neither applies."""
    used_cpu_milli: int | None = None
    """The mean CPU use during the last sampling interval, or None if the task has not been measured."""
    used_memory_bytes: int | None = None


class QueueLength(NamedTuple):
    """The leader's queue statistics."""

    known: int
    """The total number of pending jobs."""
    waiting: int
    """The number of pending jobs that later jobs must wait behind."""
    queued: int
    """The number of jobs that are queued for placement."""
    oldest_wait_s: float
    startable_wait_s: float = 0.0
    """The waiting time of the oldest job for which capacity is available.

    In a healthy cluster, such a job starts immediately.
    """


class WaitingView(msgspec.Struct, frozen=True):
    """A job in the leader's queue. `cpu_milli` and `memory_bytes` are the request of each task."""

    job: int
    home: str
    wanted: int
    priority: int
    position: int
    """0 is the head of the queue. -1 means that the job is set aside, or that all its directives are in flight."""
    owner: str = ""
    account: str = ""
    waiting_s: float = 0.0
    quota: str = ""
    """The exhausted quota for which the job is set aside, if any."""
    start_in_s: float | None = None
    """The time until the job's reservation starts, or None if it has no reservation."""
    making_room: int = 0
    """The number of nodes on which lower-tier tasks are being preempted for the job."""
    tier: int = 0
    priority_s: float = 0.0
    share_s: float = 0.0
    """Within a tier, jobs are ordered by the sum of `waiting_s`, `priority_s` and `share_s`."""
    cpu_milli: int = 0
    memory_bytes: int = 0


def _facts(job: Job, home: str) -> tuple[int, str, str, State, str, float, dict[State, int]]:
    record = job.record
    return record.id, record.spec.name, home, job.state, record.owner, record.submitted_unix_s, task_counts(job)


def task_counts(job: Job) -> dict[State, int]:
    if job.gangs is None or job.spec.array is not None:
        return job.counts()
    return dict.fromkeys(State, 0) | Counter(_state(job, index) for index in job.shown_indices)


def job_summary(job: Job, home: str, tasks: ShownTasks = ShownTasks.NONE) -> JobSummary:
    """Return a job's summary. The cost grows only with the number of tasks that are described individually."""
    record = job.record
    frozen = sum(condition.frozen for condition in job.conditions.values())
    unhealthy = sum(condition.health is HealthState.UNHEALTHY for condition in job.conditions.values())
    reason = waits_for(job)
    may_retry = not job.finished and reason.kind in ("", "pause", "priority", "resources")
    start_failure = describe_failed_start(job) if may_retry else ""
    if start_failure:
        reason = PendingReason(reason.kind, start_failure, code="failed-start")
    free, held = job.unattempted_ranges
    ended_unix_s = job.ended_unix_s if job.finished else 0.0
    listed = islice(listed_indices(job, tasks), TASKS_LISTED_MAX)
    task_views = tuple(_task_view(job, index, job.task(index), pending_reason="") for index in listed)
    if job.gangs is not None and job.spec.array is not None:
        task_views = tuple(_with_usage_of_all_ranks(job, task) for task in task_views)
    schedule, _ = parse_run_key(record.key)
    return JobSummary(
        *_facts(job, home),
        frozen=frozen,
        unhealthy=unhealthy,
        spec=record.spec,
        started_unix_s=job.first_start_unix_s,
        ended_unix_s=ended_unix_s,
        waits_for=reason.kind,
        why=reason.text,
        why_code=reason.code,
        tasks=task_views,
        untouched=_unattempted_bounds(job, free, held),
        untried=_unattempted_by_state(job, free, held),
        schedule=schedule,
        task_time_limits=job.task_time_limits,
        dependency_states=_dependency_states(job) if record.spec.queueing.after else (),
        cancelled_by=record.cancelled_by,
        why_limit=reason.limit,
        eligible_unix_s=_eligible_unix_s(job),
        nodes=_nodes(job),
        operator_holds=_format_indices(job, record.operator_holds) if record.operator_holds else "",
    )


def _with_usage_of_all_ranks(job: Job, element: TaskView) -> TaskView:
    """Give each attempt of an array element the total CPU time and the highest memory peak of its members."""

    def combined(result: Result | None, attempt: int, layout: Layout) -> Result | None:
        if result is None:
            return None
        results = [result]
        indices = job.spec.member_indices(element.index, sum(share.containers for share in layout))
        for member in map(job.task, indices[1:]):
            by_attempt = {member.attempt: member.result} | {run.attempt: run.result for run in member.previous}
            if member_result := by_attempt.get(attempt):
                results.append(member_result)
        cpu_ns = sum(part.cpu_ns for part in results)
        peak_bytes = max(part.memory_peak_bytes for part in results)
        measured_ns = [part.system_ns for part in results if part.system_ns is not None]
        system_ns = sum(measured_ns) if len(measured_ns) == len(results) else None
        return msgspec.structs.replace(result, cpu_ns=cpu_ns, system_ns=system_ns, memory_peak_bytes=peak_bytes)

    previous = tuple(
        msgspec.structs.replace(run, result=combined(run.result, run.attempt, run.layout or ()))
        for run in element.previous
    )
    latest = combined(element.result, element.attempt, element.layout)
    return msgspec.structs.replace(element, result=latest, previous=previous)


_View = TypeVar("_View", JobSummary, JobView)


def with_running(view: _View, indices: Collection[int]) -> _View:
    """Return a view in which the given pending tasks are shown as running."""
    if not indices:
        return view
    counts = dict(view.counts)
    counts[State.PENDING] -= len(indices)
    counts[State.RUNNING] += len(indices)
    tasks = (
        msgspec.structs.replace(task, state=State.RUNNING) if task.index in indices else task for task in view.tasks
    )
    return msgspec.structs.replace(view, state=State.RUNNING, counts=counts, tasks=tuple(tasks))


def _nodes(job: Job) -> tuple[str, ...]:
    indices = job.indices if job.finished and len(job.shown_indices) == 1 else job.live
    nodes = {job.task(index).node for index in indices}
    nodes.update(task_range.node for task_range in job.ranges.values())
    return tuple(sorted(nodes - {""}))


def _eligible_unix_s(job: Job) -> float | None:
    record = job.record
    queueing = record.spec.queueing
    was_cancelled_early = job.finished and queueing.after and not (record.unblocked_unix_s or record.settled)
    if not job.tasks and (record.held or was_cancelled_early or is_blocked(job)):
        return 0.0
    eligible_unix_s = max(record.unblocked_unix_s or 0.0, queueing.begin_unix_s)
    return eligible_unix_s if eligible_unix_s > record.submitted_unix_s else None


def _dependency_states(job: Job) -> tuple[str, ...]:
    settled = () if job.awaits_rerun and not job.finished else job.record.settled
    states = dict.fromkeys((*job.failed_dependencies, *settled), "failed")
    states |= dict.fromkeys(job.record.satisfied_dependencies(job.indices), "satisfied")
    return tuple(states.get(position, "pending") for position in range(len(job.spec.queueing.after)))


def listed_indices(job: Job, tasks: ShownTasks) -> Iterable[int]:
    """Return the indices of the tasks to list: the attempted but unfinished ones, or all that were ever attempted."""
    if job.gangs is not None and tasks is not ShownTasks.NONE:
        shown = filter(job.shown_indices.__contains__, sorted(job.tasks))
        return (index for index in shown if tasks is ShownTasks.ALL or not _state(job, index).final)
    match tasks:
        case ShownTasks.NONE:
            return ()
        case ShownTasks.LIVE:
            return (index for index, record in sorted(job.unpacked.items()) if not record.state.final)
        case ShownTasks.ALL:
            return sorted(job.tasks)


def _unattempted_bounds(job: Job, free: Ranges, held: Ranges) -> tuple[int, int] | None:
    """Return the first and last index among the tasks that were never attempted, or None if there are none."""
    if not job.untouched:
        return None
    untouched = union_ranges(free, held)
    if not untouched:
        return None
    first, _ = untouched[0]
    _, last = untouched[-1]
    return job.indices[first], job.indices[last]


def _unattempted_by_state(job: Job, free: Ranges, held: Ranges) -> dict[str, str]:
    """Return the tasks that were never attempted as index lists, keyed by "waiting", "held" and "cancelled"."""
    if job.record.cancelled:
        by_state = {"cancelled": union_ranges(free, held, job.record.cancelled_tasks)}
    else:
        by_state = {"waiting": free, "held": held, "cancelled": job.record.cancelled_tasks}
    return {name: _format_indices(job, positions) for name, positions in by_state.items() if positions}


def _format_indices(job: Job, positions: Ranges) -> str:
    """Format task indices as `0-24,30`, or as `0-20:5` for an array with a step."""
    array = job.spec.array or ArrayRange()
    step = array.step
    shown = positions[:RANGES_LISTED_MAX]
    ranges: Ranges = tuple((job.indices[first], job.indices[last]) for first, last in shown)
    if array.listed:
        ranges = intersect_ranges(array.listed, ranges)
    step_suffix = f":{step}" if step > 1 else ""
    parts = []
    for first, last in ranges:
        parts.append(f"{first}-{last}{step_suffix}" if last > first else str(first))
    if len(positions) > len(shown):
        parts.append("...")
    return ",".join(parts)


_NOT_WAITING = PendingReason("", "")


def waits_for(job: Job) -> PendingReason:
    """Return the reason why a job's tasks are waiting or have missed their deadline. It is empty otherwise."""
    if job.record.why_cancelled == MISSED_DEADLINE and not job.waiting:
        return PendingReason("", MISSED_DEADLINE, DEADLINE_CODE)
    if job.finished or not job.waiting:
        return _NOT_WAITING
    if job.pending_reasons:
        return job.pending_reasons[0]
    if reasons := self_imposed_reasons(job):
        return reasons[0]
    if quota := job.queue_status.quota:
        dimension = job.queue_status.quota_dimension
        if quota.startswith("licence/"):
            return PendingReason("limit", quota, "licence")
        if not dimension:
            return PendingReason("limit", quota)
        return PendingReason("limit", f"{quota} {dimension}", limit=(quota, dimension))
    violation = job.exclusive_demand.partition_limit
    if violation is not None and not job.spec.queueing.partitions:
        return PendingReason("limit", violation.text, limit=(violation.quota, violation.dimension))
    return PendingReason("priority" if job.queue_status.is_behind_others else "resources", "")


def chosen_tasks(job: Job, tasks: Ranges, states: Collection[State], *, ranks: bool = False) -> Iterable[int] | None:
    """Return the indices of the tasks that are in `tasks` and in one of `states`.

    An empty filter matches all tasks. Return None if both filters are empty. With `ranks`, each element of an array of
    gangs is followed by its other members.
    """
    adds_members = ranks and job.gangs is not None and job.spec.array is not None
    if not (tasks or states or adds_members):
        return None
    chosen: Iterable[int]
    if tasks and tasks[0][0] > job.shown_indices[-1] and tasks[0][0] in job.tasks:
        # The other ranks of an array's gangs, and dormant ranks, are listed only on request.
        chosen = sorted(index for index in job.unpacked if ranges_contain(tasks, index))
    elif tasks:
        chosen = chain.from_iterable(job.shown_indices[low : high + 1] for low, high in job.find_positions(tasks))
    else:
        chosen = job.shown_indices
    if adds_members:
        chosen = chain.from_iterable(map(job.element_tasks, chosen))
    if not states:
        return chosen
    return (index for index in chosen if _state(job, index) in states)


def task_states(job: Job, tasks: Ranges) -> Counter[State]:
    """Count the selected tasks by state."""
    return Counter(_state(job, index) for index in chosen_tasks(job, tasks, ()) or ())


def _state(job: Job, index: int) -> State:
    record = job.task(index)
    if phase_of(record) is Phase.WAITING and job.is_cancelled(index):
        return State.CANCELLED
    return _own_state(job, index, record)


def _own_state(job: Job, index: int, record: TaskRecord) -> State:
    if job.gangs is None:
        return record.state
    stands_for_gang = job.spec.array is not None and index in job.indices
    state = job.task_state(job.spec.element_of(index))
    return state if stands_for_gang or (state.final and not record.state.final) else record.state


def job_view(
    job: Job, home: str, pending_reason: str, chosen: Iterable[int] | None, first: int, count: int | None
) -> JobView:
    """Return a job with `count` of its tasks (None for all), starting at offset `first` among the `chosen` tasks."""
    end = None if count is None else first + count
    indices = islice(chosen, first, end) if chosen is not None else job.shown_indices[first:end]
    record = job.record
    schedule, _ = parse_run_key(record.key)
    return JobView(
        *_facts(job, home),
        spec=record.spec,
        tasks=tuple(_task_view(job, index, job.task(index), pending_reason) for index in indices),
        last_failure=last_failure(job),
        schedule=schedule,
    )


def _attempts_with_lost_member(job: Job, index: int, record: TaskRecord) -> tuple[int, ...]:
    if job.spec.array is None or job.spec.rank_of(index):
        return ()
    attempts = []
    for previous in record.previous:
        member_count = sum(share.containers for share in previous.layout or ())
        for member in job.spec.member_indices(index, member_count)[1:]:
            results = [run.result for run in job.task(member).previous if run.attempt == previous.attempt]
            if any(result is None or result.exit_code is None for result in results):
                attempts.append(previous.attempt)
                break
    return tuple(attempts)


def _task_view(job: Job, index: int, record: TaskRecord, pending_reason: str) -> TaskView:
    state = _own_state(job, index, record)
    reason = record.reason
    if phase_of(record) is Phase.WAITING:
        if job.is_cancelled(index):
            state = State.CANCELLED
            reason = job.record.why_cancelled or "cancelled"
        elif job.record.holds and job.is_among(index, job.record.holds):
            reason = "held"
        else:
            reason = f"{reason}; {pending_reason}" if reason else pending_reason
    condition = job.conditions.get(index, NO_CONDITION)
    if record.result is not None:
        reason = "; ".join(filter(None, (reason, describe_freezes(record.result.stood))))
    reason = describe_condition(condition) or reason
    deciding = record
    if state is State.FAILED and record.state is not state:  # Another member has failed this element of an array.
        deciding = next((task for task in map(job.task, job.members(index)) if task.state is state), record)
    exit_code = deciding.result.exit_code if deciding.result else None
    endpoint = job.endpoints.get(index, NO_ENDPOINT)
    since_unix_s = job.started_unix_s.get(index, 0.0)
    if record.result is not None and state.final:
        since_unix_s = record.result.started_unix_s
    limit_s = job.record.time_limit_of(index, record.attempt)
    if record.node and record.terms is not None and record.terms.element is not None:
        limit_s = record.terms.element.time_limit_s
    previous_limits_s = {}
    for previous in record.previous:
        earlier_limit_s = previous_limit_s(job, index, previous)
        if earlier_limit_s != limit_s:
            previous_limits_s[previous.attempt] = earlier_limit_s
    return TaskView(
        index=index,
        state=state,
        node=record.node,
        attempt=record.attempt,
        exit_code=exit_code,
        reason=reason,
        result=record.result,
        reach=endpoint,
        condition=condition,
        started_unix_s=since_unix_s,
        previous=record.previous,
        continued=record.continued,
        eligible_unix_s=record.eligible_unix_s,
        grants=_grants(job, index, record) if record.grant or record.previous else {},
        attempts_with_lost_member=_attempts_with_lost_member(job, index, record) if record.previous else (),
        time_limit_s=msgspec.UNSET if limit_s == job.spec.time_limit_s else limit_s,
        preempted_unix_s=record.preempted_unix_s,
        former_terms=job.record.former_terms,
        resize=job.resizes.get(index),
        evictions=tuple(evictions(record)),
        raised_memory_bytes=record.memory_bytes,
        checkpoint=record.checkpoint if job.spec.files.checkpoint_interval_s else None,
        checkpoint_problem=checkpoint_problem(job, index),
        previous_limits_s=previous_limits_s,
        layout=record.layout if record.node else (),
        own_terms=_own_terms(job, record, since_unix_s),
    )


def _grants(job: Job, index: int, record: TaskRecord) -> dict[int, tuple[tuple[str, Resources], ...]]:
    grants = {}
    stands_for_gang = job.spec.array is not None and index in job.indices
    for attempt in record.attempts:
        if not (attempt.grant and attempt.node):
            continue
        count = sum(share.containers for share in attempt.layout or ()) if stands_for_gang else 0
        members = map(job.task, job.spec.member_indices(index, count)) if count else (record,)
        runs = (run for member in members for run in member.attempts if run.attempt == attempt.attempt)
        grants[attempt.attempt] = tuple((run.node, run.grant) for run in runs if run.grant and run.node)
    return grants


def _own_terms(job: Job, record: TaskRecord, since_unix_s: float) -> dict[int, FormerTerms]:
    starts_unix_s = {
        previous.attempt: previous.result.started_unix_s for previous in record.previous if previous.result
    }
    if record.node:
        starts_unix_s[record.attempt] = since_unix_s
    own_terms = {}
    for attempt, started_unix_s in starts_unix_s.items():
        terms = differing_terms(job.record, record.terms_of(attempt), started_unix_s)
        if terms is not None and terms not in job.record.former_terms:
            own_terms[attempt] = terms
    return own_terms


def held_task(held: Occupant, home_status: str) -> HeldTask:
    """Return the view of a local task that is running, or whose result the home has not acknowledged."""
    allocation = held.allocation
    result = held.result
    return HeldTask(
        job=allocation.id.job,
        index=allocation.id.index,
        attempt=allocation.id.attempt,
        name=allocation.spec.name,
        owner=allocation.owner,
        home=allocation.home,
        running=held.running,
        started_unix_s=held.started_unix_s if result is None else result.started_unix_s,
        cpu_milli=allocation.spec.request.cpu_milli,
        memory_bytes=allocation.spec.request.memory_bytes,
        ended=result.describe() if result is not None else "",
        home_away=home_status,
    )


def startable_wait_s(leader: QueueLeader, view: ClusterView, now: float) -> float:
    """Return the longest waiting time among the jobs that could start now.

    These are the jobs that already have a placement directive, and the head of the queue if it fits on a node.
    """
    waitlist = leader.waitlist
    startable = [entry for entry in waitlist.entries.values() if entry.directives]
    if waitlist.queue:
        first = waitlist.first()
        eq_class = first.queued.eq_class
        if not eq_class.nodes and view.place(eq_class.amount, eq_class.constraints, 1, first.queued.job):
            startable.append(first)
    return max((now - entry.queued.rank.since_s for entry in startable), default=0.0)
