"""Describe the failed tasks of an array by cause, for `fofoca job show`."""

from __future__ import annotations

from collections.abc import Iterator

from fofoca.documents import FailureGroupDocument, FailuresDocument, JobDocument
from fofoca.ranks import task_label
from fofoca.transport.agents import Agents
from node.base.errors import ApiProblem
from node.base.plain_text import printable

FAILED_STATES = ("failed", "lost")


def fetch_failures(agents: Agents, job: JobDocument) -> FailuresDocument | None:
    """Return the grouped failures of an array, or None if it has none or its home node cannot group them."""
    if "array" not in job.get("asked", {}) or not any(map(job["counts"].get, FAILED_STATES)):
        return None
    try:
        return agents.get_job_failures(job["id"], indices=1).json()
    except ApiProblem as problem:
        if problem.status != 404:
            raise
        return None  # Release 0.7 lacks the route. The caller then reads the failed tasks themselves.


def failure_group_lines(job_id: int, failures: FailuresDocument) -> Iterator[str]:
    yield "Failures by cause:"
    for group in failures["groups"]:
        tasks = "1 task" if group["count"] == 1 else f"{group['count']:,} tasks"
        yield printable(f"  {tasks}{_describe_nodes(group)}: {group['reason']}{_describe_line(group)}")
        first, *others = map(task_label, group["examples"])
        if group["count"] > len(group["examples"]):
            others.append("...")
        also = f"  # also {', '.join(others)}" if others else ""
        yield f"    fofoca logs {job_id}.{first}{also}"
    if failures["ungrouped"]:
        yield f"  {failures['ungrouped']:,} more with other causes"


def _describe_nodes(group: FailureGroupDocument) -> str:
    if group["node_count"] > len(group["nodes"]):
        return f" on {group['node_count']:,} nodes"
    return f" on {', '.join(group['nodes'])}" if group["nodes"] else ""


def _describe_line(group: FailureGroupDocument) -> str:
    if not group["last_line"]:
        return ", with various messages" if group["lines_differ"] else ""
    prefix = ", such as" if group["lines_differ"] else ""
    return f"{prefix}: {group['last_line']}"
