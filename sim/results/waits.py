"""How long the jobs of each partition and user waited, as figures, as a table of a report and in a sentence."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from sim.replay.jobs import Schedule
from sim.replay.workload import DAY_S, Details
from sim.results.measures import as_text, mean, outcomes, percentile
from sim.text_files import Findings
from sim.traces.batch_trace import BatchTrace

GROUPS_SHOWN = 8
"""Of partitions, and of users."""
ALL = "all"
NOTABLE_S, NOTABLE = 60.0, 0.05
"""By less than this time, and this share of it, a mean wait is the same."""


class Waits(NamedTuple):
    """Of the jobs that are told of, in seconds."""

    jobs: int
    mean_s: float
    p95_s: float


Groups = Mapping[str, Waits]
"""By `all`, `partition NAME` and `user NAME`."""


def details_of(source: BatchTrace) -> Callable[[int], Details]:
    """Return what is known of a job, by its place in the workload."""
    work = source.workload
    return lambda job: source.details.get(work.ids[job]) or Details(f"u{work.users[job]}")


def waits_of(source: BatchTrace, schedule: Schedule) -> Groups:
    known = source.details
    return _grouped((known.get(each.id) or Details(f"u{each.user}"), each.wait_s) for each in outcomes(schedule))


def waits_columns(source: BatchTrace, schedules: Sequence[Schedule]) -> dict[str, Groups]:
    """Return how long jobs waited by the trace itself, if it says so, and in each schedule."""
    in_fact = {"in fact": _grouped(source.waits)} if source.waits else {}
    return {**in_fact, **{each.policy: waits_of(source, each) for each in schedules}}


def _grouped(waits: Iterable[tuple[Details, float]]) -> Groups:
    groups: dict[str, list[float]] = {ALL: []}
    for details, wait_s in waits:
        names = [ALL, f"user {details.user}"]
        if details.partition:
            names.append(f"partition {details.partition}")
        for name in names:
            groups.setdefault(name, []).append(wait_s)
    return {name: Waits(len(each), mean(each), percentile(sorted(each), 95)) for name, each in groups.items()}


def tell_span(schedule: Schedule, said: Findings) -> None:
    """Say so where means over time count days on which the machine only ran empty."""
    work = schedule.workload
    came_s = work.submit_s[-1] - work.submit_s[0]
    span_s = max((each.end_s for each in outcomes(schedule)), default=0.0) - work.submit_s[0]
    if span_s - came_s > max(DAY_S, NOTABLE * span_s):
        over = f"{as_text(span_s)}, until the last job finishes, but submissions span only {as_text(came_s)}"
        said.assume(f"utilisation and queue length are averaged over {over}")


def rows_of(columns: Mapping[str, Groups], played: Groups) -> list[list[Any]]:
    """Return a row for all jobs, for the largest partitions and the users with most jobs: name, jobs, mean waits."""
    names = sorted(played, key=lambda name: -played[name].jobs)
    partitions, users = ([name for name in names if name.startswith(kind)] for kind in ("partition", "user"))
    return [
        [name, played[name].jobs, *(as_text(each[name].mean_s) if name in each else "" for each in columns.values())]
        for name in (ALL, *partitions[:GROUPS_SHOWN], *users[:GROUPS_SHOWN])
    ]


def waits_table(columns: Mapping[str, Groups], played: Groups) -> dict[str, Any]:
    """Return the same as a part of a report."""
    rows = [{"name": name, "values": values, "unit": "", "better": ""} for name, *values in rows_of(columns, played)]
    return {"kind": "table", "title": "Mean wait", "columns": ["", "jobs", *columns], "rows": rows}


def compared(now: Groups, then: Groups) -> str:
    """Say what a change does to the mean wait: to all, and to the partition for which it does most."""
    one, other = now[ALL], then[ALL]
    if not other.jobs:
        return "No job would run."
    told = f"On average, jobs would wait {_instead(one, other)}"
    moved = {
        name: abs(then[name].mean_s - each.mean_s)
        for name, each in now.items()
        if name.startswith("partition ") and name in then and not _is_same(each, then[name])
    }
    if moved and len([name for name in now if name.startswith("partition ")]) > 1:
        most = max(moved, key=lambda name: moved[name])
        told += f"; in {most} {_instead(now[most], then[most])}"
    if lost := one.jobs - other.jobs:
        told += f"; {lost:,} job{'s'[: lost != 1]} {'more' if lost > 0 else 'fewer'} would not run".replace("-", "")
    return f"{told}."


def _instead(now: Waits, then: Waits) -> str:
    before, after = as_text(now.mean_s), as_text(then.mean_s)
    if before == after:
        return f"as long as now ({before})"
    return (
        f"about as long as now ({after} instead of {before})" if _is_same(now, then) else f"{after} instead of {before}"
    )


def _is_same(now: Waits, then: Waits) -> bool:
    return abs(then.mean_s - now.mean_s) <= max(NOTABLE_S, NOTABLE * now.mean_s)
