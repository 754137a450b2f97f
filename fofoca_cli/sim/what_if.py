"""`fofoca sim what-if`: simulate a snapshot of the live cluster with and without changes, and compare the results."""

import dataclasses
import sys
from collections.abc import Sequence
from typing import Any

import click

from fofoca_cli import output
from fofoca_cli.sim import snapshot_client
from fofoca_cli.sim.changes import (
    KINDS,
    Changes,
    Study,
    begin_study,
    change_options,
    describe_changes,
    parse_addition,
    parse_nodes,
    read_node_type,
)
from fofoca_cli.sim.cluster_files import parse_files
from fofoca_cli.sim.inputs import json_option
from fofoca_cli.sim.period import Selection, selection_options
from fofoca_cli.sim.progress import watching
from fofoca_cli.sim.what_if_history import NODE_CHANGES, PastJobs, print_history, read_history, replay_history
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import INTERRUPTED, CommandError
from node.base.errors import InvalidValue
from node.base.notation.quantities import parse_duration
lazy from fofoca_cli.sim.loader import describe_live, load_nodes
lazy from node.api.schema.job_schema import read_submission
lazy from node.base.notation.toml_files import read_text
lazy from scheduler.model.formatting import abbreviate_list
lazy from scheduler.model.job import JobSpec
lazy from scheduler.text_encoding import BadText, check_json_depth
lazy from sim.planning import what_if as planning
lazy from sim.planning.cluster import NodeType
lazy from sim.planning.live_snapshot import Live, read_live
lazy from sim.planning.what_if import Addition, CommittedLoad, Comparison, Future, Wait
lazy from sim.planning.what_if import Changes as ForecastChanges
lazy from sim.text_files import Findings

JOB_FILE_BYTES_MAX = 64 << 20
SHOWN_MAX = 50
SOON_S = 10.0


@click.command("what-if", short_help="Forecast the effect of a change to the cluster.")
@click.option("--snapshot", "file", metavar="FILE.json", help="Snapshot to start from. [default: take a new one]")
@click.option("--drain", "drains", multiple=True, metavar="NODE[:TIME]",
              help="Drain a node. Services move immediately. Batch tasks are stopped after TIME, or else run to "
                   "completion.")  # fmt: skip
@change_options()
@click.option(
    "--node-type", "types", multiple=True, metavar="NAME:cpu=64,memory=256G", help="Define a node type for --add."
)
@click.option("--cluster", metavar="CLUSTER.toml", help="Cluster file that defines node types for --add.")
@click.option("--job", "job_files", multiple=True, metavar="FILE",
    help="Also submit the jobs in FILE: one job or a list, in the JSON format of POST /v1/jobs.")  # fmt: skip
@click.option("--owner", default="what-if", show_default=True, metavar="USER", help="Owner of the jobs in --job.")
@click.option("--horizon", default="7d", show_default=True, metavar="TIME", help="Maximum time to simulate.")
@click.option("--history", metavar="TRACE",
              help="Also replay past jobs with and without the changes, and validate the replay.")  # fmt: skip
