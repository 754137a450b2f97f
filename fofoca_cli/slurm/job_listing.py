"""Convert jobs to the rows that Slurm's commands list.

A plain job or a gang has one row. An array has one row per started element, plus summary rows for elements that have
never run. Rows are built from the response of `GET /v1/jobs?tasks=...`.
"""

from collections.abc import Iterator, Sequence
from typing import cast

lazy from msgspec import to_builtins

from fofoca.documents import (
    GrantDocument,
    NodeShareDocument,
    PartialResultDocument,
    PartialTaskDocument,
    PreviousAttemptDocument,
    TaskDocument,
)
from fofoca_cli.slurm.component_rows import components_of, only_component
from fofoca_cli.slurm.jobs import JobRow, ListedJob, parse_indices, untried_id
from node.base.notation.task_ranges import element_number, format_ranges, parse_ranges
from scheduler.model.ranges import intersect_ranges, ranges_contain, subtract_ranges, union_ranges
from scheduler.model.reasons import DEADLINE_CODE, MISSED_DEADLINE
lazy from scheduler.model.gpu_usage import combine, from_document

_STATES = {
    "pending": "PENDING", "running": "RUNNING", "succeeded": "COMPLETED", "failed": "FAILED", "cancelled": "CANCELLED",
    "lost": "NODE_FAIL",
}  # fmt: skip


def lines(job: ListedJob) -> Iterator[JobRow]:
    """Yield a job's rows: one per array element or listed component, or a single row for a gang."""
    rows = _rows(job)
    return map(_with_missed_deadline, rows) if "deadline_unix_s" in job["asked"] else rows


def _with_missed_deadline(row: JobRow) -> JobRow:
    if row.task:
        has_missed = row.task.get("reason") == MISSED_DEADLINE
    else:
        has_missed = row.job.get("why_code") == DEADLINE_CODE
    return row.replace(state="DEADLINE") if has_missed and row.state == "CANCELLED" else row


def _rows(job: ListedJob) -> Iterator[JobRow]:
    if "script_components" in job["asked"]:
        yield from _component_rows(job)
        return
    listed = job.get("listed") or []
    if not job["asked"].get("array"):
        yield _job_row(job, listed)
        return
    _, percent, at_once = job["asked"]["array"].partition("%")
    untried = job.get("untried") or {}
    for size in job.get("untried_sizes", ()):
        task = cast("PartialTaskDocument", {name: value for name, value in size.items() if name != "tasks"})
        yield from (row.replace(task=task) for row in _untried_rows(job, size["tasks"], percent + at_once, held=False))
    if "waiting" in untried and "untried_sizes" not in job:
        yield from _untried_rows(job, untried["waiting"], percent + at_once, held=False)
    if "held" in untried:
        for indices in _split_by_holder(untried["held"], job.get("operator_holds", "")):
            yield from _untried_rows(job, indices, percent + at_once, held=True)
    if "cancelled" in untried:
        yield JobRow(job, "CANCELLED", waiting=untried["cancelled"], end_unix_s=job.get("ended_unix_s", 0.0))
    for task in listed:
        yield _element_row(job, task)


def _component_rows(job: ListedJob) -> Iterator[JobRow]:
    """Yield a row for each component. They start and stop together, so all have the job's state."""
    state = _job_row(job, job.get("listed") or []).state
    for component in components_of(job):
        part = only_component(job, component)
        yield _job_row(part, part["listed"]).replace(state=state)


def _split_by_holder(held: str, operator_holds: str) -> list[str]:
    """Split a list of held elements into the owner's and the operators' holds, which have different reasons."""
    if not operator_holds:
        return [held]
    ranges = parse_indices(held)
    holds = parse_indices(operator_holds)
    parts = subtract_ranges(ranges, holds), intersect_ranges(ranges, holds)
    ellipsis = ",..." if held.endswith(",...") else ""
    return [format_ranges(part) + ellipsis for part in parts if part]


def _untried_rows(job: ListedJob, indices: str, throttle: str, *, held: bool) -> Iterator[JobRow]:
    """Yield the rows of pending elements that have never run. An element with its own time limit gets its own row."""
    indices = _expand_steps(indices)
    if limits := job.get("task_time_limits_s"):
        ranges = parse_ranges(indices.removesuffix(",..."))
        indices_with_limit = sorted(index for index in map(int, limits) if ranges_contain(ranges, index))
        for index in indices_with_limit:
            yield JobRow(job, "PENDING", held=held, task={"time_limit_s": limits[str(index)]}).only_element(index)
        rest = subtract_ranges(ranges, union_ranges((index, index) for index in indices_with_limit))
        ellipsis = ",..." if indices.endswith(",...") else ""
        indices = format_ranges(rest) + ellipsis
    if indices:
        own_id = untried_id(job, int(indices)) if held and indices.isdecimal() else 0
        yield JobRow(job, "PENDING", waiting=indices + throttle, held=held, element_id=own_id)


def earlier_attempts(line: JobRow) -> Iterator[JobRow]:
    """Yield a row for each stored earlier attempt of a job or array element, oldest first."""
    members = [line.task] if line.index is not None else line.job.get("listed") or []
    for position, attempt in enumerate(line.task.get("previous", ())):
        if attempt.get("unconfirmed"):
            continue
        result = _result_or_empty(attempt)
        member_attempts = [
            other for task in members for other in task.get("previous", ()) if other["attempt"] == attempt["attempt"]
        ]
        is_lost = any(_result_or_empty(other).get("exit_code") is None for other in (attempt, *member_attempts))
        if _was_preempted(attempt):
            state = "PREEMPTED"
        elif is_lost or attempt.get("member_lost"):
            state = "NODE_FAIL"
        else:
            state = "REQUEUED"
        earlier_task: PartialTaskDocument = {**line.task, "previous": line.task["previous"][:position]}
        earlier_task = {**earlier_task, "layout": _layout_of(member_attempts), "grants": _grants_of(member_attempts)}
        if "time_limit_s" in attempt:
            earlier_task = {**earlier_task, "time_limit_s": attempt["time_limit_s"]}
        yield line.replace(
            state=state,
            nodes=_nodes_of(member_attempts),
            start_unix_s=result.get("started_unix_s", 0.0),
            end_unix_s=result.get("ended_unix_s", 0.0),
            result=result,
            attempt=attempt["attempt"],
            task=earlier_task,
        )


