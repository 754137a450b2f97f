"""Generate self-contained HTML reports with tables and interactive plots for one or more runs.

This module selects the data, and the `report.html` template draws it. The page embeds its data as JSON and loads no
external resources, so it works offline and can be shared as a single file. Its size is bounded: curves are reduced to
at most 800 intervals or quantiles, and heat maps and charts show an excerpt.
"""

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from operator import attrgetter, itemgetter
from pathlib import Path
from statistics import fmean
from typing import Any

from sim.replay.jobs import Schedule
from sim.replay.overcommit import NodeUse
from sim.replay.overcommit import OvercommitResult as Overcommitted
from sim.replay.overcommit_rules import Amount
from sim.replay.tasks import PlacementOutcome as Placed
from sim.results.heat_maps import Grid, assign_processors, busy_nodes, busy_processors
from sim.results.measures import Outcome, Summary, format_wait, outcomes, summarise, timeline

QUANTILES = 200
CHART_JOBS = 150
NODES_SHOWN = 5000
WITHIN_NOISE = "within noise"
PAGE = Path(__file__).with_name("report.html")

Part = dict[str, Any]

Rows = dict[str, tuple[str, str, str]]
"""Maps a field to its label, its unit in the page's script, and whether "min" or "max" is better."""
ROWS: Rows = {
    "jobs": ("jobs finished", "", ""),
    "jobs_unfinished": ("jobs unfinished", "", ""),
    "avg_bounded_slowdown": ("bounded slowdown, mean", "", "min"),
    "p95_bounded_slowdown": ("bounded slowdown, p95", "", "min"),
    "mean_wait_s": ("wait, mean", "seconds", "min"),
    "p50_wait_s": ("wait, median", "seconds", "min"),
    "p95_wait_s": ("wait, p95", "seconds", "min"),
    "p99_wait_s": ("wait, p99", "seconds", "min"),
    "max_wait_s": ("wait, maximum", "seconds", "min"),
    "mean_turnaround_s": ("turnaround, mean", "seconds", "min"),
    "utilisation": ("processors allocated", "share", ""),
    "makespan_s": ("makespan", "seconds", ""),
    "mean_queue": ("jobs waiting, mean", "number", "min"),
    "fairness": ("fairness between users (1 = equal)", "number", "max"),
}


def page(title: str, subtitle: str, parts: Iterable[Part], notes: Sequence[str] = (), begin_unix_s: float = 0.0) -> str:
    """Render a report page.

    `notes` lists assumptions about the input and the data that was skipped. `begin_unix_s` is the time at which the run
    begins, which lets the page show dates. User-supplied strings appear only in the JSON data, and the page's script
    treats them as plain text.
    """
    data = json.dumps(
        {"title": title, "about": subtitle, "notes": list(notes), "parts": list(parts), "begin": begin_unix_s},
        separators=(",", ":"),
    )
    return PAGE.read_text(encoding="utf-8").replace("/*DATA*/", data.replace("<", "\\u003c"))


def text_table(title: str, columns: Sequence[str], rows: Sequence[Sequence[Any]], text: str = "") -> Part:
    """Return a table whose first column names the rows."""
    body = [{"name": name, "values": cells, "faint": WITHIN_NOISE in cells} for name, *cells in rows]
    return {"kind": "table", "title": title, "text": text, "columns": columns, "rows": body}