@selection_options
@json_option
@connect.connection_options
def what_if(
    file: str | None,
    drains: tuple[str, ...],
    changes: Changes,
    selection: Selection,
    types: tuple[str, ...],
    cluster: str | None,
    job_files: tuple[str, ...],
    owner: str,
    horizon: str,
    as_json: bool,
    history: str | None,
) -> None:
    """Forecast the effect of changes by simulating a snapshot of the live cluster with and without them.

    The simulation runs the agents' real scheduler. The output shows which tasks cannot be rescheduled, when pending
    jobs would start, and how full the nodes would be. The live cluster is not modified.

    \b
    fofoca sim what-if --drain n3
    fofoca sim what-if --remove n2 --add 4xbig --node-type big:cpu=64,memory=256G --job JOBS.json
    fofoca sim snapshot -o live.json; fofoca sim what-if --snapshot live.json --overcommit 1:2
    """
    _check_options(changes, types, history, selection)
    if job_files and "submit-rule" in changes:
        raise CommandError("--submit-rule applies only to past jobs, not to those of --job. Remove one of the options.")
    node_types = {node_type.name: node_type for node_type in map(read_node_type, types)}
    snapshot = read_live(file) if file else snapshot_client.fetch_snapshot()
    study = begin_study(describe_live(snapshot, Findings(file or "live cluster")), changes)
    study.require_fixed_ratios()
    planned = _forecast_changes(study, drains)
    planned = dataclasses.replace(
        planned,
        add=tuple(_addition(text, snapshot, cluster, node_types) for text in changes.get("add", ())),
        jobs=tuple(spec for path in job_files for spec in _jobs(path)),
        owner=owner,
    )
    horizon_s = parse_duration(horizon, "--horizon")
    baseline = None if history is None else read_history(history, snapshot, selection)
    with watching("what if", round(horizon_s)) as watch:
        comparison = planning.what_if(snapshot, planned, horizon_s, lambda now_s, _end_s: watch(round(now_s), now_s))
    assumed = list(planning.list_assumptions(snapshot, planned))
    created = planned.settings.keys() - dict(study.recorded.settings).keys()
    assumed += [f"--set creates {name}, which did not exist" for name in sorted(created)]
    for text in assumed:
        hint = "; set --owner to change this" if text.startswith("the new jobs") else ""
        print(f"assumed: {text}{hint}", file=sys.stderr)
    complete = comparison.now.complete and comparison.then.complete
    past = replay_history(baseline, study, planned, comparison.then.moved) if baseline and complete else None
    if as_json:
        metadata = {"assumed": assumed, "horizon_s": horizon_s, "history": past and past.document}
        output.print_json({**document(snapshot, comparison), **metadata})
    else:
        phrases = [*describe_changes(changes), *(f"the drain of {name}" for name in drains), *job_files]
        print(headline(phrases, comparison, horizon_s, past))
        _print(snapshot, comparison, horizon_s)
        if past is not None:
            print_history(past)
    if not complete:
        raise CommandError("The simulation was interrupted, so the results are partial.", INTERRUPTED)


# --- Options


def _check_options(changes: Changes, types: Sequence[str], history: str | None, selection: Selection) -> None:
    past_options = [name for name in changes if KINDS[name].on_scenario and name not in NODE_CHANGES]
    if history is None and (past_options or any(selection)):
        option = next(
            iter(past_options), "since" if selection.since else "until" if selection.until else "ignore-resource"
        )
        raise CommandError(f"--{option} applies only to past jobs. Add --history TRACE.")
    if types and "add" not in changes:
        raise CommandError("--node-type has no effect without --add. Add nodes of this type with --add COUNTxTYPE.")


def _forecast_changes(study: Study, drains: Sequence[str]) -> ForecastChanges:
    """Convert the changes to existing nodes and to the rules."""
    drain_after_s = {}
    for drain in drains:
        name, _, after = drain.partition(":")
        drain_after_s[name] = parse_duration(after, "--drain") if after else None
    proposed = study.proposed
    config = {field.name: getattr(proposed.config, field.name) for field in dataclasses.fields(proposed.config)}
    return ForecastChanges(
        drain=drain_after_s,
        remove=parse_nodes(study.changes.get("remove", ())),
        cpu_ratio=proposed.ratio_changes.cpu_ratio,
        memory_ratio=proposed.ratio_changes.memory_ratio,
        placement=study.changes.get("placement", ""),
        settings={name: value for name, value in proposed.settings if name in proposed.edited},
        config={name: value for name, value in config.items() if value != getattr(study.recorded.config, name)},
    )


