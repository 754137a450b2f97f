"""The summaries with which `fofoca job show` and `fofoca node show` begin."""

from collections.abc import Iterator, Sequence

from fofoca.documents import HeldTaskDocument, JobDocument, MeasuredTasksDocument, NodeDocument
from fofoca.transport.agents import Agents
from fofoca_cli import output
from fofoca_cli.explanation import place_lines
from fofoca_cli.support.expected_starts import describe_expected_start
from node.base.errors import ApiProblem
lazy from node.agent.notify.advice import format_gpu_usage, gpu_usage_of

ROWS_MAX = 20
"""The number of rows that follow a summary on a terminal."""


def job_summary(agents: Agents, job: JobDocument) -> Iterator[str]:
    """Yield lines with the states of a job's tasks, its partition and place in the queue, and its real usage."""
    counts = job["counts"]
    total = sum(counts.values())
    if total > 1:
        yield f"{total:,} tasks: " + ", ".join(f"{count:,} {state}" for state, count in counts.items() if count)
    request = job.get("asked", {})
    if partitions := ", ".join(request.get("partitions", ())) or request.get("partition"):
        yield f"partition: {partitions}"
    if total == 1 and job["state"] == "running" and job["tasks"][0].get("started_unix_s"):
        task = job["tasks"][0]
        limit_s = task.get("time_limit_s", request.get("time_limit_s"))
        limit = f"time limit {output.duration(limit_s)}" if limit_s else "no time limit"
        yield f"started {output.age(task['started_unix_s'])} ago, {limit}"
    newest_id = max((run["id"] for run in job.get("runs", ()) if run["current"]), default=job["id"])
    if counts.get("pending") and not counts.get("running"):
        yield from _queue_lines(agents, newest_id)
    if total == counts.get("pending"):
        return
    try:
        summary = agents.get_job_summary(newest_id).json()
    except ApiProblem as problem:  # The home node is unreachable.
        yield f"usage is not available (status {problem.status})"
        return
    if running := summary["running"]:
        nodes = "1 node" if summary["nodes"] == 1 else f"{summary['nodes']} nodes"
        yield f"running on {nodes}, {_usage(running)}"
        yield from _gpu_lines("running", running)
    if finished := summary["finished"]:
        yield f"finished, {_usage(finished)}"
        yield from _gpu_lines("finished", finished)
    if request and (running or finished) and "row_resources" not in request:
        yield f"requested per task: {_amounts(request.get('cpu_milli', 0), request.get('memory_bytes', 0))}"


def _queue_lines(agents: Agents, job_id: int) -> Iterator[str]:
    try:
        explanation = agents.explain_job(job_id).json()
    except ApiProblem as problem:
        yield f"the place in the queue is not available (status {problem.status})"
        return
    yield from place_lines(explanation)
    if start := describe_expected_start(agents, job_id):
        yield f"expected start: {start}"


def _usage(usage: MeasuredTasksDocument) -> str:
    mean = _amounts(usage["cpu_milli"], usage["memory_bytes"])
    if usage["tasks"] == 1:
        return f"use of 1 task: {mean}"
    highest = _amounts(usage["cpu_milli_max"], usage["memory_bytes_max"])
    return f"mean use of {usage['tasks']:,} tasks: {mean} (highest: {highest})"


def _gpu_lines(state: str, usage: MeasuredTasksDocument) -> Iterator[str]:
    if facts := format_gpu_usage(gpu_usage_of(usage)):
        yield f"GPUs of {state} tasks: {facts}"


def _amounts(cpu_milli: int, memory_bytes: int) -> str:
    text = f"{output.cores(cpu_milli)} CPU"
    if memory_bytes:
        text += f", {output.size(memory_bytes)} memory"
    return text


def node_summary(node: NodeDocument) -> str:
    """Return a line with the number of all tasks on a node, their real usage and their requests."""
    used = _amounts(node["used"]["cpu_milli"], node["used"]["memory_bytes"])
    requested = _amounts(node["committed"]["cpu_milli"], node["committed"]["memory_bytes"])
    return f"tasks: {node.get('containers', 0):,}, using {used} (requested: {requested})"


def job_rows(tasks: Sequence[HeldTaskDocument]) -> list[list[object]]:
    """Return one row for each job with the totals of its tasks, the busiest job first."""
    by_job: dict[int, list[HeldTaskDocument]] = {}
    for task in tasks:
        by_job.setdefault(task["job"], []).append(task)
    busiest_first = sorted(by_job, key=lambda job: _used(by_job[job]), reverse=True)
    return [[job, len(by_job[job]), *usage_cells(by_job[job])] for job in busiest_first]


def usage_cells(tasks: Sequence[HeldTaskDocument]) -> list[str]:
    """Return the name, owner, requests, usage and note of some tasks of one job."""
    cpu_milli, memory_bytes = _used(tasks)
    is_measured = any(task.get("used_cpu_milli") is not None for task in tasks)
    return [
        tasks[0]["name"],
        tasks[0]["owner"],
        output.cores(sum(task["cpu_milli"] for task in tasks)),
        output.cores(cpu_milli) if is_measured else "-",
        output.size(sum(task["memory_bytes"] for task in tasks)),
        output.size(memory_bytes) if is_measured else "-",
        tasks[0]["home_away"],
    ]


def _used(tasks: Sequence[HeldTaskDocument]) -> tuple[int, int]:
    cpu_milli = sum(task.get("used_cpu_milli") or 0 for task in tasks)
    return cpu_milli, sum(task.get("used_memory_bytes") or 0 for task in tasks)
