"""Present the comparison of two clusters as sentences, tables, a JSON document and an HTML page."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from scheduler.model.formatting import pluralize
from sim.planning.compare import (
    GROUP_KINDS,
    MEASURES,
    OWNER_KINDS,
    Change,
    ClusterComparison,
    GroupChange,
    GroupLoss,
    common_waits,
)
from sim.replay.workload import Workload
from sim.results.lost_work import OVER_LIMIT
from sim.results.measures import format_wait
from sim.results.report import Part, page, waits_plot
from sim.results.validation import NOT_RUN_GOOD_MAX, UNRELIABLE

LEADERS = {"user": 3, "account": 2, "partition": 2, "size": 2}
"""The number of groups of each kind that the summary shows among the gains, and again among the losses."""
EXAMPLES = 3
ROWS_MAX = 500
WITHIN_NOISE = "within noise"
_FIGURES: dict[str, tuple[str, Callable[[float], str]]] = {
    "mean_wait_s": ("mean wait", format_wait),
    "mean_finish_s": ("mean time to finish", format_wait),
    "p50_wait_s": ("median wait", format_wait),
    "p95_wait_s": ("95th percentile wait", format_wait),
    "utilisation": ("utilisation", "{:.1%}".format),
    "jobs_rejected": ("jobs rejected", "{:,.0f}".format),
    "jobs_preempted": ("jobs preempted", "{:,.0f}".format),
}
_SLEEP_MEASURES = ("host_hours_saved", "idle_time_asleep", "host_time_asleep")
_CHANGE_COLUMNS = ("before", "after", "change", "noise", "result")


class Table(NamedTuple):
    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[str]]


def question(comparison: ClusterComparison) -> str:
    return f"What would change with {comparison.change}?"


def headline(comparison: ClusterComparison) -> str:
    """Return the answer, with everything that could reverse it."""
    gaps = comparison.not_simulated
    lost = comparison.lost
    loss = lost.sentences() if lost.is_material else []
    result = " ".join([*_doubts(comparison), *loss, _describe_result(comparison)])
    result += "".join(f" This assumes that {assumption}." for assumption in comparison.assumptions)
    if not gaps:
        return result
    names = "; ".join(gaps[:EXAMPLES])
    if len(gaps) > EXAMPLES:
        names += f"; and {len(gaps) - EXAMPLES} more, which --json lists"
    if comparison.before == comparison.after:
        return f"The effect is unknown, because these changes were not simulated: {names}."
    return f"The result is incomplete, because these changes were not simulated: {names}. {result}"


def _doubts(comparison: ClusterComparison) -> list[str]:
    """Return a sentence if the replay of the recorded cluster contradicts the history."""
    not_run = comparison.before.not_run
    jobs = len(comparison.workload)
    validation = comparison.validation
    if len(not_run) > NOT_RUN_GOOD_MAX * jobs:
        ((reason, _),) = Counter(not_run.values()).most_common(1)
        cause = f"{len(not_run):,} of the {_count(jobs)} do not run even before the change ({reason.removesuffix('.')})"
    elif validation.verdict == UNRELIABLE:
        cause = (
            f"the replay does not reproduce the recorded mean wait of {format_wait(validation.recorded_mean_wait_s)}"
        )
    else:
        return []
    return [f"The result is unreliable, because {cause}."]


def _describe_figure(label: str, change: Change, formatter: Callable[[float], str] = format_wait) -> str:
    before = formatter(change.before)
    after = formatter(change.after)
    if change.is_clear:
        return f"{label} {'falls' if change.difference < 0 else 'rises'} from {before} to {after}"
    return f"{label} does not change clearly ({before} before, {after} after)"


def _describe_result(comparison: ClusterComparison) -> str:
    if not comparison.before.waits_s.keys() & comparison.after.waits_s.keys():
        return "No job runs on both sides, so their waits cannot be compared."
    figures = comparison.figures
    sentence = _describe_figure("The mean wait", figures["mean_wait_s"])
    if comparison.changes_run_times:
        sentence = _describe_figure("The mean time from submission to finish", figures["mean_finish_s"])
        sentence += _describe_figure(". The mean wait", figures["mean_wait_s"])
    if comparison.newly_rejected:
        sentence += f", and {_count(len(comparison.newly_rejected))} would no longer run"
    if comparison.newly_killed:
        sentence += f", and preemption would kill {_count(len(comparison.newly_killed))}"
    for name, measure in MEASURES.items():
        if figures[name].is_clear and name not in _SLEEP_MEASURES:
            sentence += _describe_figure(f". The {measure.label}", figures[name], measure.format)
    hours, _, share = (figures[name] for name in _SLEEP_MEASURES)
    if comparison.sleeps:
        period = format_wait(comparison.workload.submit_s[-1] - comparison.workload.submit_s[0])
        sentence += f". Hosts sleep for {hours.after:,.0f} h, which is {share.after:.1%} of all host time in {period}"
        sentence += f", instead of {share.before:.1%}" if hours.before else ""
    return f"{sentence}."


def method(comparison: ClusterComparison) -> str:
    return (
        f"The {comparison.engine.name} replayed {_count(len(comparison.workload))} {comparison.runs} times on each "
        f"side, with arrivals delayed by up to {format_wait(comparison.delay_s)}."
    )


def summary_tables(comparison: ClusterComparison) -> list[Table]:
    """Return the overall figures, and the groups that gain and lose most. The latter tables can be empty."""
    rows = [[label, *_cells(comparison.figures[name], formatter)] for name, (label, formatter) in _FIGURES.items()]
    for name, measure in MEASURES.items():
        change = comparison.figures[name]
        if change.before or change.after:
            rows.append([measure.label, *_cells(change, measure.format)])
    label, figure = _group_figure(comparison)
    clear = [group for group in comparison.groups if figure(group).is_clear]
    losers = {(loss.kind, loss.name) for loss in comparison.losses}
    gains = [group for group in clear if figure(group).difference < 0 and (group.kind, group.name) not in losers]
    losses = [group for group in reversed(clear) if figure(group).difference > 0]
    tables = [Table("Overall", ("", *_CHANGE_COLUMNS), rows)]
    if comparison.losses:
        tables.append(_lost_jobs_table(comparison.losses))
    return [
        *tables,
        _leaders_table(f"Largest gains in {label}", gains, figure),
        _leaders_table(f"Largest losses in {label}", losses, figure),
    ]


def _group_figure(comparison: ClusterComparison) -> tuple[str, Callable[[GroupChange], Change]]:
    """Return the label and the figure by which groups gain or lose."""
    if comparison.changes_run_times:
        return "mean time to finish", lambda group: group.finish_s
    return "mean wait", lambda group: group.wait_s


def _lost_jobs_table(losses: Sequence[GroupLoss]) -> Table:
    rows = []
    for kind, count in LEADERS.items():
        for loss in [loss for loss in losses if loss.kind == kind][:count]:
            rows.append([f"{kind} {loss.name}", f"{loss.jobs:,}", f"{loss.unfinished:+,}", f"{loss.preempted:+,}"])
    return Table("Largest losses of jobs", ("", "jobs", "rejected or killed", "preempted"), rows)


def affected_jobs(comparison: ClusterComparison) -> list[str]:
    """Return sentences about the jobs that the second cluster rejects, accepts or preempts."""
    work = comparison.workload
    lines = _by_reason(work, "Newly rejected", comparison.newly_rejected)
    lines += _by_reason(work, "Newly killed", comparison.newly_killed)
    late = [
        job for job, why in comparison.after.lost.items() if why == OVER_LIMIT and job not in comparison.before.lost
    ]
    if late:
        lines.append(f"Newly over their time limits: {_describe_jobs(work, late)}.")
    lines += _by_reason(work, "No longer rejected or killed", comparison.newly_accepted)
    preempted = list(comparison.after.preempted)
    if preempted:
        lines.append(f"Preempted in the run without delays: {_describe_jobs(work, preempted)}.")
    return lines


def comparison_document(comparison: ClusterComparison) -> dict[str, Any]:
    work = comparison.workload
    groups: dict[str, list[dict[str, Any]]] = {f"{kind}s": [] for kind in GROUP_KINDS}
    for group in comparison.groups:
        entry = {"name": group.name, "jobs": group.jobs, "mean_wait_s": _change_document(group.wait_s)}
        groups[f"{group.kind}s"].append(entry | {"mean_finish_s": _change_document(group.finish_s)})
    return {
        "question": question(comparison),
        "headline": headline(comparison),
        "engine": comparison.engine.name,
        "jobs": len(work),
        "runs": comparison.runs,
        "delay_s": comparison.delay_s,
        "figures": {name: _change_document(change) for name, change in comparison.figures.items()},
        **groups,
        "newly_rejected": _job_documents(work, "reason", comparison.newly_rejected),
        "newly_killed": _job_documents(work, "reason", comparison.newly_killed),
        "lost_work": comparison.lost._asdict(),
        "job_losses": [loss._asdict() for loss in comparison.losses],
        "not_simulated": list(comparison.not_simulated),
        "newly_accepted": _job_documents(work, "reason", comparison.newly_accepted),
        "preempted": _job_documents(work, "times", comparison.after.preempted),
        "validation": comparison.validation.document(),
    }


def comparison_report(comparison: ClusterComparison, before: str, after: str, notes: Sequence[str]) -> str:
    """Return the HTML page. `before` and `after` are the names of the clusters."""
    work = comparison.workload
    figure = comparison.figures["mean_finish_s" if comparison.changes_run_times else "mean_wait_s"]
    is_worse = bool(comparison.lost.jobs) or (figure.is_clear and figure.difference > 0)
    text = "\n".join(affected_jobs(comparison))
    *overall, gains, losses = map(_part, summary_tables(comparison))
    parts: list[Part] = [
        {
            "kind": "headline",
            "title": headline(comparison),
            "text": text,
            "warning": is_worse or bool(comparison.not_simulated or comparison.assumptions or _doubts(comparison)),
        },
        *overall,
        {"kind": "tables", "parts": [gains, losses]},
        {"kind": "answers", "pairs": [("Reliability", f"{method(comparison)}\n{comparison.validation.describe()}")]},
        waits_plot(["before", "after"], common_waits(range(len(work)), comparison.before, comparison.after)),
    ]
    parts += [_part(table) for table in _detail_tables(comparison) if table.rows]
    return page(question(comparison), f"History: {work.name}. Before: {before}. After: {after}.", parts, notes)


def _detail_tables(comparison: ClusterComparison) -> list[Table]:
    label, figure = _group_figure(comparison)
    tables = []
    for kind in reversed(GROUP_KINDS):
        groups = [group for group in comparison.groups if group.kind == kind]
        groups.sort(key=lambda group: -abs(figure(group).difference))
        rows = [[group.name, f"{group.jobs:,}", *_cells(figure(group), format_wait)] for group in groups]
        tables.append(Table(f"{label.capitalize()} by {kind}", (kind, "jobs", *_CHANGE_COLUMNS), rows))
    job_lists: list[tuple[str, str, Mapping[int, object]]] = [
        ("Newly rejected or killed jobs", "reason", comparison.newly_unfinished),
        ("Jobs preempted after the change", "times", comparison.after.preempted),
    ]
    for title, field, values in job_lists:
        columns = (field, "id", *OWNER_KINDS)
        jobs = _job_documents(comparison.workload, field, values)
        tables.append(Table(title, columns, [[str(job[column]) for column in columns] for job in jobs]))
    return tables


def _part(table: Table) -> Part:
    rows = [{"name": name, "values": cells, "faint": WITHIN_NOISE in cells} for name, *cells in table.rows[:ROWS_MAX]]
    part: Part = {"kind": "table", "title": table.title, "columns": table.columns, "rows": rows}
    if not rows:
        part |= {"text": "None exceeds the noise.", "columns": []}
    elif len(table.rows) > ROWS_MAX:
        part["text"] = f"These are the first {ROWS_MAX} of {len(table.rows):,} rows. --json lists all."
    return part


def _leaders_table(title: str, groups: Sequence[GroupChange], figure: Callable[[GroupChange], Change]) -> Table:
    rows = []
    for kind, count in LEADERS.items():
        for group in [group for group in groups if group.kind == kind][:count]:
            *cells, _ = _cells(figure(group), format_wait)
            rows.append([f"{kind} {group.name}", f"{group.jobs:,}", *cells])
    return Table(title, ("", "jobs", *_CHANGE_COLUMNS[:-1]), rows)


def _cells(change: Change, formatter: Callable[[float], str]) -> list[str]:
    if not change.difference:
        result = "same"
    elif not change.is_clear:
        result = WITHIN_NOISE
    else:
        result = "lower" if change.difference < 0 else "higher"
    difference = ("-" if change.difference < 0 else "+") + formatter(abs(change.difference))
    return [formatter(change.before), formatter(change.after), difference, formatter(change.noise), result]


def _by_reason(work: Workload, title: str, reasons: Mapping[int, str]) -> list[str]:
    ranked = Counter(reasons.values()).most_common()
    if not ranked:
        return []
    reason, _ = ranked[0]
    label = "Reason" if len(ranked) == 1 else "Most frequent reason"
    return [f"{title}: {_describe_jobs(work, list(reasons))}.", f"  {label}: {reason.removesuffix('.')}."]


def _describe_jobs(work: Workload, jobs: Sequence[int]) -> str:
    owners = Counter(work.details_of(job).user for job in jobs)
    users = ", ".join(f"{count:,} of {user}" for user, count in owners.most_common(EXAMPLES))
    if len(owners) > EXAMPLES:
        users += " and others"
    ids = ", ".join(str(work.ids[job]) for job in sorted(jobs)[:EXAMPLES])
    return f"{_count(len(jobs))} ({users}), first IDs {ids}"


def _count(jobs: int) -> str:
    return f"{jobs:,} {pluralize('job', jobs)}"


def _change_document(change: Change) -> dict[str, Any]:
    return {**change._asdict(), "within_noise": not change.is_clear}


def _job_documents(work: Workload, field: str, values: Mapping[int, object]) -> list[dict[str, object]]:
    documents = []
    for job in sorted(values):
        groups = {kind: getattr(work.details_of(job), kind) for kind in OWNER_KINDS}
        documents.append({"id": work.ids[job], **groups, field: values[job]})
    return documents