def _addition(text: str, snapshot: Live, cluster: str | None, named: dict[str, NodeType]) -> Addition:
    node_types: dict[str, NodeType] = {node_type.name: node_type for node_type in map(type_of_node, snapshot.nodes)}
    if cluster:
        described, _ = load_nodes(parse_files(cluster))
        node_types |= {node_type.name: node_type for node_type in described.types}
    node_types |= named
    count, type_name = parse_addition(text, node_types)
    return Addition(count, node_types[type_name])


def type_of_node(node: Any) -> NodeType:
    allocatable = node.report.allocatable
    labels = dict(node.report.labels)
    return NodeType(node.node, f"{allocatable.cpu_milli}m", allocatable.memory_bytes, labels=labels)


def _jobs(path: str) -> list[JobSpec]:
    try:
        text = read_text(path, JOB_FILE_BYTES_MAX)
        check_json_depth(text)
        submission = read_submission(text.encode())
    except OSError as error:
        raise CommandError(f"--job: Cannot read {path}: {error.strerror or str(error)}.") from None
    except (BadText, InvalidValue) as error:
        raise CommandError(f"--job: {path}: {error}") from None
    return submission if isinstance(submission, list) else [submission]


# --- Output


def document(snapshot: Live, comparison: Comparison) -> dict[str, Any]:
    """Return the forecasts without (`now`) and with (`then`) the changes as a JSON-compatible dictionary."""
    return {
        "taken_unix_s": snapshot.taken_unix_s,
        "cluster": dict(snapshot.counts),
        "missing": list(snapshot.missing),
        "now": _future(comparison.now),
        "then": _future(comparison.then),
    }


def _future(future: Future) -> dict[str, Any]:
    return {
        "jobs": [wait._asdict() for wait in future.waits],
        "new_jobs": [wait._asdict() for wait in future.new_jobs],
        "refused": future.refused,
        "moved": [move._asdict() for move in future.moved],
        "nodes": [load._asdict() for load in future.loads],
        "until_s": future.until_s,
        "complete": future.complete,
    }


def headline(phrases: Sequence[str], comparison: Comparison, horizon_s: float, past: PastJobs | None) -> str:
    future = comparison.then
    waits = [*future.waits, *future.new_jobs]
    counts = {
        "running tasks that are not rescheduled": sum(not move.now for move in future.moved),
        "waiting tasks that do not start": sum(wait.waiting - wait.started for wait in waits),
        "refused jobs": len(future.refused),
    }
    problems = ", ".join(f"{label}: {count}" for label, count in counts.items() if count)
    is_final = future.complete and future.until_s < horizon_s
    denial = "No" if is_final else f"Not within {output.duration(future.until_s)}"
    answer = f"{denial} ({problems})." if problems else "Yes."
    stuck = {wait.job for wait in comparison.now.waits if not wait.started}
    never = {wait.job: wait.waiting for wait in future.waits if wait.job in stuck and not wait.started}
    if is_final and never and sum(never.values()) == sum(counts.values()):
        jobs = f"job{'s' if len(never) > 1 else ''} {abbreviate_list([str(job) for job in sorted(never)], 5)}"
        answer = f"All except those of {jobs}, which do not start on today's cluster either."
    if past and (past.verdict.warnings or past.verdict.groups):
        answer = f"{past.verdict.text} Will the current tasks fit? {answer}"
    elif past:
        answer += f" {past.verdict.text}"
    return f"Will all tasks fit with {', '.join(phrases) or 'no change'}? {answer}"


def _print(snapshot: Live, comparison: Comparison, horizon_s: float) -> None:
    print(", ".join(f"{count} {name.replace('_', ' ')}" for name, count in snapshot.counts.items()))
    _print_moved(comparison.then, horizon_s)
    _print_waits(comparison, horizon_s)
    _print_new(comparison.then, horizon_s)
    _print_loads(comparison)