def _expand_steps(text: str) -> str:
    """Expand `0-9:3` to `0,3,6,9`, because tools that parse element lists do not support steps."""
    return format_ranges(parse_ranges(text)) if ":" in text else text


def _job_row(job: ListedJob, listed: list[TaskDocument]) -> JobRow:
    """Return the row for a job that is not an array. A gang's members are reported together."""
    if not listed:
        return JobRow(job, state_of(job["state"], {}, bool(job.get("frozen"))), end_unix_s=job.get("ended_unix_s", 0.0))
    worst = next((task for task in listed if task["state"] == job["state"]), listed[0])
    result = _of_all_members(_result_or_empty(worst), [task.get("result") for task in listed])
    nodes = () if job["state"] == "pending" else _nodes_of(listed)
    if layout := _layout_of(listed):
        worst = {**worst, "layout": layout}
    if "grants" in worst:
        worst = {**worst, "grants": _grants_of(listed)}
    start_unix_s = job.get("started_unix_s", 0.0)
    if any(task.get("previous") for task in listed):  # the job's own start time is that of its first attempt
        start_unix_s = min(filter(None, (task.get("started_unix_s") for task in listed)), default=0.0)
    return JobRow(
        job,
        state_of(job["state"], result, worst.get("frozen", False), _was_preempted(worst)),
        nodes=nodes,
        start_unix_s=start_unix_s if job["state"] != "pending" else 0.0,
        end_unix_s=job.get("ended_unix_s", 0.0),
        result=result,
        attempt=worst.get("attempt", 0),
        task=worst,
    )


def _layout_of(members: Sequence[TaskDocument | PreviousAttemptDocument]) -> list[NodeShareDocument]:
    """Return an attempt's layout, which only its first member has."""
    return members[0].get("layout", []) if members else []


def _grants_of(members: Sequence[TaskDocument | PreviousAttemptDocument]) -> list[GrantDocument]:
    return [grant for member in members for grant in member.get("grants", ())]


def _nodes_of(members: Sequence[TaskDocument | PreviousAttemptDocument]) -> tuple[str, ...]:
    """Return all nodes of an attempt, including those whose members are still starting."""
    if layout := _layout_of(members):
        return tuple(share["node"] for share in layout)
    return tuple(dict.fromkeys(member["node"] for member in members if member["node"]))


def _of_all_members(
    result: PartialResultDocument, members: list[PartialResultDocument | None]
) -> PartialResultDocument:
    """Return a job's result with the CPU time of all its tasks, their highest memory peak, and any OOM kill."""
    results = [member for member in members if member]
    if not result or len(results) < 2:
        return result
    peak_bytes = max(member.get("memory_peak_bytes", 0) for member in results)
    cpu_ns = sum(member.get("cpu_ns", 0) for member in results)
    oom_killed = any(member.get("oom_killed") for member in results)
    measured_ns = [system_ns for member in results if (system_ns := member.get("system_ns")) is not None]
    system_ns = sum(measured_ns) if len(measured_ns) == len(results) else None
    totals: PartialResultDocument = {"cpu_ns": cpu_ns, "system_ns": system_ns, "memory_peak_bytes": peak_bytes}
    if any(member.get("gpu") for member in results):
        totals = {**totals, "gpu": to_builtins(combine(from_document(member.get("gpu")) for member in results))}
    return {**result, **totals, "oom_killed": oom_killed}


def _element_row(job: ListedJob, task: TaskDocument) -> JobRow:
    result = _result_or_empty(task)
    is_finished = task["state"] not in ("pending", "running")
    has_started = task["state"] != "pending"
    return JobRow(
        job,
        state_of(task["state"], result, task.get("frozen", False), _was_preempted(task)),
        index=task["index"],
        nodes=_nodes_of([task]) if has_started else (),
        start_unix_s=task.get("started_unix_s", 0.0) if has_started else 0.0,
        end_unix_s=result.get("ended_unix_s", 0.0) if is_finished else 0.0,
        result=result if is_finished else {},
        attempt=task.get("attempt", 0),
        held=task.get("reason") == "held",
        element_id=task.get("job_id") or element_number(job["id"], task["index"]),
        task=task,
    )


def _result_or_empty(attempt: TaskDocument | PreviousAttemptDocument) -> PartialResultDocument:
    result = attempt.get("result")
    if result is None:
        return {}
    return result


def _was_preempted(attempt: TaskDocument | PartialTaskDocument | PreviousAttemptDocument) -> bool:
    return bool(attempt.get("preempted_unix_s"))


def state_of(state: str, result: PartialResultDocument, frozen: bool, was_preempted: bool = False) -> str:
    """Return Slurm's name for a state."""
    if state == "lost" and was_preempted:
        return "PREEMPTED"
    if state == "running" and frozen:
        return "SUSPENDED"
    if state == "failed" and result.get("timed_out"):
        return "TIMEOUT"
    if state == "failed" and result.get("oom_killed"):
        return "OUT_OF_MEMORY"
    return _STATES[state]
