"""Present the comparison of two clusters as tables, a JSON document and an HTML page."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import Any, NamedTuple

from sim.planning.compare import (
    GROUP_KINDS,
    MEASURES,
    OWNER_KINDS,
    Change,
    ClusterComparison,
    GroupChange,
    GroupLoss,
    common_waits,
    longest_delay_s,
)
from sim.planning.loads import GPUS, HIGH_LOAD, Demand
from sim.planning.scenario import Scenario
from sim.planning.verdict import Verdict, count_jobs, verdict_of
from sim.planning.waste import ALL, Use, Waste, waste_of
from sim.replay.workload import Workload
from sim.results.groups import ALL_JOBS
from sim.results.lost_work import OVER_LIMIT
from sim.results.measures import format_wait
from sim.results.report import WITHIN_NOISE, Part, page, text_table, waits_plot

LEADERS = {"user": 3, "account": 2, "partition": 2, "size": 2}
"""The number of groups of each kind that the summary shows among the gains, and again among the losses."""
EXAMPLES = 3
ROWS_MAX = 500
_FIGURES: dict[str, tuple[str, Callable[[float], str]]] = {
    "mean_wait_s": ("mean wait", format_wait),
    "mean_finish_s": ("mean time to finish", format_wait),
    "p50_wait_s": ("median wait", format_wait),
    "p95_wait_s": ("95th percentile wait", format_wait),
    "utilisation": ("cores allocated", "{:.1%}".format),
    "jobs_rejected": ("jobs rejected", "{:,.0f}".format),
    "jobs_preempted": ("jobs preempted", "{:,.0f}".format),
}
_GROUP_FIGURES = {"mean_wait_s": "mean", "p95_wait_s": "95th percentile"}
CHANGE_COLUMNS = ("before", "after", "change", "noise", "result")


class Table(NamedTuple):
    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[str]]


class Advice(NamedTuple):
    """The result of `compare` or of one of its forms, for the terminal, for JSON and for an HTML page."""

    comparison: ClusterComparison
    """The comparison that the verdict is about."""
    question: str
    verdict: Verdict
    lines: Sequence[str]
    """The terminal's text before the tables."""
    tables: Sequence[Table]
    document: dict[str, Any]
    sides: str = ""

    def page(self, notes: Sequence[str]) -> str:
        comparison = self.comparison
        work = comparison.workload
        figure = comparison.figures["mean_finish_s" if comparison.changes_run_times else "mean_wait_s"]
        is_worse = bool(comparison.lost.jobs) or (figure.is_clear and figure.difference > 0)
        is_warning = is_worse or bool(self.verdict.warnings or comparison.future.overcommit_assumption)
        text = "\n".join(affected_jobs(comparison))
        waste = map(Table._make, waste_of(comparison.past).tables())
        reliability = f"{method(comparison)}\n{comparison.validation.describe()}"
        parts: list[Part] = [
            {"kind": "headline", "title": self.verdict.text, "text": text, "warning": is_warning},
            *map(table_part, [*self.tables, *(table for table in waste if table not in self.tables)]),
            {"kind": "answers", "pairs": [("Reliability", reliability)]},
            waits_plot(["before", "after"], common_waits(range(len(work)), comparison.before, comparison.after)),
            *(table_part(table) for table in _detail_tables(comparison) if table.rows),
        ]
        return page(self.question, f"History: {work.name}. {self.sides}".strip(), parts, notes)


def comparison_advice(comparison: ClusterComparison, before: str, after: str) -> Advice:
    """Return the effect of one change. `before` and `after` are the names of the clusters."""
    question = f"What would change with {comparison.change}?"
    verdict = verdict_of(comparison)
    lines = [f"Before: {before}\nAfter:  {after}\n", f"{question} {verdict.text}", *affected_jobs(comparison)]
    loads = _loads(comparison)
    document = {"question": question, **comparison_document(comparison), "load": loads}
    overall, *groups = summary_tables(comparison)
    tables = [overall, *_partition_tables(comparison, loads), *groups]
    return Advice(comparison, question, verdict, lines, tables, document, f"Before: {before}. After: {after}.")


