"""Present the comparison of two clusters as sentences, tables, a JSON document and an HTML page."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from scheduler.model.formatting import pluralize
from sim.planning.compare import GROUP_KINDS, Change, ClusterComparison, GroupChange, GroupLoss, common_waits
from sim.replay.workload import Workload
from sim.results.measures import format_wait
from sim.results.report import Part, page, waits_plot

LEADERS = {"user": 3, "account": 2, "partition": 2}
"""The number of groups of each kind that the summary shows among the gains, and again among the losses."""
EXAMPLES = 3
ROWS_MAX = 500
WITHIN_NOISE = "within noise"
_FIGURES: dict[str, tuple[str, Callable[[float], str]]] = {
    "mean_wait_s": ("mean wait", format_wait),
    "p50_wait_s": ("median wait", format_wait),
    "p95_wait_s": ("95th percentile wait", format_wait),
    "utilisation": ("utilisation", "{:.1%}".format),
    "jobs_rejected": ("jobs rejected", "{:,.0f}".format),
    "jobs_preempted": ("jobs preempted", "{:,.0f}".format),
}
_CHANGE_COLUMNS = ("before", "after", "change", "noise", "result")


class Table(NamedTuple):
    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[str]]


def headline(comparison: ClusterComparison) -> str:
    gaps = comparison.not_simulated
    result = _describe_result(comparison)
    if not gaps:
        return result
    names = "; ".join(gaps[:EXAMPLES])
    if len(gaps) > EXAMPLES:
        names += f"; and {len(gaps) - EXAMPLES} more, which --json lists"
    if comparison.before == comparison.after:
        return f"The effect is unknown, because these changes were not simulated: {names}."
    return f"The result is incomplete, because these changes were not simulated: {names}. {result}"


def _describe_result(comparison: ClusterComparison) -> str:
    if not comparison.before.waits_s.keys() & comparison.after.waits_s.keys():
        return "No job runs on both sides, so their waits cannot be compared."
    wait = comparison.figures["mean_wait_s"]
    before = format_wait(wait.before)
    after = format_wait(wait.after)
    if wait.is_clear:
        sentence = f"The mean wait {'falls' if wait.difference < 0 else 'rises'} from {before} to {after}"
    else:
        sentence = f"The mean wait does not change clearly ({before} before, {after} after)"
    if comparison.newly_rejected:
        sentence += f", and {_count(len(comparison.newly_rejected))} would no longer run"
    if comparison.newly_killed:
        sentence += f", and preemption would kill {_count(len(comparison.newly_killed))}"
    return f"{sentence}."


def method(comparison: ClusterComparison) -> str:
    return (
        f"The {comparison.engine.name} replayed {_count(len(comparison.workload))} {comparison.runs} times on each "
        f"side, with arrivals delayed by up to {format_wait(comparison.delay_s)}."
    )


def summary_tables(comparison: ClusterComparison) -> list[Table]:
    """Return the overall figures, and the groups that gain and lose most. The latter tables can be empty."""
    rows = [[label, *_cells(comparison.figures[name], formatter)] for name, (label, formatter) in _FIGURES.items()]
    clear = [group for group in comparison.groups if group.wait_s.is_clear]
    losers = {(loss.kind, loss.name) for loss in comparison.losses}
    gains = [group for group in clear if group.wait_s.difference < 0 and (group.kind, group.name) not in losers]
    losses = [group for group in reversed(clear) if group.wait_s.difference > 0]
    tables = [Table("Overall", ("", *_CHANGE_COLUMNS), rows)]
    if comparison.losses:
        tables.append(_lost_jobs_table(comparison.losses))
    return [
        *tables,
        _leaders_table("Largest gains in mean wait", gains),
        _leaders_table("Largest losses in mean wait", losses),
    ]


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
        groups[f"{group.kind}s"].append(entry)
    return {
        "engine": comparison.engine.name,
        "jobs": len(work),
        "runs": comparison.runs,
        "delay_s": comparison.delay_s,
        "figures": {name: _change_document(change) for name, change in comparison.figures.items()},
        **groups,
        "newly_rejected": _job_documents(work, "reason", comparison.newly_rejected),
        "newly_killed": _job_documents(work, "reason", comparison.newly_killed),
        "job_losses": [loss._asdict() for loss in comparison.losses],
        "not_simulated": list(comparison.not_simulated),
        "newly_accepted": _job_documents(work, "reason", comparison.newly_accepted),
        "preempted": _job_documents(work, "times", comparison.after.preempted),
        "validation": comparison.validation.document(),
    }


def comparison_report(comparison: ClusterComparison, before: str, after: str, notes: Sequence[str]) -> str:
    """Return the HTML page. `before` and `after` are the names of the clusters."""
    work = comparison.workload
    wait = comparison.figures["mean_wait_s"]
    is_worse = bool(comparison.newly_unfinished) or (wait.is_clear and wait.difference > 0)
    text = "\n".join(affected_jobs(comparison))
    *overall, gains, losses = map(_part, summary_tables(comparison))
    parts: list[Part] = [
        {
            "kind": "headline",
            "title": headline(comparison),
            "text": text,
            "warning": is_worse or bool(comparison.not_simulated),
        },
        *overall,
        {"kind": "tables", "parts": [gains, losses]},
        {"kind": "answers", "pairs": [("Reliability", f"{method(comparison)}\n{comparison.validation.describe()}")]},
        waits_plot(["before", "after"], common_waits(range(len(work)), comparison.before, comparison.after)),
    ]
    parts += [_part(table) for table in _detail_tables(comparison) if table.rows]
    return page(f"Comparison on {work.name}", f"Before: {before}. After: {after}.", parts, notes)


def _detail_tables(comparison: ClusterComparison) -> list[Table]:
    tables = []
    for kind in reversed(GROUP_KINDS):
        groups = [group for group in comparison.groups if group.kind == kind]
        groups.sort(key=lambda group: -abs(group.wait_s.difference))
        rows = [[group.name, f"{group.jobs:,}", *_cells(group.wait_s, format_wait)] for group in groups]
        tables.append(Table(f"Mean wait by {kind}", (kind, "jobs", *_CHANGE_COLUMNS), rows))
    job_lists: list[tuple[str, str, Mapping[int, object]]] = [
        ("Newly rejected or killed jobs", "reason", comparison.newly_unfinished),
        ("Jobs preempted after the change", "times", comparison.after.preempted),
    ]
    for title, field, values in job_lists:
        columns = (field, "id", *GROUP_KINDS)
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


def _leaders_table(title: str, groups: Sequence[GroupChange]) -> Table:
    rows = []
    for kind, count in LEADERS.items():
        for group in [group for group in groups if group.kind == kind][:count]:
            *cells, _ = _cells(group.wait_s, format_wait)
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
        groups = {kind: getattr(work.details_of(job), kind) for kind in GROUP_KINDS}
        documents.append({"id": work.ids[job], **groups, field: values[job]})
    return documents
