"""`fofoca job queue`, `top` and `usage`: show pending jobs, live cluster state and usage accounting."""

import csv
import sys
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Final, Literal, NamedTuple

import click

from fofoca.documents import JobSummaryDocument, QueueDocument, UsageDocument, WaitingDocument
from fofoca.transport.agents import Agents
from fofoca_cli import output
from fofoca_cli.commands.nodes import print_nodes
from fofoca_cli.compact_table import OMIT, UNLIMITED, print_compact, table_width, truncate, wide_option
from fofoca_cli.job_list import ACTIVE_STATES, REQUEST_COLUMNS, print_compact_jobs, request_cells
from fofoca_cli.job_search import search
from fofoca_cli.support import connect
lazy from fofoca_cli.live_screen import show_until_quit

MS_PER_HOUR = 3_600_000
SHOWN_IN_TOP = 15
TOP_FRAME_LINES = 8
"""The lines of `top` that hold headings, gaps and the counts of omitted rows."""
QUEUE_REDUCTIONS = (
    ("RUNS", OMIT), ("ACCOUNT", OMIT), ("PRIORITY", OMIT), ("MEMORY", OMIT), ("CPU", OMIT), ("OWNER", 8), ("NAME", 14),
    ("TASKS", OMIT), ("REASON", 22), ("STARTS", OMIT), ("OWNER", OMIT), ("NAME", 8),
)  # fmt: skip
UNQUEUED_REASONS = {"hold": "held", "dependency": "dependency", "begin": "start time"}
UNQUEUED_SHOWN = 4
UsageKey = Literal["day", "user", "account", "job"]
KEYS: dict[str, UsageKey] = {"day": "day", "user": "user", "account": "account", "job": "job"}
COUNTERS: Final = ("attempts", "succeeded", "run_ms", "core_ms", "memory_mib_s", "charged_ms", "cpu_ms")


@click.command(short_help="List pending jobs in scheduling order.")
@wide_option
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@connect.connection_options
def queue(wide: bool, as_json: bool) -> None:
    """List pending jobs in the queue leader's scheduling order.

    STARTS is the time at which the job's reservation begins. It is estimated from the time limits of running tasks,
    with `scheduler.estimate_s` for tasks that have no limit. By default, only each node's first job has a reservation.

    Jobs that are held, or that wait for a dependency or a start time, are not in the queue. On a terminal, a note
    below the table names them.
    """
    agents = connect.agents()
    response = agents.get_queue(asked=1).json()
    if as_json:
        output.print_json(response)
        return
    width = table_width(wide)
    print_queue(response, len(response["jobs"]), width)
    if width is not None:
        if response["waiting"] and not response["jobs"]:
            print("The waiting jobs belong to other users. Try `squeue` or `fofoca node who`.", file=sys.stderr)
        _print_unqueued(agents, {row["job"] for row in response["jobs"]})


class _ActiveJobs(NamedTuple):
    shown: Sequence[JobSummaryDocument]
    total: int
    missing: str


def _active_jobs(
    agents: Agents, count: int, *, running_first: bool = False, waits_for: str | None = None, cache: str | None = None
) -> _ActiveJobs:
    """Return the newest `count` unfinished jobs, and the number of all of them."""
    states = ",".join(ACTIVE_STATES)
    order = {"sort": "activity"} if running_first else {"reverse": 1}
    found = search(agents, state=states, count=count, waits_for=waits_for, cache=cache, **order)
    document = found.json()
    return _ActiveJobs(document["jobs"], document["total"]["jobs"], found.missing)


def _print_unqueued(agents: Agents, queued: set[int]) -> None:
    """Name the newest waiting jobs that are not in the queue, so that an empty table does not hide them."""
    for code, reason in UNQUEUED_REASONS.items():
        jobs = _active_jobs(agents, UNQUEUED_SHOWN, waits_for=code, cache="use")
        if ids := [str(job["id"]) for job in jobs.shown if job["id"] not in queued]:
            more = " and others" if jobs.total > UNQUEUED_SHOWN else ""
            print(f"Not in the queue ({reason}): {', '.join(ids)}{more}", file=sys.stderr)


def print_queue(response: QueueDocument, count: int, width: int | None) -> None:
    """Print the first `count` jobs of the queue. See `table_width` for `width`."""
    jobs = response["jobs"][:count]
    if width is None:
        head = ["PLACE", "JOB", "OWNER", "ACCOUNT", "PRIORITY", "WAITING", "TASKS", "STARTS", "NOTE", *REQUEST_COLUMNS]
        output.print_table(head, map(_queue_row, jobs))
    else:
        head = ["POS", "JOB", "NAME", "OWNER", "ACCOUNT", "PRIORITY", "WAITING", "TASKS", "STARTS", "REASON"]
        rows = (_compact_queue_row(row, whole=width == UNLIMITED) for row in jobs)
        print_compact([*head, *REQUEST_COLUMNS], rows, width, QUEUE_REDUCTIONS)
    omitted = response["waiting"] - len(jobs)
    if omitted > 0:
        print(truncate(f"... and {omitted} more in the queue of leader {response['leader']}", width or UNLIMITED))


