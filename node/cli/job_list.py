"""Print the table for `fofoca jobs`."""

from __future__ import annotations

import shlex
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from node.base.errors import ApiProblem
from node.cli import output

if TYPE_CHECKING:
    from node.base.client.api_client import Agents


REQUEST_COLUMNS = ("CPU", "MEMORY", "RUNS")
COMMAND_SHOWN_MAX = 50


def request_cells(request: dict[str, Any] | None) -> list[str]:
    """Return the cells for `REQUEST_COLUMNS`: a task's CPU, memory and command.

    The cells are empty if the request is unknown.
    """
    if not request:
        return ["", "", ""]
    command = shlex.join(request.get("command", ()))
    if len(command) > COMMAND_SHOWN_MAX:
        command = f"{command[: COMMAND_SHOWN_MAX - 3]}..."
    runs = ": ".join(filter(None, (request.get("image", ""), command)))
    return [output.cores(request.get("cpu_milli", 0)), output.size(request.get("memory_bytes", 0)), runs]


def print_jobs(agents: Agents, *, as_json: bool = False, **filters: str | int | None) -> None:
    """Print the jobs of all reachable home nodes, and list the unreachable ones on stderr."""
    response = agents.get("/v1/jobs", **filters)  # type: ignore[arg-type]
    missing, note = response.missing, "Jobs submitted there are not listed."
    if missing and not filters.get("limit"):
        with suppress(ApiProblem):  # other nodes do not report for a home that is only slow
            response = agents.get("/v1/jobs", whole=1, **filters)  # type: ignore[arg-type]
            note = "Jobs submitted there are listed only if other nodes have a record of them."
    if as_json:
        output.print_json(response.json())
    else:
        rows = [_job_row(entry) for entry in response.json()]
        output.print_table(["ID", "NAME", "OWNER", "HOME", "STATE", "AGE", "TASKS", *REQUEST_COLUMNS], rows)
    if missing:
        print(f"fofoca: No response from {missing}. {note}", file=sys.stderr)


def _job_row(entry: dict[str, Any]) -> list[Any]:
    counts = {**entry["tasks"], **{name: entry.get(name, 0) for name in ("frozen", "unhealthy")}}
    tasks = ", ".join(f"{count} {state}" for state, count in counts.items() if count)
    since = output.age(entry["submitted_unix_s"])
    return [
        entry["id"],
        entry["name"],
        entry["owner"],
        entry["home"],
        entry["state"],
        since,
        tasks,
        *request_cells(entry.get("asked")),
    ]
