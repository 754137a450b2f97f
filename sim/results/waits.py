"""Summarize wait times by partition and user, as statistics, report tables and comparison sentences."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from math import inf
from typing import Any, NamedTuple

from sim.replay.jobs import Schedule
from sim.replay.workload import DAY_S, Details
from sim.results.measures import Costs, format_wait, mean, outcomes, percentile
from sim.text_files import Findings

GROUPS_SHOWN = 8
"""The maximum number of partitions, and of users, in a table."""
ALL = "all"
FINISHES_LATER = "The mean time from submission to finish rises"
NOTABLE_S = 60.0
NOTABLE = 0.05
"""A mean wait counts as changed only if the difference exceeds both this many seconds and this fraction."""


class Waits(NamedTuple):
    """Wait time statistics for a group of jobs, in seconds."""

    jobs: int
    mean_s: float
    p95_s: float


Groups = Mapping[str, Waits]
"""Statistics by group name: `all`, `partition NAME` or `user NAME`."""


def waits_of(schedule: Schedule) -> Groups:
    work = schedule.workload
    return _grouped((work.details_of(job), start_s - work.submit_s[job]) for job, start_s in _finished(schedule))


def _finished(schedule: Schedule) -> Iterable[tuple[int, float]]:
    """Return the index and the start time of each finished job."""
    run_s = schedule.workload.run_s
    until_s = inf if schedule.complete else schedule.until_s
    return (
        (job, start_s)
        for job, start_s in enumerate(schedule.starts_s)
        if start_s is not None and start_s + run_s[job] <= until_s
    )


def waits_columns(schedules: Sequence[Schedule]) -> dict[str, Groups]:
    """Return the wait statistics of each schedule, preceded by the recorded waits of the first schedule's jobs."""
    work = schedules[0].workload
    jobs = _finished(schedules[0]) if work.recorded_waits_s else ()
    recorded = []
    for job, _ in jobs:
        wait_s = work.recorded_waits_s[job]
        if wait_s is not None:
            recorded.append((work.details_of(job), wait_s))
    actual = {"in fact": _grouped(recorded)} if recorded else {}
    return {**actual, **{schedule.policy: waits_of(schedule) for schedule in schedules}}


def _grouped(waits: Iterable[tuple[Details, float]]) -> Groups:
    groups: dict[str, list[float]] = {ALL: []}
    for details, wait_s in waits:
        names = [ALL, f"user {details.user}"]
        if details.partition:
            names.append(f"partition {details.partition}")
        for name in names:
            groups.setdefault(name, []).append(wait_s)
    return {
        name: Waits(len(waits_s), mean(waits_s), percentile(sorted(waits_s), 95)) for name, waits_s in groups.items()
    }


def warn_about_long_tail(schedule: Schedule, findings: Findings) -> None:
    """Warn if time averages include a long period after the last submission, in which the cluster only drains."""
    work = schedule.workload
    submission_span_s = work.submit_s[-1] - work.submit_s[0]
    span_s = max((outcome.end_s for outcome in outcomes(schedule)), default=0.0) - work.submit_s[0]
    if span_s - submission_span_s > max(DAY_S, NOTABLE * span_s):
        period = (
            f"{format_wait(span_s)}, until the last job finishes, but submissions span only "
            f"{format_wait(submission_span_s)}"
        )
        findings.assume(f"utilisation and queue length are averaged over {period}")


def rows_of(columns: Mapping[str, Groups], baseline: Groups) -> list[list[Any]]:
    """Return rows of (name, job count, mean waits) for all jobs and for the partitions and users with the most jobs."""
    names = sorted(baseline, key=lambda name: -baseline[name].jobs)
    partitions = [name for name in names if name.startswith("partition")]
    users = [name for name in names if name.startswith("user")]
    rows = []
    for name in (ALL, *partitions[:GROUPS_SHOWN], *users[:GROUPS_SHOWN]):
        means = [format_wait(column[name].mean_s) if name in column else "" for column in columns.values()]
        rows.append([name, baseline[name].jobs, *means])
    return rows


def waits_table(columns: Mapping[str, Groups], baseline: Groups) -> dict[str, Any]:
    """Return the mean waits as a table for an HTML report."""
    rows = [{"name": name, "values": values, "unit": "", "better": ""} for name, *values in rows_of(columns, baseline)]
    return {"kind": "table", "title": "Mean wait", "columns": ["", "jobs", *columns], "rows": rows}


def describe_change(now: Groups, changed: Groups) -> str:
    """Describe the effect of a change on the mean wait, overall and for the most affected partition."""
    all_now = now[ALL]
    all_changed = changed[ALL]
    if not all_changed.jobs:
        return "No job would run."
    sentence = f"On average, jobs would wait {_compare_waits(all_now, all_changed)}"
    differences = {
        name: abs(changed[name].mean_s - waits.mean_s)
        for name, waits in now.items()
        if name.startswith("partition ") and name in changed and not _is_same(waits, changed[name])
    }
    if differences and len([name for name in now if name.startswith("partition ")]) > 1:
        most_affected = max(differences, key=lambda name: differences[name])
        sentence += f"; in {most_affected} {_compare_waits(now[most_affected], changed[most_affected])}"
    if lost := all_now.jobs - all_changed.jobs:
        noun = "job" if abs(lost) == 1 else "jobs"
        direction = "more" if lost > 0 else "fewer"
        sentence += f"; {abs(lost):,} {direction} {noun} would not run"
    return f"{sentence}."


def describe_costs(before: Costs, after: Costs) -> str:
    """Describe the effect of a change on the time from submission to finish, and the harm that overcommit does."""
    old = format_wait(before.mean_turnaround_s)
    new = format_wait(after.mean_turnaround_s)
    verb = "rises" if after.mean_turnaround_s > before.mean_turnaround_s else "falls"
    change = f"stays at {old}" if old == new else f"{verb} from {old} to {new}"
    sentence = f"The mean time from submission to finish {change}."
    harms = []
    if after.slowed:
        harms.append(f"slows down {after.slowed:,} of the jobs")
    if after.overruns:
        harms.append(f"pushes {after.overruns:,} past their time limits")
    if after.evictions:
        harms.append(f"causes {after.evictions:,} {'eviction' if after.evictions == 1 else 'evictions'}")
    return f"{sentence} Overcommit {' and '.join(harms)}." if harms else sentence


def with_caveats(answer: str, caveats: Sequence[str]) -> str:
    """Join an answer and its caveats. If jobs finish later, that comes first, because a shorter wait is no gain."""
    return " ".join(sorted([answer, *caveats], key=lambda text: not text.startswith(FINISHES_LATER)))


def _compare_waits(now: Waits, changed: Waits) -> str:
    before = format_wait(now.mean_s)
    after = format_wait(changed.mean_s)
    if before == after:
        return f"as long as now ({before})"
    if _is_same(now, changed):
        return f"about as long as now ({after} instead of {before})"
    return f"{after} instead of {before}"


def _is_same(now: Waits, changed: Waits) -> bool:
    return abs(changed.mean_s - now.mean_s) <= max(NOTABLE_S, NOTABLE * now.mean_s)
