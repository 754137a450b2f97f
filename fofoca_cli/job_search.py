"""Request and print the results of a job search."""

import sys
from collections.abc import Callable
from typing import Any

from fofoca.documents import FoundJobDocument, SearchDocument, WorkflowListDocument
from fofoca_cli import output
from fofoca_cli.compact_table import UNLIMITED, print_compact, table_width
from fofoca_cli.job_list import HEAD, NODES_COLUMN, REDUCTIONS, job_row
from scheduler.model.spec.queueing import ALL_NODES
lazy from fofoca.transport.agents import Agents, ApiResponse

COUNT_MAX = 100_000


def complete_result[Result: (SearchDocument, WorkflowListDocument)](
    request: Callable[[], ApiResponse[Result]],
) -> ApiResponse[Result]:
    """Repeat a request until the agent has indexed the whole archive."""
    while True:
        response = request()
        if response.json()["complete"]:
            return response
        print("fofoca: The agent is still indexing the job archive.", file=sys.stderr)


def search(agents: Agents, **query: Any) -> ApiResponse[SearchDocument]:
    response = complete_result(lambda: agents.search_jobs(**query))
    if not response.json()["total"]["jobs"]:
        _print_unknown_names(agents, query)
    return response


def print_gaps(response: ApiResponse[Any]) -> None:
    output.print_history_notes(response.headers)
    if response.missing:
        print(f"fofoca: No response from {response.missing}. Jobs submitted there may be missing.", file=sys.stderr)


def _print_unknown_names(agents: Agents, filters: dict[str, Any]) -> None:
    """Explain an empty result. An unknown name is no error, because old jobs can have removed nodes and partitions."""
    partition = filters.get("partition", ALL_NODES)
    if partition != ALL_NODES:
        partitions = [setting["name"] for setting in agents.list_settings().json() if setting["kind"] == "partition"]
        if partition not in partitions:
            print(f"fofoca: The cluster has no partition {partition}. See `fofoca settings ls`.", file=sys.stderr)
    if "node" in filters and filters["node"] not in [node["name"] for node in agents.list_nodes().json()]:
        print(f"fofoca: The cluster has no node {filters['node']}. See `fofoca node ls`.", file=sys.stderr)


def print_matches(
    agents: Agents,
    query: dict[str, Any],
    count: int | None,
    *,
    sort: str | None,
    as_json: bool,
    wide: bool,
    quiet: bool = False,
) -> None:
    response = search(agents, **query, sort=sort, count=min(count or COUNT_MAX, COUNT_MAX))
    found = response.json()
    width = table_width(wide)
    if as_json:
        output.print_json(found["jobs"])
    elif quiet:
        for job in found["jobs"]:
            print(job["id"])
    elif width is None or table_width(wide=False) is None:
        output.print_table(HEAD, (job_row(job, whole=wide) for job in found["jobs"]))
    else:
        _print_for_terminal(found["jobs"], width)
    if found["total"]["jobs"] > len(found["jobs"]):
        print(f"fofoca: Listed {len(found['jobs']):,} of {found['total']['jobs']:,} matching jobs.", file=sys.stderr)
    if sort == "queue" and found["total"]["waiting"] and not found["leader"]:
        print("fofoca: The queue leader did not respond, so the jobs are in submission order.", file=sys.stderr)
    print_gaps(response)


def _print_for_terminal(jobs: list[FoundJobDocument], width: int) -> None:
    columns = {
        "PARTITION": [job["partition"] for job in jobs],
        "PLACE": [f"{job['place']} of {job['competing']}" if job["place"] else "" for job in jobs],
        "NODES": [",".join(job["used_nodes"]) for job in jobs],
    }
    head = list(HEAD)
    head[NODES_COLUMN:NODES_COLUMN] = columns
    rows = [job_row(job, whole=width == UNLIMITED) for job in jobs]
    for row, *cells in zip(rows, *columns.values(), strict=True):
        row[NODES_COLUMN:NODES_COLUMN] = cells
    print_compact(head, rows, width, REDUCTIONS)


def print_counts(agents: Agents, query: dict[str, Any], key: str, *, as_json: bool) -> None:
    group = "waits_for" if key == "reason" else key
    response = search(agents, **query, count=0, group_by=group)
    by_value = response.json()["groups"][group]
    if as_json:
        output.print_json(by_value)
    else:
        rows = []
        for value, counts in by_value.items():
            job_counts = [counts["jobs"], counts["running"], counts["waiting"], counts["unschedulable"]]
            rows.append([value or "-", *job_counts])
        output.print_table([key.upper(), "JOBS", "RUNNING", "WAITING", "UNSCHEDULABLE"], rows)
    print_gaps(response)