def status_advice(comparison: ClusterComparison, name: str) -> Advice:
    """Return the waits, loads and waste of a cluster that is compared with itself."""
    question = "Is the cluster short of resources, or are they wasted?"
    loads = _loads(comparison)
    waste = waste_of(comparison.past)
    answer = waste.sentences() or ["The history has no measured usage, so the waste is unknown."]
    if top := max(loads, key=lambda load: load["before"], default=None):
        answer.insert(0, f"The highest load is {top['before']:.0%} ({top['label']}). {_shortage(top, waste)}")
    verdict = verdict_of(comparison)._replace(answer=answer)
    groups = {ALL_JOBS: comparison.figures, **comparison.partitions}
    rows = [
        [group.label, *(format_wait(waits[key].before) for key in _GROUP_FIGURES)] for group, waits in groups.items()
    ]
    tables = [Table("Waits", ("", "mean", "95th percentile"), rows)]
    if loads:
        tables.append(
            Table("Load", ("", "of the capacity"), [[load["label"], f"{load['before']:.0%}"] for load in loads])
        )
    tables += map(Table._make, waste.tables())
    document = {"question": question, **comparison_document(comparison), "load": loads}
    return Advice(comparison, question, verdict, [f"Cluster: {name}\n", f"{question} {verdict.text}"], tables, document)


def _shortage(load: Mapping[str, Any], waste: Waste) -> str:
    if load["before"] < HIGH_LOAD:
        return "The capacity suffices on average, so long waits come from bursts or limits."
    uses = waste.groups.get(("partition", load["partition"]) if load["partition"] else ALL, {})
    share = uses.get("gpu" if load["resource"] == GPUS else load["resource"], Use()).utilisation
    if share is None:
        return "That is a shortage, but the history does not show whether waste causes it."
    if share * load["before"] < HIGH_LOAD:
        return f"Waste causes this shortage, because without it the load would be {share * load['before']:.0%}."
    return "That is a real shortage."


def _loads(comparison: ClusterComparison) -> list[dict[str, Any]]:
    """Return the load of each partition and resource on both sides. It is None where a side has no such demand."""
    loads: dict[tuple[str, ...], dict[str, Any]] = {}
    for side, scenario in (("before", comparison.past), ("after", comparison.future)):
        for load in Demand(scenario, last_period_s=inf).loads(scenario, growth={}):
            label = f"{load.label} in partition {load.partition}" if load.partition else f"all {load.label}"
            names = {"label": label, "partition": load.partition, "resource": load.resource, "model": load.model}
            loads.setdefault(load.key, {**names, "before": None, "after": None})[side] = load.share
    return [load for load in loads.values() if load["partition"]] or list(loads.values())


def _partition_tables(comparison: ClusterComparison, loads: Sequence[dict[str, Any]]) -> list[Table]:
    waits = [
        [f"{group.label}, {label}", *change_cells(figures[name], format_wait)]
        for group, figures in comparison.partitions.items()
        for name, label in _GROUP_FIGURES.items()
    ]
    shares = [
        [load["label"], *("-" if load[side] is None else f"{load[side]:.0%}" for side in ("before", "after"))]
        for load in loads
    ]
    tables = Table("Waits", ("", *CHANGE_COLUMNS), waits), Table("Load", ("", "before", "after"), shares)
    return [table for table in tables if table.rows]


def method(comparison: ClusterComparison) -> str:
    work = comparison.workload
    if len(comparison.pairs) == 1:
        return f"The {comparison.engine.name} replayed {count_jobs(len(work))} once for each row."
    return (
        f"The {comparison.engine.name} replayed {count_jobs(len(work))} {len(comparison.pairs)} times on each "
        f"side, with arrivals delayed by up to {format_wait(longest_delay_s(work))}."
    )


def describe_size(scenario: Scenario) -> str:
    """Return the physical capacity that batch jobs may use."""
    specs = scenario.cluster.specs if scenario.cluster else []
    cores = scenario.processors * 1000 / scenario.config.cpu_ratio_permille
    gib = sum(spec.memory_mib for spec in specs) / 1024 * 1000 / scenario.config.memory_ratio_permille
    gpus = sum(spec.gpus for spec in specs)
    return f"nodes: {len(specs):,}, cores: {cores:,.0f}, memory: {gib:,.0f} GiB, GPUs: {gpus:,}"