def batch_report(
    schedules: Sequence[Schedule],
    title: str,
    notes: Sequence[str] = (),
    waits: Sequence[Part] = (),
    begin_unix_s: float = 0.0,
    answers: Sequence[tuple[str, str]] = (),
) -> str:
    """Return an HTML report that compares several schedules of one trace.

    `answers` holds (question, answer) pairs that replace the default summary of wait times. If it is given,
    per-processor charts are shown only for the first schedule. `waits` holds tables that follow the summary.
    """
    names = [_name(schedule) for schedule in schedules]
    processors = schedules[0].processors
    summaries = [summarise(schedule) for schedule in schedules]
    subtitle = f"{len(schedules[0].workload):,} jobs on {processors:,} processors; {', '.join(names)}"
    timelines = [timeline(schedule) for schedule in schedules]
    busy = []
    for schedule, steps in zip(schedules, timelines, strict=True):
        busy.append([(step.time_s, step.busy / schedule.processors) for step in steps])
    queue = [[(step.time_s, step.waiting) for step in steps] for steps in timelines]
    ended = [list(outcomes(schedule)) for schedule in schedules]
    slowdowns = [_quantiles([job.bounded_slowdown for job in jobs]) for jobs in ended]
    shown = 1 if answers else len(names)
    opening: Part = {"kind": "answers", "pairs": answers} if answers else _wait_summary(names, summaries)
    return page(
        title,
        subtitle,
        [
            opening,
            *waits,
            _table(names, summaries, ROWS),
            _plot(title="Allocated", label="time", x_unit="moment", y_unit="share", names=names, series=busy, top=1),
            _plot(title="Jobs waiting", label="time", x_unit="moment", y_unit="number", names=names, series=queue),
            waits_plot(names, [[job.wait_s for job in jobs] for jobs in ended]),
            _plot(
                title="Bounded slowdown: cumulative fraction of jobs",
                label="",
                x_unit="number",
                y_unit="share",
                names=names,
                series=slowdowns,
                top=1,
                low=1,
            ),
            *_grids(names[:shown], schedules[:shown], ended[:shown]),
            *(_gantt_chart(name, jobs, processors) for name, jobs in zip(names[:shown], ended, strict=False) if jobs),
        ],
        notes,
        begin_unix_s,
    )


def waits_plot(names: list[str], waits_s: Iterable[list[float]]) -> Part:
    """Return a plot of the distribution of each run's waits."""
    return _plot(
        title="Wait time: cumulative fraction of jobs",
        label="wait",
        x_unit="seconds",
        y_unit="share",
        names=names,
        series=list(map(_quantiles, waits_s)),
        top=1,
        low=1,
    )


def _wait_summary(names: Sequence[str], summaries: Sequence[Summary]) -> Part:
    """Return the report's opening summary of wait times."""
    jobs = f"{summaries[0].jobs:,} jobs wait on {summaries[0].processors:,} processors"
    lines = []
    for name, summary in sorted(zip(names, summaries, strict=True), key=lambda pair: pair[1].mean_wait_s):
        waits = f"mean wait {format_wait(summary.mean_wait_s)}, 95th percentile {format_wait(summary.p95_wait_s)}"
        lines.append(f"{name}: {waits}, {summary.utilisation:.0%} allocated.")
    if len(names) == 1:
        question = f"How long do {jobs}?"
    else:
        question = f"Under which policy do {jobs} least?"
    return {"kind": "answers", "pairs": [[question, "\n".join(lines)]]}


PLACED_ROWS: Rows = {
    "allocated_fraction": ("allocated", "share", "max"),
    "allocated.gpu": ("GPU allocated", "share", "max"),
    "allocated.cpu": ("CPU allocated", "share", "max"),
    "allocated.memory": ("memory allocated", "share", "max"),
    "fragmented_fraction": ("free and fragmented", "share", "min"),
    "nodes_used": ("nodes used", "number", "min"),
    "refused": ("refused", "number", "min"),
}


def placement_report(runs: Sequence[Placed], title: str, notes: Sequence[str] = ()) -> str:
    """Return an HTML report that compares placement policies on the same arrivals. A policy can have many seeds."""
    by_policy: dict[str, list[Placed]] = {}
    for run in runs:
        by_policy.setdefault(run.policy, []).append(run)
    names = list(by_policy)
    runs = [seeds[0] for seeds in by_policy.values()]
    subtitle = f"{runs[0].pods:,} arrivals on {len(runs[0].fill):,} nodes. The charts show seed {runs[0].seed}."
    curves = [run.curve for run in runs]
    heats = []
    for run in runs:
        if run.mean_fill:
            heats.append(_heat_map(f"Mean allocation per node ({run.policy})", run.mean_fill))
        else:
            heats.append(_heat_map(f"Final allocation per node ({run.policy})", run.fill))
    axis, unit = ("time", "seconds") if runs[0].timed else ("total demand, relative to capacity", "share")
    plot = _plot(
        title="Allocation as tasks arrive", label=axis, x_unit=unit, y_unit="share", names=names, series=curves, top=1
    )
    means = [{field: fmean(map(attrgetter(field), seeds)) for field in PLACED_ROWS} for seeds in by_policy.values()]
    table = _table(names, means, PLACED_ROWS, itemgetter)
    return page(title, subtitle, [_placement_summary(by_policy), table, plot, *heats], notes)


