"""Prints the table of `fofoca jobs`."""

from __future__ import annotations

import shlex
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from node.base.errors import ApiProblem
from node.cli import output

if TYPE_CHECKING:
    from node.base.client.api_client import Agents


ASKS = ("CPU", "MEMORY", "RUNS")
COMMAND_SHOWN_MAX = 50


def asks(asked: dict[str, Any] | None) -> list[str]:
    """Return what a task of a job asks for and runs, for the columns `ASKS`; nothing if it is not known."""
    if not asked:
        return ["", "", ""]
    command = shlex.join(asked.get("command", ()))
    if len(command) > COMMAND_SHOWN_MAX:
        command = f"{command[: COMMAND_SHOWN_MAX - 3]}..."
    runs = ": ".join(filter(None, (asked.get("image", ""), command)))
    return [output.cores(asked.get("cpu_milli", 0)), output.size(asked.get("memory_bytes", 0)), runs]


def print_jobs(agents: Agents, *, as_json: bool = False, **wanted: str | int | None) -> None:
    """Print the jobs of all homes that answer, and name the other homes."""
    answer = agents.get("/v1/jobs", **wanted)  # type: ignore[arg-type]
    missing, listed = answer.missing, "Jobs submitted there are not listed."
    if missing and not wanted.get("limit"):
        with suppress(ApiProblem):  # of a home that is merely slow nobody else tells
            answer = agents.get("/v1/jobs", whole=1, **wanted)  # type: ignore[arg-type]
            listed = "Jobs submitted there are listed only if other nodes have a record of them."
    if as_json:
        output.print_json(answer.json())
    else:
        rows = [_summary(entry) for entry in answer.json()]
        output.print_table(["ID", "NAME", "OWNER", "HOME", "STATE", "AGE", "TASKS", *ASKS], rows)
    if missing:
        print(f"fofoca: No response from {missing}. {listed}", file=sys.stderr)


def _summary(entry: dict[str, Any]) -> list[Any]:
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
        *asks(entry.get("asked")),
    ]
