"""Print the table for `fofoca job ls`."""

import shlex
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from fofoca.documents import AskedDocument, JobSummaryDocument
from fofoca.transport.agents import TRUNCATED_HEADER, Agents
from fofoca_cli import output
from fofoca_cli.compact_table import OMIT, UNLIMITED, print_compact, table_width, truncate
from node.base.errors import ApiProblem

REQUEST_COLUMNS = ("CPU", "MEMORY", "RUNS")
COMMAND_SHOWN_MAX = 50
FINISHED_SHOWN_MAX = 15
ACTIVE_STATES = ("running", "pending")
HEAD = ("ID", "NAME", "OWNER", "HOME", "STATE", "AGE", "TASKS", *REQUEST_COLUMNS)
NODES_COLUMN = HEAD.index("TASKS") + 1
REDUCTIONS = (
    ("HOME", OMIT), ("NODES", 12), ("RUNS", 12), ("RUNS", OMIT), ("OWNER", 8), ("NAME", 18), ("MEMORY", OMIT),
    ("CPU", OMIT), ("GPU", OMIT), ("TASKS", 16), ("NAME", 10), ("OWNER", OMIT), ("NODES", OMIT),
)  # fmt: skip


def request_cells(request: AskedDocument | None, *, whole: bool = False) -> list[str]:
    """Return the cells for `REQUEST_COLUMNS`: a task's CPU, memory and command.

    The cells are empty if the request is unknown.
    """
    if not request:
        return ["", "", ""]
    command = shlex.join(request.get("command", ()))
    if len(command) > COMMAND_SHOWN_MAX and not whole:
        command = f"{command[: COMMAND_SHOWN_MAX - 3]}..."
    runs = ": ".join(filter(None, (request.get("image", ""), command)))
    return [output.cores(request.get("cpu_milli", 0)), output.size(request.get("memory_bytes", 0)), runs]


def print_jobs(agents: Agents, *, as_json: bool = False, wide: bool = False, **filters: Any) -> None:
    """Print the jobs of all reachable home nodes, and list the unreachable ones on stderr."""
    is_brief = not (as_json or wide or any(filters.values())) and table_width(wide) is not None
    if is_brief:
        filters["archived"] = FINISHED_SHOWN_MAX
    response = agents.list_jobs(**filters)
    missing = response.missing
    note = "Jobs submitted there are not listed."
    if missing and not filters.get("limit"):
        with suppress(ApiProblem):  # other nodes do not report for a home that is only slow
            response = agents.list_jobs(whole=1, **filters)
            note = "Jobs submitted there are listed only if other nodes have a record of them."
    jobs = response.json()
    if as_json:
        output.print_json(jobs)
    elif (width := table_width(wide)) is None:
        output.print_table(HEAD, map(job_row, _with_reruns(jobs)))
    else:
        jobs = _with_reruns(jobs if filters.get("order") else active_first(jobs))
        count = sum(job["state"] in ACTIVE_STATES for job in jobs) + FINISHED_SHOWN_MAX
        shown = jobs[:count] if is_brief else jobs
        print_compact_jobs(shown, width)
        if is_brief and TRUNCATED_HEADER in response.headers:
            print(truncate("... and older finished jobs (--wide or --last N shows more)", width))
        elif len(jobs) > len(shown):
            print(truncate(f"... and {len(jobs) - len(shown)} older finished jobs (--wide shows all)", width))
    if not is_brief:
        output.print_history_notes(response.headers, "Use `fofoca job history` or sacct to list all of them.")
    if missing:
        print(f"fofoca: No response from {missing}. {note}", file=sys.stderr)


def _with_reruns(jobs: list[JobSummaryDocument]) -> list[JobSummaryDocument]:
    """Add `rerun` to the archived jobs whose reruns are in the same list."""
    newest = dict(sorted((job["rerun_of"], job["id"]) for job in jobs if "rerun_of" in job))
    for job in jobs if newest else ():
        rerun = newest.get(job.get("rerun_of", job["id"]), 0)
        if rerun > job["id"]:
            job.setdefault("rerun", rerun)
    return jobs


def active_first(jobs: list[JobSummaryDocument]) -> list[JobSummaryDocument]:
    """Sort jobs into running, pending and finished ones, with the most recent first in each group."""

    def key(job: JobSummaryDocument) -> tuple[int, float]:
        if job["state"] in ACTIVE_STATES:
            return ACTIVE_STATES.index(job["state"]), -job["submitted_unix_s"]
        return len(ACTIVE_STATES), -(job.get("ended_unix_s") or job["submitted_unix_s"])

    return sorted(jobs, key=key)


def print_compact_jobs(jobs: Sequence[JobSummaryDocument], width: int) -> None:
    head = list(HEAD)
    rows = [job_row(job, whole=width == UNLIMITED) for job in jobs]
    if table_width(wide=False) is not None:  # Scripts rely on the columns that a pipe gets, also with --wide.
        head.insert(NODES_COLUMN, "NODES")
        for row, job in zip(rows, jobs, strict=True):
            row.insert(NODES_COLUMN, ",".join(job.get("nodes", ())))
        if any(cells := [_gpu_cell(job.get("asked")) for job in jobs]):
            for row, cell in zip((head, *rows), ("GPU", *cells), strict=True):
                row.insert(-1, cell)
    print_compact(head, rows, width, REDUCTIONS)


def _gpu_cell(request: AskedDocument | None) -> str:
    """Return the number of a task's GPUs, or the size of its part."""
    if not request:
        return ""
    if count := request.get("extra", {}).get("gpu"):
        return str(count)
    need = request.get("gpu", {})
    if "milli" in need:
        return f"{need['milli'] / 10:g}%"
    return output.size(need["memory_bytes"]) if need else ""


def job_row(entry: JobSummaryDocument, *, whole: bool = False) -> list[Any]:
    counts = {**entry["tasks"], **{name: entry.get(name, 0) for name in ("frozen", "unhealthy")}}
    tasks = ", ".join(f"{count} {state}" for state, count in counts.items() if count)
    if "rerun" in entry and entry["state"] not in (*ACTIVE_STATES, "succeeded"):
        tasks = f"rerun as {entry['rerun']}, {tasks}"
    age = output.age(entry["submitted_unix_s"])
    return [
        entry["id"],
        entry["name"],
        entry["owner"],
        entry["home"],
        entry["state"],
        age,
        tasks,
        *request_cells(entry.get("asked"), whole=whole),
    ]