def _placement_summary(by_policy: Mapping[str, Sequence[Placed]]) -> Part:
    shares = {policy: [run.allocated_fraction for run in runs] for policy, runs in by_policy.items()}
    lines = []
    for policy, values in sorted(shares.items(), key=lambda pair: -fmean(pair[1])):
        spread = f" on average, and {min(values):.1%} to {max(values):.1%} in {len(values)} seeds" if values[1:] else ""
        lines.append(f"{policy} allocates {fmean(values):.1%}{spread}.")
    question = "Which policy allocates the most?" if lines[1:] else "How much of the nodes can be allocated?"
    return {"kind": "answers", "pairs": [[question, "\n".join(lines)]]}


OVERCOMMIT_ROWS: Rows = {
    "refused": ("refused", "number", "min"),
    "oom_kills": ("OOM kills", "number", "min"),
    "cpu_short": ("unmet CPU demand", "share", "min"),
    "cpu_over": ("time with a CPU shortage", "share", "min"),
    "evicted": ("evicted before memory ran out", "number", "min"),
    "cpu_used": ("CPU used, mean", "share", "max"),
    "cpu_committed": ("CPU committed, mean", "share", ""),
    "memory_used": ("memory used, mean", "share", "max"),
    "memory_committed": ("memory committed, mean", "share", ""),
    "memory_committed_peak": ("memory committed, peak", "share", ""),
    "outages": ("node failures", "number", ""),
    "lost": ("tasks lost to node failures", "number", "min"),
    "restarted": ("tasks restarted", "number", ""),
    "away_s": ("task downtime before restarts", "seconds", "min"),
    "waiting": ("tasks still waiting to restart", "number", "min"),
    "nodes_used": ("nodes used", "number", "min"),
}


def overcommit_report(runs: Sequence[Overcommitted], title: str, notes: Sequence[str] = ()) -> str:
    """Return an HTML report that compares policies and overcommit ratios on the same tasks."""
    names = [
        f"{run.policy}, {_ratio_text('CPU', run.ratios.cpu)}, {_ratio_text('memory', run.ratios.memory)}"
        for run in runs
    ]
    table = _table(names, runs, OVERCOMMIT_ROWS)
    parts = {
        "cpu_committed": "CPU committed",
        "cpu_used": "CPU used",
        "memory_committed": "Memory committed",
        "memory_used": "Memory used",
    }
    plots = []
    for field, text in parts.items():
        curves = [[(point.time_s, getattr(point, field)) for point in run.curve] for run in runs]
        plots.append(_plot(title=text, label="time", x_unit="seconds", y_unit="share", names=names, series=curves))
    heats = []
    for name, run in zip(names, runs, strict=True):
        cells = [(_use_text(node), node.memory_used) for node in run.nodes]
        heats.append(_heat_map(f"Mean memory usage per node ({name})", cells))
    return page(
        title,
        f"{runs[0].tasks:,} tasks; percentages are relative to node capacity",
        [_overcommit_summary(names, runs), table, *plots, *heats],
        notes,
    )


def _overcommit_summary(names: Sequence[str], runs: Sequence[Overcommitted]) -> Part:
    lines = [
        f"{name}: {run.nodes_used:,} nodes used, {run.refused:,} tasks refused, {run.oom_kills + run.evicted:,} killed "
        f"or evicted, and {run.cpu_short:.1%} of the CPU demand unmet."
        for name, run in sorted(zip(names, runs, strict=True), key=lambda pair: (pair[1].refused, pair[1].nodes_used))
    ]
    question = "Which ratio runs the most tasks on the fewest nodes, and at what cost?"
    return {"kind": "answers", "pairs": [[question, "\n".join(lines)]]}


def _ratio_text(resource: str, ratio: Amount) -> str:
    if isinstance(ratio, str):
        return f"{resource} {ratio}"
    return f"{resource} x {ratio:g}"


def _use_text(node: NodeUse) -> str:
    killed = f"\nOOM kills: {node.oom_kills}" if node.oom_kills else ""
    committed = f"committed: CPU {node.cpu_committed:.0%}, memory {node.memory_committed:.0%}"
    return f"{node.name}\nused: CPU {node.cpu_used:.0%}, memory {node.memory_used:.0%}\n{committed}{killed}"