def _print_moved(forecast: Future, horizon_s: float) -> None:
    stranded = [move for move in forecast.moved if not move.now]
    if forecast.moved:
        print(f"\n{len(forecast.moved)} running tasks are displaced, and {len(stranded)} of them are not rescheduled:")
        rows = []
        for move in sorted(forecast.moved, key=lambda moved: bool(moved.now)):
            if move.now:
                restart = _format_delay(move.in_s)
            elif move.lost:
                restart = "lost"
            else:
                restart = _not_started(forecast, horizon_s)
            rows.append([move.task, move.name, move.owner, move.was, move.now or "-", restart])
        _table(["TASK", "NAME", "OWNER", "OLD NODE", "NEW NODE", "RESTARTS"], rows)


def _print_waits(comparison: Comparison, horizon_s: float) -> None:
    before = {wait.job: wait for wait in comparison.now.waits}
    if comparison.then.waits:
        print("\nStart times of pending jobs (first task - last task):")
        rows = [
            [
                wait.job,
                wait.name,
                wait.owner,
                wait.waiting,
                format_start_range(before[wait.job], comparison.now, horizon_s),
                format_start_range(wait, comparison.then, horizon_s),
                ",".join(wait.nodes[:4]),
            ]
            for wait in comparison.then.waits
        ]
        _table(["JOB", "NAME", "OWNER", "TASKS", "NOW", "THEN", "THEN ON"], rows)


def _print_new(forecast: Future, horizon_s: float) -> None:
    if forecast.new_jobs:
        print("\nThe new jobs would start:")
        rows = [
            [wait.name, wait.waiting, wait.started, format_start_range(wait, forecast, horizon_s), _format_nodes(wait)]
            for wait in forecast.new_jobs
        ]
        _table(["NAME", "TASKS", "PLACED", "START", "ON"], rows)
    for text in forecast.refused:
        print(f"refused: {text}")


def _print_loads(comparison: Comparison) -> None:
    before = {load.node: load for load in comparison.now.loads}
    after = {load.node: load for load in comparison.then.loads}
    span = output.duration(comparison.then.until_s)
    print(f"\nCommitted share of allocatable resources (now -> then; after settling, and mean over {span}):")
    fields = ("cpu", "cpu_mean", "memory", "memory_mean", "tasks")
    rows = []
    for name in dict.fromkeys([*before, *after]):
        changes = [_change(before.get(name), after.get(name), field) for field in fields]
        rows.append([name, *changes])
    _table(["NODE", "CPU", "CPU MEAN", "MEMORY", "MEMORY MEAN", "TASKS"], rows)


def _table(head: list[str], rows: list[list[Any]]) -> None:
    output.print_table(head, rows[:SHOWN_MAX])
    if len(rows) > SHOWN_MAX:
        print(f"... and {len(rows) - SHOWN_MAX} more (--json shows all)", file=sys.stdout)


def _change(old: CommittedLoad | None, new: CommittedLoad | None, field: str) -> str:
    form = "d" if field == "tasks" else ".0%"
    before = "-" if old is None else format(getattr(old, field), form)
    after = "-" if new is None else format(getattr(new, field), form)
    return before if before == after else f"{before} -> {after}"


def _format_nodes(wait: Wait) -> str:
    return ",".join(wait.nodes[:4]) + (" ..." if len(wait.nodes) > 4 else "")


def _not_started(future: Future, horizon_s: float) -> str:
    """Describe the start time of a task that did not start within the forecast."""
    if not future.complete:
        return "not yet"
    if future.until_s >= horizon_s:
        return f"after {output.duration(future.until_s)}"
    return "never"


def format_start_range(wait: Wait, future: Future, horizon_s: float) -> str:
    if wait.first_s is None:
        return _not_started(future, horizon_s)
    first = _format_delay(wait.first_s)
    if wait.last_s is None:
        return f"{first}, {wait.started} of {wait.waiting}"
    last = _format_delay(wait.last_s)
    return first if first == last else f"{first} - {last}"


def _format_delay(in_s: float | None) -> str:
    if in_s is None:
        return "never"
    return "immediately" if in_s < SOON_S else f"in {output.duration(in_s)}"
