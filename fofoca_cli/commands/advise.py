"""`fofoca job advise`: recommend resource requests from measured usage."""

import sys
from collections.abc import Iterator
from typing import Literal, TextIO

import click

from fofoca.documents import AdviceDocument, JobDocument
from fofoca.transport.agents import Agents
from fofoca_cli import output
from fofoca_cli.arguments import READ_WHOLE_ID
from fofoca_cli.support import connect
from fofoca_cli.support.task_pages import fetch_full_job
from node.agent.notify.advice import advice, format_gpu_usage, gpu_advice, summarize_usage
from node.base.errors import ApiProblem
from node.base.plain_text import printable
from node.operations.job_outcome import memory_advice
from scheduler.model.gpu_usage import from_document

MIN_RELATIVE_CHANGE = 0.1
"""The fraction of the current request that a change must exceed to be recommended."""


@click.command(short_help="Recommend resource requests from past usage.")
@click.argument("job", required=False, type=READ_WHOLE_ID, metavar="[ID]")
@click.option("--apply", is_flag=True, help="Apply the recommendations to services. Batch jobs are not changed.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@connect.connection_options
def advise(job: int | None, apply: bool, as_json: bool) -> None:
    """Compare the resource requests of running jobs with their usage, and recommend new requests.

    A task's CPU need is its highest usage over a window of a few minutes. Its memory need is its peak, without the page
    cache. The recommendation adds 20%, and the busiest instance decides for a service. A task must run for an hour
    before it gets a recommendation.

    ID selects one job or workflow, and adds the usage of its finished tasks. --json prints only the running ones.
    """
    agents = connect.agents()
    whole = None if job is None else fetch_full_job(agents, job, reruns=1)
    response = agents.list_advice()
    if missing := response.missing:
        print(f"fofoca: No response from {missing}. Tasks running there are not included.", file=sys.stderr)
    rows: list[AdviceDocument] = response.json()
    if whole is not None:
        runs = {run["id"] for run in whole.get("runs", ())} or {whole["id"]}
        rows = [row for row in rows if row["job"] in runs]
    advised = sorted(filter(_is_significant, rows), key=lambda row: -_freed(row)["cpu_milli"])
    if as_json:
        output.print_json(rows)
    else:
        lines = [] if whole is None else list(_describe_finished(agents, whole))
        for line in lines:
            print(line)
        if rows or not lines:
            _print(rows, advised)
    if apply:
        services = [row for row in advised if row["kind"] == "service"]
        if missing:
            services = _fully_measured(agents, services, set(missing.split(",")))
        _apply(agents, services, sys.stderr if as_json else sys.stdout)


def _describe_finished(agents: Agents, whole: JobDocument) -> Iterator[str]:
    """Compare the request of a job, or of each step of a workflow, with the usage of its finished tasks."""
    steps = (fetch_full_job(agents, step["id"], reruns=1) for step in whole.get("steps", ()))
    for job in steps if "steps" in whole else (whole,):
        if usage := summarize_usage(job["tasks"]):
            requested = _amounts(job["asked"].get("cpu_milli", 0), job["asked"].get("memory_bytes", 0))
            used = _amounts(round(1000 * usage.cpu_s / max(usage.run_s, 1.0)), usage.peak_bytes)
            yield f"{job['id']} {job['name']}: requests {requested}, used {used} for {output.duration(usage.longest_s)}"
            if gpus := format_gpu_usage(usage.gpu):
                yield f"  GPUs: {gpus}"
            lines = [f"It {line}" for line in advice(job["asked"], usage)] + memory_advice(job)
            yield from (f"  {line}" for line in lines or ["No recommendations: a smaller request would save little"])


def _fully_measured(agents: Agents, rows: list[AdviceDocument], missing: set[str]) -> list[AdviceDocument]:
    """Omit and report the services with a task on a `missing` node, because that task may be the busiest."""
    measured = []
    row_by_service = {(row["owner"], row["service"] or row["job"]): row for row in rows}
    for row in row_by_service.values():
        if row["service"]:
            service = agents.get_service(row["service"], owner=row["owner"]).json()
            nodes = {instance["node"] for instance in service["instances"]}
        else:
            nodes = {task["node"] for task in fetch_full_job(agents, row["job"])["tasks"]}
        if unknown := ", ".join(sorted(nodes & missing)):
            name = row["service"] or row["job"]
            print(f"fofoca: {name} was not updated: its usage on {unknown} is unknown. Try again.", file=sys.stderr)
        else:
            measured.append(row)
    return measured


def _print(rows: list[AdviceDocument], advised: list[AdviceDocument]) -> None:
    gpu_lines = [
        f"{row['job']} {row['name']}: {line}"
        for row in rows
        if row["ask_cpu_milli"] is not None and (usage := from_document(row.get("gpu")))
        for line in gpu_advice(usage, row["gpus"], row["gpu_part_bytes"])
    ]
    for line in (*gpu_lines, *map(_line, advised)):
        print(line)
    freed = [tuple(_freed(row).values()) for row in advised]
    if advised:
        totals = []
        for sign, meaning in ((1, "would be freed"), (-1, "more would be requested")):
            cpu_milli = sum(max(0, sign * cpu) for cpu, _ in freed)
            memory_bytes = sum(max(0, sign * memory) for _, memory in freed)
            if cpu_milli or memory_bytes:
                totals.append(f"{_amounts(cpu_milli, memory_bytes)} {meaning}")
        print("Total:", "; ".join(totals))
    elif gpu_lines:
        return
    elif rows:
        recent_count = sum(row["ask_cpu_milli"] is None for row in rows)
        reason = f": {recent_count} of {len(rows)} jobs have run for less than an hour" if recent_count else ""
        print(f"No recommendations{reason}")
    else:
        print("No recommendations: no running job has been measured yet. For a finished job, add its ID.")


def _is_significant(row: AdviceDocument) -> bool:
    if row["ask_cpu_milli"] is None:
        return False
    freed = _freed(row)
    return any(abs(freed[name]) > MIN_RELATIVE_CHANGE * row["tasks"] * row[name] for name in freed)


def _freed(row: AdviceDocument) -> dict[Literal["cpu_milli", "memory_bytes"], int]:
    cpu_milli, memory_bytes = _recommended(row)
    return {
        "cpu_milli": row["tasks"] * (row["cpu_milli"] - cpu_milli),
        "memory_bytes": row["tasks"] * (row["memory_bytes"] - memory_bytes),
    }


def _recommended(row: AdviceDocument) -> tuple[int, int]:
    """Return the recommended millicores and bytes of memory of a row that has a recommendation."""
    assert row["ask_cpu_milli"] is not None
    assert row["ask_memory_bytes"] is not None
    return row["ask_cpu_milli"], row["ask_memory_bytes"]


def _line(row: AdviceDocument) -> str:
    requested = _amounts(row["cpu_milli"], row["memory_bytes"])
    needs = _amounts(row["needs_cpu_milli"], row["needs_memory_bytes"])
    recommended = _amounts(*_recommended(row))
    task_count_text = f" ({row['tasks']} tasks)" if row["tasks"] > 1 else ""
    return (
        f"{row['job']} {row['name']}{task_count_text}: requests {requested}, needs {needs}; recommended: {recommended}"
    )


def _amounts(cpu_milli: int, memory_bytes: int) -> str:
    cores = f"{cpu_milli / 1000:.3g}"
    text = "1 core" if cores == "1" else f"{cores} cores"
    if memory_bytes:
        text += f" and {output.size(memory_bytes)}"
    return text


def _apply(agents: Agents, rows: list[AdviceDocument], out: TextIO) -> None:
    """Update each service once. If an update is rejected, report it and continue with the other services."""
    done = set()
    for row in rows:
        cpu_milli, memory_bytes = _recommended(row)
        limit = max(row["memory_limit_bytes"], memory_bytes)  # lowering the request does not lower the limit
        body = {
            "cpu_milli": cpu_milli,
            "memory_bytes": memory_bytes,
            "limit": {"memory_bytes": limit},
        }
        service = row["service"]
        key = (row["owner"], service) if service else row["job"]
        if key in done:
            continue
        done.add(key)
        name = service or f"{row['job']} {row['name']}"
        try:
            if service:
                agents.update_service(service, {**body, "name": service}, owner=row["owner"])
            else:
                agents.update_job(row["job"], body)
        except ApiProblem as problem:
            print(f"fofoca: {name}: {printable(str(problem))}", file=sys.stderr)
        else:
            print(f"{name}: updated", file=out)