def summary_tables(comparison: ClusterComparison) -> list[Table]:
    """Return the overall figures, and the groups that gain and lose most. The latter tables can be empty."""
    rows = [
        [label, *change_cells(comparison.figures[name], formatter)] for name, (label, formatter) in _FIGURES.items()
    ]
    if of_all := comparison.figures.get("mean_wait_of_all_s"):
        rows.insert(0, ["mean wait with added jobs", *change_cells(of_all, format_wait)])
    for name, measure in MEASURES.items():
        change = comparison.figures[name]
        if change.before or change.after:
            rows.append([measure.label, *change_cells(change, measure.format)])
    label, figure = _group_figure(comparison)
    clear = [group for group in comparison.groups if figure(group).is_clear]
    losers = {(loss.kind, loss.name) for loss in comparison.losses}
    gains = [group for group in clear if figure(group).difference < 0 and (group.kind, group.name) not in losers]
    losses = [group for group in reversed(clear) if figure(group).difference > 0]
    tables = [Table("Overall", ("", *CHANGE_COLUMNS), rows)]
    if comparison.losses:
        tables.append(_lost_jobs_table(comparison.losses))
    return [
        *tables,
        _leaders_table(f"Largest gains in {label}", gains, figure),
        _leaders_table(f"Largest losses in {label}", losses, figure),
    ]


def _group_figure(comparison: ClusterComparison) -> tuple[str, Callable[[GroupChange], Change]]:
    return "mean time to finish" if comparison.changes_run_times else "mean wait", comparison.figure_of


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
        "engine": comparison.engine.name,
        "jobs": len(work),
        "runs": len(comparison.pairs),
        "delay_s": longest_delay_s(work),
        "figures": {name: _change_document(change) for name, change in comparison.figures.items()},
        **groups,
        "groups": {
            group.key: {name: _change_document(change) for name, change in figures.items()}
            for group, figures in comparison.partitions.items()
        },
        "newly_rejected": _job_documents(work, "reason", comparison.newly_rejected),
        "newly_killed": _job_documents(work, "reason", comparison.newly_killed),
        "lost_work": comparison.lost._asdict(),
        "job_losses": [loss._asdict() for loss in comparison.losses],
        "not_simulated": list(comparison.not_simulated),
        "newly_accepted": _job_documents(work, "reason", comparison.newly_accepted),
        "preempted": _job_documents(work, "times", comparison.after.preempted),
        "validation": comparison.validation.document(),
    }


def _detail_tables(comparison: ClusterComparison) -> list[Table]:
    label, figure = _group_figure(comparison)
    tables = []
    for kind in reversed(GROUP_KINDS):
        groups = [group for group in comparison.groups if group.kind == kind]
        groups.sort(key=lambda group: -abs(figure(group).difference))
        rows = [[group.name, f"{group.jobs:,}", *change_cells(figure(group), format_wait)] for group in groups]
        tables.append(Table(f"{label.capitalize()} by {kind}", (kind, "jobs", *CHANGE_COLUMNS), rows))
    job_lists: list[tuple[str, str, Mapping[int, object]]] = [
        ("Newly rejected or killed jobs", "reason", comparison.newly_unfinished),
        ("Jobs preempted after the change", "times", comparison.after.preempted),
    ]
    for title, field, values in job_lists:
        columns = (field, "id", *OWNER_KINDS)
        jobs = _job_documents(comparison.workload, field, values)
        tables.append(Table(title, columns, [[str(job[column]) for column in columns] for job in jobs]))
    return tables


def table_part(table: Table) -> Part:
    excess = f"These are the first {ROWS_MAX} of {len(table.rows):,} rows. --json lists all."
    text = excess if len(table.rows) > ROWS_MAX else "" if table.rows else "None exceeds the noise."
    return text_table(table.title, table.columns if table.rows else [], table.rows[:ROWS_MAX], text)


def _leaders_table(title: str, groups: Sequence[GroupChange], figure: Callable[[GroupChange], Change]) -> Table:
    rows = []
    for kind, count in LEADERS.items():
        for group in [group for group in groups if group.kind == kind][:count]:
            *cells, _ = change_cells(figure(group), format_wait)
            rows.append([f"{kind} {group.name}", f"{group.jobs:,}", *cells])
    return Table(title, ("", "jobs", *CHANGE_COLUMNS[:-1]), rows)


def change_cells(change: Change, formatter: Callable[[float], str]) -> list[str]:
    if not change.difference:
        result = "same"
    elif not change.is_clear:
        result = "too few runs" if change.needs_runs else WITHIN_NOISE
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
    return f"{count_jobs(len(jobs))} ({users}), first IDs {ids}"


def _change_document(change: Change) -> dict[str, Any]:
    return {**change._asdict(), "within_noise": not change.is_clear}


def _job_documents(work: Workload, field: str, values: Mapping[int, object]) -> list[dict[str, object]]:
    documents = []
    for job in sorted(values):
        groups = {kind: getattr(work.details_of(job), kind) for kind in OWNER_KINDS}
        documents.append({"id": work.ids[job], **groups, field: values[job]})
    return documents