def _heat_map(title: str, cells: Sequence[tuple[str, float]]) -> Part:
    """Return a heat map with one cell per node, each with a tooltip."""
    shown = [
        (text if "\n" in text else f"{text}: {share:.0%}", round(min(1.0, share), 3))
        for text, share in cells[:NODES_SHOWN]
    ]
    if len(cells) > NODES_SHOWN:
        truncation_note = f" Showing the first {NODES_SHOWN:,} of {len(cells):,} nodes."
    else:
        truncation_note = ""
    return {"kind": "heat", "title": title, "text": f"Darker cells are fuller.{truncation_note}", "cells": shown}


def _grids(names: list[str], schedules: Sequence[Schedule], ended: Sequence[list[Outcome]]) -> Iterable[Part]:
    for name, schedule, jobs in zip(names, schedules, ended, strict=True):
        grid: Grid | None
        if schedule.ran:
            grid = busy_nodes(schedule.ran, schedule.processors)
            noun = "node"
            caption = ""
        else:
            grid = busy_processors(jobs, schedule.processors)
            noun = "processor"
            caption = "Each job is drawn on the lowest-numbered processors that were free when it started."
        if grid is not None:
            yield {
                "kind": "grid",
                "title": f"Allocation per {noun} over time ({name})",
                "text": caption,
                "noun": noun,
                "start": grid.start_s,
                "end": grid.end_s,
                "edges": grid.edges,
                "shares": grid.shares,
            }


def _name(schedule: Schedule) -> str:
    if not schedule.clairvoyant:
        return schedule.policy
    return f"{schedule.policy}, clairvoyant"


def _table(names: list[str], runs: Sequence[object], fields: Rows, getter: Callable[[str], Any] = attrgetter) -> Part:
    rows = [
        {"name": text, "values": list(map(getter(field), runs)), "unit": unit, "better": better}
        for field, (text, unit, better) in fields.items()
    ]
    return {"kind": "table", "title": "Results", "columns": ["", *names], "rows": rows}


def _plot(
    title: str,
    label: str,
    x_unit: str,
    y_unit: str,
    names: list[str],
    series: Sequence[Sequence[tuple[float, float]]],
    top: float = 0,
    low: float = 0,
) -> Part:
    return {
        "kind": "plot",
        "title": title,
        "steps": True,
        "x": {"label": label, "unit": x_unit, "log": low > 0, "low": low},
        "y": {"unit": y_unit, "top": top},
        "series": [{"name": name, "points": points} for name, points in zip(names, series, strict=True)],
    }


def _quantiles(values: list[float]) -> list[tuple[float, float]]:
    """Return points of the empirical distribution function, as (value, cumulative fraction), at `QUANTILES` steps."""
    values.sort()
    count = len(values)
    if values:
        indexes = sorted({(count - 1) * step // QUANTILES for step in range(QUANTILES + 1)})
    else:
        indexes = []
    return [(values[index], (index + 1) / count) for index in indexes]


def _gantt_chart(name: str, jobs: list[Outcome], processors: int) -> Part:
    """Return a Gantt chart of the processor allocations around the job with the longest wait."""
    worst = max(range(len(jobs)), key=lambda index: jobs[index].wait_s)
    nearby_jobs = jobs[max(0, worst - CHART_JOBS // 2) : worst + CHART_JOBS // 2]
    start = min(job.submit_s for job in nearby_jobs)
    end = max(job.end_s for job in nearby_jobs)
    overlapping = [job for job in jobs if job.start_s < end and job.end_s > start]
    overlapping.sort(key=lambda job: (job.start_s, job.id))
    shown = overlapping[: 4 * CHART_JOBS]
    end = min(end, max(job.end_s for job in shown))
    bars = [bar for job, pieces in assign_processors(shown, processors) for bar in _bars(job, pieces)]
    text = "The period around the job with the longest wait."
    return {
        "kind": "gantt",
        "title": f"Job placement ({name})",
        "text": text,
        "start": start,
        "end": end,
        "height": processors,
        "bars": bars,
    }


def _bars(job: Outcome, pieces: list[tuple[int, int]]) -> list[tuple[Any, ...]]:
    times = f"{job.run_s} s of {job.estimate_s} s\nwaited {job.wait_s} s"
    text = f"job {job.id}, user {job.user}\n{job.need} processors, {times}"
    return [(job.id, job.start_s, job.end_s, low, high - low, text) for low, high in pieces]
