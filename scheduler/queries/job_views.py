"""Build the views of a job and its tasks, which `views.py` declares, from the home node's state."""

from collections import Counter
from collections.abc import Callable, Collection, Iterable
from itertools import chain, islice

import msgspec

from scheduler.home.budget_limits import previous_limit_s
from scheduler.home.checkpoints import checkpoint_problem, separate_checkpoint
from scheduler.home.explain import describe_condition, describe_freezes, last_failure, self_imposed_reasons
from scheduler.home.jobs import Job
from scheduler.home.lifecycle import Phase, phase_of
from scheduler.home.unfit_nodes import describe_failed_start
from scheduler.home.user_holds import is_blocked
from scheduler.model.attempt_terms import differing_terms
from scheduler.model.condition import NO_CONDITION, HealthState
from scheduler.model.evictions import evictions
from scheduler.model.gpu_usage import combine
from scheduler.model.job import ArrayRange, FormerTerms, PendingReason, State
from scheduler.model.ranges import Ranges, RangeSequence, index_ranges, intersect_ranges, ranges_contain, union_ranges
from scheduler.model.reasons import DEADLINE_CODE, MISSED_DEADLINE
from scheduler.model.resources import Resources
from scheduler.model.schedule import parse_run_key
from scheduler.model.shape import Layout
from scheduler.model.spec.rows import RowSize
from scheduler.model.task import (
    NO_ENDPOINT,
    Result,
    TaskRecord,
)
from scheduler.queries.job_list import TASKS_LISTED_MAX, ShownTasks
from scheduler.queries.views import JobSummary, JobView, TaskView

RANGES_LISTED_MAX = 5_000
"""The maximum number of index ranges that a job's list of unattempted tasks shows."""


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
    task_views = tuple(_task_view(job, index, job.task(index), explain=str) for index in listed)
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
        untried_sizes=() if tasks is ShownTasks.NONE or job.record.cancelled else _by_size(job, free),
        schedule=schedule,
        task_time_limits=job.task_time_limits,
        dependency_states=_dependency_states(job) if record.spec.queueing.after else (),
        cancelled_by=record.canceller or "",
        why_limit=reason.limit,
        eligible_unix_s=_eligible_unix_s(job),
        nodes=_nodes(job),
        rerun_of=record.rerun_of or 0,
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
        gpu = combine(part.gpu for part in results)
        return msgspec.structs.replace(
            result, cpu_ns=cpu_ns, system_ns=system_ns, memory_peak_bytes=peak_bytes, gpu=gpu
        )

    previous = tuple(
        msgspec.structs.replace(run, result=combined(run.result, run.attempt, run.layout or ()))
        for run in element.previous
    )
    latest = combined(element.result, element.attempt, element.layout)
    return msgspec.structs.replace(element, result=latest, previous=previous)


def with_running[View: (JobSummary, JobView)](view: View, indices: Collection[int]) -> View:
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


def _by_size(job: Job, positions: Ranges) -> tuple[tuple[str, RowSize], ...]:
    if job.row_sizes is None:
        return ()
    groups: dict[int, list[int]] = {}
    for position in RangeSequence(positions):
        groups.setdefault(job.row_sizes.numbers[job.indices[position] - 1], []).append(position)
    sizes = job.row_sizes.sizes
    return tuple((_format_indices(job, tuple(index_ranges(group))), sizes[number]) for number, group in groups.items())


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
    job: Job, home: str, explain: Callable[[], str], chosen: Iterable[int] | None, first: int, count: int | None
) -> JobView:
    """Return a job with `count` of its tasks (None for all), starting at offset `first` among the `chosen` tasks.

    `explain` returns the reason of waiting tasks. It is called only for those, because it is slow.
    """
    end = None if count is None else first + count
    indices = islice(chosen, first, end) if chosen is not None else job.shown_indices[first:end]
    record = job.record
    schedule, _ = parse_run_key(record.key)
    return JobView(
        *_facts(job, home),
        spec=record.spec,
        tasks=tuple(_task_view(job, index, job.task(index), explain) for index in indices),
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


def _task_view(job: Job, index: int, record: TaskRecord, explain: Callable[[], str]) -> TaskView:
    state = _own_state(job, index, record)
    reason = record.reason
    if phase_of(record) is Phase.WAITING:
        if job.is_cancelled(index):
            state = State.CANCELLED
            reason = job.record.why_cancelled or "cancelled"
        elif job.record.holds and job.is_among(index, job.record.holds):
            reason = "held"
        else:
            reason = f"{reason}; {explain()}" if reason else explain()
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
        grants=_grants(job, index, record) if (record.grant or record.previous) and not job.spec.has_gpu_part else {},
        attempts_with_lost_member=_attempts_with_lost_member(job, index, record) if record.previous else (),
        time_limit_s=msgspec.UNSET if limit_s == job.spec.time_limit_s else limit_s,
        preempted_unix_s=record.preempted_unix_s,
        former_terms=job.record.former_terms,
        resize=job.resizes.get(index),
        evictions=tuple(evictions(record)),
        raised_memory_bytes=record.memory_bytes,
        checkpoint=separate_checkpoint(record),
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