def _compact_queue_row(row: WaitingDocument, *, whole: bool) -> list[Any]:
    position, job, owner, account, priority, age, tasks, starts, note, *_ = _queue_row(row)
    if not whole:
        note = note.replace("unschedulable: the job requests", "unschedulable: needs")
        if row["quota"] and not row.get("unschedulable"):
            note = f"limit of {row['quota'].replace('/', ' ')}"
    if note:
        reason = note
    elif row.get("waits_for") == "reservation":
        reason = "nodes are reserved"
    elif row["position"] is None:
        reason = "no suitable node yet"
    elif row.get("waits_for") == "resources" or row["position"] == 1:
        reason = "waiting for resources"
    else:
        reason = "behind other jobs"
    request = request_cells(row.get("asked"), whole=whole)
    return [position, job, row.get("name"), owner, account, priority, age, tasks, starts, reason, *request]


def _queue_row(row: WaitingDocument) -> list[Any]:
    position = row["position"] if row["position"] is not None else "-"
    age = output.duration(row["waiting_s"])
    return [
        position,
        row["job"],
        row["owner"],
        row["account"],
        row["priority"],
        age,
        row["wanted"],
        starts_in(row.get("start_in_s")),
        _note(row),
        *request_cells(row.get("asked")),
    ]


def starts_in(start_in_s: float | None) -> str:
    """Format a job's expected start time, or return "-" if it is unknown."""
    return "-" if start_in_s is None else f"in {output.duration(start_in_s)}"


def _note(row: WaitingDocument) -> str:
    if row.get("unschedulable"):
        return f"unschedulable: {row['unschedulable']}"
    if row["quota"]:
        return f"the quota of {row['quota'].replace('/', ' ')} is exhausted"
    node_count = row.get("making_room", 0)
    if not node_count:
        return ""
    noun = "node" if node_count == 1 else "nodes"
    return f"preempting lower tiers on {node_count} {noun}"


@click.command()
@click.option("--once", is_flag=True, help="Print once and exit.")
@wide_option
@connect.connection_options
def top(once: bool, wide: bool) -> None:
    """Monitor the nodes, the queue and the newest jobs. Press q to quit."""
    agents = connect.agents()
    width = table_width(wide)
    if width is None:
        _print_top_for_pipe(agents)
    elif once or not sys.stdout.isatty():
        _print_top(agents, width, None)
    else:
        show_until_quit(lambda columns, lines: _print_top(agents, UNLIMITED if wide else columns, lines))


