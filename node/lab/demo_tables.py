"""The tables of the guided tour: node utilization, job placement and job results.

`Board.refresh` queries the cluster, and rendering uses the last result. If a node is briefly unreachable, which is
expected during the tour, the previous data is shown.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Literal

from rich.console import Group, RenderableType
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from fofoca.documents import JobDocument, NodeDocument, PartialTaskDocument
from fofoca.transport.agents import Agents
from node.base.errors import AgentUnreachable, ApiProblem

BAR_CELLS = 16
TABLE_PADDING = (0, 0, 0, 3)  # top, right, bottom, left
OUTPUT_SHOWN_MAX = 48
STATE_STYLES = {
    "pending": "yellow",
    "starting": "cyan",
    "running": "cyan",
    "succeeded": "green",
    "failed": "red",
    "lost": "red",
    "alive": "green",
    "suspect": "yellow",
    "down": "yellow",
}
REPORTING_STATES = ("alive", "suspect")
PLACEHOLDER_TASK: PartialTaskDocument = {"state": "pending", "node": "", "attempt": 0, "exit_code": None, "reason": ""}


@dataclass
class _WatchedJob:
    via: str
    id: int
    job: JobDocument | None = None
    output: str = ""

    @property
    def display_state(self) -> str:
        """The task's state for display. A pending task that has a node is shown as "starting"."""
        task = self.task
        if task["state"] == "pending" and task["node"]:
            return "starting"
        return str(task["state"])

    @property
    def task(self) -> PartialTaskDocument:
        if self.job is None or not self.job["tasks"]:
            return PLACEHOLDER_TASK
        return self.job["tasks"][0]


class Board:
    """The last known state of all nodes and of the watched jobs."""

    def __init__(self, agents: Agents) -> None:
        self._agents = agents
        self._jobs: dict[str, _WatchedJob] = {}
        self._nodes: list[NodeDocument] = []
        self._shown: object = None

    def watch(self, name: str, via: str, job_id: int) -> None:
        self._jobs[name] = _WatchedJob(via, job_id)

    def refresh(self) -> None:
        with contextlib.suppress(AgentUnreachable, ApiProblem):
            self._nodes = self._agents.list_nodes().json()
        for watched in self._jobs.values():
            with contextlib.suppress(AgentUnreachable, ApiProblem):
                watched.job = self._agents.get_job(watched.id).json()

    def names(self) -> list[str]:
        return list(self._jobs)

    def task(self, name: str) -> PartialTaskDocument:
        return self._jobs[name].task

    def all_in(self, states: Collection[str]) -> bool:
        return all(watched.job is not None and watched.job["state"] in states for watched in self._jobs.values())

    def has_changed(self) -> bool:
        """Return whether the displayed state has changed since the last call."""
        snapshot = [(watched.display_state, watched.task["node"]) for watched in self._jobs.values()]
        snapshot += [(node["state"], str(node["committed"])) for node in self._nodes]
        changed = snapshot != self._shown
        self._shown = snapshot
        return changed

    def fetch_outputs(self) -> None:
        for watched in self._jobs.values():
            watched.output = self._output(watched)

    def last_number(self, name: str) -> int:
        """Return the last line of a counting job's output as a number, or 0 if there is none."""
        watched = self._jobs[name]
        with contextlib.suppress(AgentUnreachable, ApiProblem):
            watched.job = self._agents.get_job(watched.id).json()
        # Skip the last line, which may be incomplete.
        lines = self._output(watched).split("\n")[:-1]
        return int(lines[-1]) if lines and lines[-1].isdigit() else 0

    def problems(self) -> list[str]:
        """Return one line, with the cluster's reason, for each job that is neither running nor successful."""
        lines = []
        for name, watched in self._jobs.items():
            task = watched.task
            if task["state"] not in ("succeeded", "running"):
                lines.append(f"{name}: {task['state']} {task['node']} {task['reason']}".rstrip())
        return lines

    def render(self) -> RenderableType:
        """Render the node table above the job table."""
        return Padding(Group(self._node_table(), Text(), self._job_table()), TABLE_PADDING)

    def results(self) -> RenderableType:
        """Render the jobs' output and exit codes."""
        table = _table(["job", "ran on", "exit", "output"])
        for name, watched in self._jobs.items():
            code = watched.task["exit_code"]
            style = "green" if code == 0 else "red"
            table.add_row(name, watched.task["node"], Text(str(code), style), _shortened(watched.output.strip()))
        return Padding(table, TABLE_PADDING)

    def _output(self, watched: _WatchedJob) -> str:
        try:
            response = self._agents.get_logs(watched.id, task=0, stream="stdout")
        except (AgentUnreachable, ApiProblem):
            return ""
        return response.body.decode(errors="replace")

    def _node_table(self) -> Table:
        table = _table(["node", "state", "cpu", "memory", "tasks"])
        for node in sorted(self._nodes, key=lambda node: str(node["name"])):
            state = node["state"]
            task_count = str(node["containers"]) if state in REPORTING_STATES else "?"
            table.add_row(
                node["name"],
                Text(state, STATE_STYLES.get(state, "red")),
                _bar(node, "cpu_milli"),
                _bar(node, "memory_bytes"),
                task_count,
            )
        return table

    def _job_table(self) -> Table:
        table = _table(["job", "id", "sent to", "state", "node", "attempt"])
        for name, watched in self._jobs.items():
            task = watched.task
            table.add_row(
                name,
                str(watched.id),
                watched.via,
                Text(watched.display_state, STATE_STYLES.get(watched.display_state, "")),
                task["node"],
                str(task["attempt"] or ""),
            )
        return table


def _table(columns: Sequence[str]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    for column in columns:
        table.add_column(column, no_wrap=True)
    return table


def _bar(node: NodeDocument, resource: Literal["cpu_milli", "memory_bytes"]) -> Text:
    allocatable = node["allocatable"].get(resource, 0)
    if allocatable and node["state"] in REPORTING_STATES:
        share = node["committed"].get(resource, 0) / allocatable
    else:
        share = 0.0
    filled = round(min(share, 1.0) * BAR_CELLS)
    if share < 0.7:
        colour = "green"
    elif share < 0.95:
        colour = "yellow"
    else:
        colour = "red"
    return Text.assemble(("█" * filled, colour), ("░" * (BAR_CELLS - filled), "dim"), f" {share:4.0%}")


def _shortened(text: str) -> str:
    line = text.splitlines()[-1] if text else ""
    if len(line) <= OUTPUT_SHOWN_MAX:
        return line
    return line[: OUTPUT_SHOWN_MAX - 1] + "…"
