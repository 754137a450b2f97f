"""Summarize wait times by partition and user, as statistics and report tables."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from sim.replay.jobs import Schedule
from sim.replay.workload import DAY_S, Details
from sim.results.measures import finished_jobs, format_wait, mean, outcomes, percentile
from sim.results.report import text_table
from sim.text_files import Findings

GROUPS_SHOWN = 8
"""The maximum number of partitions, and of users, in a table."""
ALL = "all"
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
    return _grouped((work.details_of(job), start_s - work.submit_s[job]) for job, start_s in finished_jobs(schedule))


def waits_columns(schedules: Sequence[Schedule]) -> dict[str, Groups]:
    """Return the wait statistics of each schedule, preceded by the recorded waits of the first schedule's jobs."""
    work = schedules[0].workload
    jobs = finished_jobs(schedules[0]) if work.recorded_waits_s else ()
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
        findings.assume(f"the allocated share and the queue length are averaged over {period}")


def rows_of(columns: Mapping[str, Groups], baseline: Groups) -> list[list[Any]]:
    """Return rows of (name, job count, mean waits) for all jobs and for the partitions and users with the most jobs."""
    names = sorted(baseline, key=lambda name: -baseline[name].jobs)
    partitions = [name for name in names if name.startswith("partition")]
    users = [name for name in names if name.startswith("user")]
    rows = []
    for name in (ALL, *partitions[:GROUPS_SHOWN], *users[:GROUPS_SHOWN]):
        means = [_cell(column[name], baseline[name]) if name in column else "" for column in columns.values()]
        rows.append([name, baseline[name].jobs, *means])
    return rows


def _cell(waits: Waits, baseline: Waits) -> str:
    return format_wait(waits.mean_s) + (f" ({waits.jobs:,} jobs)" if waits.jobs > baseline.jobs else "")


def waits_table(columns: Mapping[str, Groups], baseline: Groups) -> dict[str, Any]:
    """Return the mean waits as a table for an HTML report."""
    return text_table("Mean wait", ["", "jobs", *columns], rows_of(columns, baseline))