def _print_top(agents: Agents, width: int, lines: int | None) -> None:
    """Print the three tables of `top`. If `lines` is given, they share that many lines."""
    nodes = agents.list_nodes().json()
    jobs = _active_jobs(agents, lines or SHOWN_IN_TOP, running_first=True, cache="use" if lines else None)
    waiting = agents.get_queue(asked=1, count=SHOWN_IN_TOP).json()
    node_count = len(nodes)
    queue_count = SHOWN_IN_TOP
    job_count = SHOWN_IN_TOP
    if lines is not None:
        warning_lines = 1 if jobs.missing else 0
        rows = max(3, lines - TOP_FRAME_LINES - warning_lines)
        node_count = min(len(nodes), max(rows // 3, rows - jobs.total - len(waiting["jobs"])))
        queue_count = min(len(waiting["jobs"]), (rows - node_count) // 2)
        job_count = rows - node_count - queue_count
    if node_count < len(nodes):  # Not all nodes fit, so those with problems come first.
        nodes.sort(key=lambda node: node["state"] == "alive" and not node.get("trouble"))
    print_nodes(nodes[:node_count], width)
    if len(nodes) > node_count:
        print(f"... and {len(nodes) - node_count} more nodes")
    print()
    print_queue(waiting, queue_count, width)
    print()
    print_compact_jobs(jobs.shown[:job_count], width)
    if jobs.total > job_count:
        print(f"... and {jobs.total - job_count} more jobs")
    if missing := jobs.missing:
        print(truncate(f"No response from {missing}. Jobs submitted there are not listed.", width))


def _print_top_for_pipe(agents: Agents) -> None:
    print_nodes(agents.list_nodes().json())
    print()
    print_queue(agents.get_queue(asked=1, count=SHOWN_IN_TOP).json(), SHOWN_IN_TOP, None)
    print()
    jobs = _active_jobs(agents, SHOWN_IN_TOP)
    rows = [
        [
            job["id"],
            job["name"],
            job["owner"],
            job["state"],
            _counts(job["tasks"]),
            *request_cells(job.get("asked")),
        ]
        for job in jobs.shown
    ]
    output.print_table(["JOB", "NAME", "OWNER", "STATE", "TASKS", *REQUEST_COLUMNS], rows)
    if jobs.total > len(rows):
        print(f"... and {jobs.total - len(rows)} older jobs")
    if missing := jobs.missing:
        print(f"No response from {missing}. Jobs submitted there are not listed.")


def _counts(tasks: dict[str, int]) -> str:
    return ", ".join(f"{count} {state}" for state, count in tasks.items() if count)


@click.command(short_help="List users with their resource usage.")
@click.option(
    "--by",
    "keys",
    default="day,user",
    metavar="KEYS",
    help="Comma-separated keys to group by: day, user, account or job.",
)
@click.option("--first", metavar="DAY", help="First day to include, such as 2027-01-31. [default: 30 days ago]")
@click.option("--last", metavar="DAY", help="Last day to include. [default: today, UTC]")
@click.option("--user", metavar="NAME", help="Show only this user.")
@click.option("--account", metavar="NAME", help="Show only this account.")
@click.option("--csv", "as_csv", is_flag=True, help="Print CSV, with times in whole milliseconds.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON, with times in whole milliseconds.")
@connect.connection_options
def usage(keys: str, as_csv: bool, as_json: bool, **wanted: str | None) -> None:
    """Show the resources that tasks have reserved and used, summed by day, user, account or job.

    Only operators see other users. Sums by job cover the whole job, so they take neither --first nor --last.
    """
    chosen = keys.split(",")
    unknown = next((key for key in chosen if key not in KEYS), None)
    if unknown is not None:
        raise click.UsageError(f"--by: {unknown!r} is not valid. Use one or more of {', '.join(KEYS)}.")
    by = "job" if "job" in chosen else "day"
    response = connect.agents().list_usage(by=by, first=wanted["first"], last=wanted["last"])
    output.print_history_notes(response.headers, "Use `fofoca job history` to export all of them.")
    rows = [row for row in response.json() if all(wanted[key] in (None, row[key]) for key in ("user", "account"))]
    sums = sum_by_keys(rows, chosen)
    if as_json:
        output.print_json(sums)
    elif as_csv:
        _print_csv(chosen, sums)
    else:
        _print_usage(chosen, sums)
    if missing := response.missing:
        print(f"fofoca: No response from {missing}. Jobs submitted there are not included.", file=sys.stderr)


def sum_by_keys(rows: list[UsageDocument], keys: list[str]) -> list[dict[str, Any]]:
    """Sum the counters of rows with the same keys. Nothing is rounded, so every grouping has the same total."""
    extras = sorted({name for row in rows for name in row.get("extra_ms", ()) if f"{name}_ms" not in COUNTERS})
    counters = (*COUNTERS, *(f"{name}_ms" for name in extras))
    sums: defaultdict[tuple[Any, ...], dict[str, int]] = defaultdict(lambda: dict.fromkeys(counters, 0))
    for row in rows:
        totals = sums[tuple(row[KEYS[key]] for key in keys)]
        for counter in COUNTERS:
            totals[counter] += row[counter]
        for name in extras:
            totals[f"{name}_ms"] += row.get("extra_ms", {}).get(name, 0)
    return [dict(zip(keys, group, strict=True)) | sums[group] for group in sorted(sums)]


def _print_csv(keys: list[str], sums: list[dict[str, Any]]) -> None:
    writer = csv.DictWriter(sys.stdout, [*keys, *COUNTERS, *_extra_counters(keys, sums)], lineterminator="\n")
    writer.writeheader()
    writer.writerows(sums)


def _print_usage(keys: list[str], sums: list[dict[str, Any]]) -> None:
    head = [*(key.upper() for key in keys), "TASKS", "OK", "RUN", "CORE HOURS", "GIB HOURS", "CHARGED", "CPU USED"]
    extras = _extra_counters(keys, sums)
    head += [f"{counter.removesuffix('_ms').upper()} HOURS" for counter in extras]
    rows = []
    for totals in sums:
        key_cells = [totals[key] for key in keys]
        extra_hours = [f"{totals[counter] / MS_PER_HOUR:.2f}" for counter in extras]
        rows.append(key_cells + _usage_cells(totals) + extra_hours)
    output.print_table(head, rows)


def _extra_counters(keys: list[str], sums: list[dict[str, Any]]) -> list[str]:
    """Return the counters of custom resources, such as `gpu_ms`. All rows have the same ones."""
    if not sums:
        return []
    return [column for column in sums[0] if column not in (*keys, *COUNTERS)]


def _usage_cells(row: dict[str, Any]) -> list[Any]:
    hours = [row[name] / MS_PER_HOUR for name in ("core_ms", "charged_ms", "cpu_ms")]
    gib_hours = row["memory_mib_s"] / 1024 / 3600
    run = output.duration(row["run_ms"] / 1000)
    core, charged, used = (f"{amount:.2f}" for amount in hours)
    return [row["attempts"], row["succeeded"], run, core, f"{gib_hours:.2f}", charged, used]
