"""seff: report how much of its requested resources a job used, and recommend future requests."""

import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from fofoca.documents import TaskDocument
from fofoca_cli.slurm.agent_client import AgentClient
from fofoca_cli.slurm.cluster_name import cluster_name
from fofoca_cli.slurm.commands.own_cluster import require_own_cluster
from fofoca_cli.slurm.job_listing import lines
from fofoca_cli.slurm.jobs import UNFINISHED, JobRow, ListedJob
from fofoca_cli.slurm.options.job_selection import ResolvedIds, matches_selector
from fofoca_cli.slurm.options.option_parser import OptionError, table_of
from fofoca_cli.slurm.own_job import parse_current_job
from fofoca_cli.support.task_pages import tasks_from
from node.agent.notify.advice import JobUsage, advice, format_energy, summarize_usage
from node.base.errors import InvalidValue
from node.base.notation.task_ranges import format_ranges
from scheduler.model.formatting import format_elapsed
from scheduler.model.gpu_usage import GpuUsage
from scheduler.model.ranges import Ranges, ranges_contain
lazy from fofoca_cli.slurm.output.job_columns import group_name

OPTIONS = table_of(
    flags="debug/d help/h",
)


FAILURES = ("FAILED", "TIMEOUT", "OUT_OF_MEMORY", "NODE_FAIL")
"""If any array element is in one of these states, that state is reported for the whole array."""


def main(arguments: Sequence[str]) -> int:
    """Print a report for each job or array element."""
    parsed = OPTIONS.parse(arguments, anywhere=True)
    require_own_cluster(parsed.values)
    if not parsed.words:
        raise OptionError("error: Specify a job ID, such as 1001 or 1001_3.")
    code = 0
    for word in parsed.words:
        try:
            job, ranges = parse_current_job(word)
        except InvalidValue:
            raise OptionError(f"error: {word!r} is not a valid job ID.") from None
        agent = AgentClient()
        jobs = agent.jobs(ids=job, tasks="all")
        agent.warn_about_history()
        if not jobs:
            print(f"Job not found: {word}", file=sys.stderr)
            code = 1
            continue
        _, ranges = ResolvedIds(jobs).own_run((job, ranges))
        for text in _report(agent, jobs[0], ranges):
            print(text)
    return code


def _report(agent: AgentClient, job: ListedJob, ranges: Ranges) -> list[str]:
    rows = [row for row in lines(job) if matches_selector(row, job["id"], ranges)]
    tasks = [task for task in job["listed"] if not ranges or ranges_contain(ranges, task["index"])]
    if not rows:
        return [f"Job not found: {job['id']}"]
    line = next((row for row in rows if row.state in FAILURES), rows[0])
    if job["asked"].get("array") and any(len(task.get("layout", ())) > 1 for task in tasks):
        tasks = _with_all_ranks(agent, job["id"], ranges)
    usage = summarize_usage(tasks)
    code, _, signal = line.exit_code.partition(":")
    if signal != "0":
        code = line.exit_code
    report = [f"Job ID: {line.id if ranges else job['id']}", f"Cluster: {cluster_name()}"]
    report.append(f"User/Group: {job['owner']}/{group_name(line.asked.get('gid') or 0)}")
    if usage is None or line.state == "RUNNING":
        report.append(f"State: {line.state}")
        if line.state in UNFINISHED:
            report.append("Efficiency is available after the job has finished. Use sstat for running jobs.")
        else:
            report.append("The last attempt did not run. Use sacct --duplicates for earlier ones.")
        return report
    report.append(f"State: {line.state} (exit code {code})")
    request = _request_at_peak(line, tasks, usage)
    return [
        *report,
        *_efficiency(line, usage, sum(row.core_s for row in rows)),
        *_memory_lines(line, usage, request.get("memory_bytes", 0)),
        *_gpu_lines(usage.gpu or GpuUsage(0)),
        *(f"Advice: {suggestion}" for suggestion in advice({**line.asked, **request}, usage)),
    ]


def _with_all_ranks(agent: AgentClient, job_id: int, ranges: Ranges) -> list[TaskDocument]:
    selector = f"{job_id}.{format_ranges(ranges)}" if ranges else job_id
    return list(tasks_from(0, lambda first: agent.get_job(selector, ranks=1, first=first)))


def _request_at_peak(line: JobRow, tasks: Sequence[TaskDocument], usage: JobUsage) -> Mapping[str, Any]:
    """Return the size of the container that had the highest memory peak."""
    has_shares = "per_task" in (line.asked.get("flexible") or {})
    shares = {share["index"]: share for task in tasks for share in task.get("layout", ()) if has_shares}
    components = [size for size in line.asked.get("components", ()) for _ in range(size.get("nodes", 1))]
    for task in tasks:
        result = task.get("result")
        if not result or result["memory_peak_bytes"] != usage.peak_bytes:
            continue
        if grants := task.get("grants"):
            return grants[0]
        return components[task["index"]] if components else shares.get(task["index"], line.asked)
    return line.asked


def _efficiency(line: JobRow, usage: JobUsage, reserved_s: float) -> list[str]:
    """Return the lines about size and CPU. CPU time is summed over tasks."""
    cores = max(1, line.cpus // line.node_count)
    tasks = line.tasks if line.node_count > 1 else usage.tasks * line.tasks  # A multi-node job has a result per node.
    size_lines = []
    if tasks > 1:
        size_lines.append(f"Tasks: {tasks}")
    if line.cpus == 1:
        size_lines.append("Cores: 1")
    else:
        size_lines += [f"Nodes: {line.node_count}", f"Cores per node: {cores}"]
    return [
        *size_lines,
        f"CPU Utilized: {format_elapsed(usage.cpu_s)}",
        f"CPU Efficiency: {_percent(usage.cpu_s, reserved_s)} of {format_elapsed(reserved_s)} core-walltime",
        f"Job Wall-clock time: {format_elapsed(usage.longest_s)}",
    ]


def _memory_lines(line: JobRow, usage: JobUsage, requested_bytes: int) -> list[str]:
    if not usage.peak_bytes:
        return ["Memory Utilized: not measured"]
    efficiency = f"{_percent(usage.peak_bytes, requested_bytes)} of {_size(requested_bytes)}"
    scope = " per node" if line.node_count > 1 else ""
    return [f"Memory Utilized: {_size(usage.peak_bytes)}", f"Memory Efficiency: {efficiency}{scope}"]


def _gpu_lines(gpu: GpuUsage) -> Iterator[str]:
    if gpu.utilization is not None:
        yield f"GPU Efficiency: {_percent(gpu.utilization, 1)}"
    if gpu.memory_peak_bytes is not None:
        size = f" of {_size(gpu.size_bytes)}" if gpu.size_bytes else ""
        yield f"GPU Memory Utilized: {_size(gpu.memory_peak_bytes)}{size} per GPU"
    if gpu.energy_joules is not None:
        yield f"GPU Energy: {format_energy(gpu.energy_joules)}"


def _percent(part: float, whole: float) -> str:
    return f"{100 * part / whole if whole else 0:.2f}%"


def _size(count: float) -> str:
    """Format a size as seff does, for example `2.10 GB`."""
    for unit in ("B", "KB", "MB", "GB"):
        if count < 1024:
            return f"{count:.2f} {unit}"
        count /= 1024
    return f"{count:.2f} TB"
