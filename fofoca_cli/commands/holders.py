"""`fofoca node who`: show who holds the nodes and their GPUs, and until when."""

import time
from collections.abc import Iterator
from typing import TypedDict, cast

import click

from fofoca.documents import GrantDocument, JobSummaryDocument, TaskDocument
from fofoca_cli import output
from fofoca_cli.support import connect


class Holding(TypedDict):
    """The resources that a job's running tasks have on one node, until the last of their time limits."""

    node: str
    user: str
    job: int
    partition: str
    cpu_milli: int
    memory_bytes: int
    gpus: int
    gpu_parts: int
    until_unix_s: float | None


def _until(holding: Holding) -> str:
    unix_s = holding["until_unix_s"]
    return "no limit" if unix_s is None else time.strftime("%Y-%m-%d %H:%M", time.localtime(unix_s))


@click.command(short_help="Show who holds nodes and GPUs, and until when.")
@click.argument("nodes", nargs=-1, metavar="[NODE]...")
@output.json_option(
    output.Table[Holding](
        NODE=lambda holding: holding["node"],
        USER=lambda holding: holding["user"],
        JOB=lambda holding: holding["job"],
        PARTITION=lambda holding: holding["partition"],
        CPU=lambda holding: output.cores(holding["cpu_milli"]),
        MEMORY=lambda holding: output.size(holding["memory_bytes"]),
        GPUS=lambda holding: f"{holding['gpu_parts']} shared" if holding["gpu_parts"] else holding["gpus"],
        UNTIL=_until,
    )
)
@connect.connection_options
def who(nodes: tuple[str, ...]) -> list[Holding]:
    """Show the running jobs of all users by node, with the time at which their limits expire.

    Users need the setting `policy/default public_queue=true`.
    """
    agents = connect.agents()
    for name in nodes:
        agents.get_node(name)  # A misspelt node must not look idle.
    holdings: dict[tuple[str, int], Holding] = {}
    for job in output.note_absent(agents.list_holders()):
        for new in _holdings(job):
            old = holdings.get((new["node"], new["job"]))
            holdings[new["node"], new["job"]] = new if old is None else _sum(old, new)
    return [holdings[node, job] for node, job in sorted(holdings) if not nodes or node in nodes]


def _holdings(job: JobSummaryDocument) -> Iterator[Holding]:
    running = [task for task in job["listed"] if task["state"] == "running"]
    if not any("grants" in task for task in running):
        running = [task for task in running if "layout" in task] or running  # A layout covers its whole gang.
    for task in running:
        request = job["asked"] | task.get("asked", {})
        limit_s = task.get("time_limit_s", job["asked"].get("time_limit_s"))
        for share in task.get("grants") or task.get("layout") or [_own_share(job, task)]:
            yield Holding(
                node=share["node"],
                user=job["owner"],
                job=job["id"],
                partition=request.get("partition", ""),
                cpu_milli=share["cpu_milli"],
                memory_bytes=share["memory_bytes"],
                gpus=share.get("extra", {}).get("gpu", 0),
                gpu_parts=int("gpu" in job["asked"] and "gpu" not in share.get("extra", {})),
                until_unix_s=limit_s and task["started_unix_s"] + task["frozen_s"] + limit_s,
            )


def _own_share(job: JobSummaryDocument, task: TaskDocument) -> GrantDocument:
    members = [component for component in job["asked"].get("components", ()) for _ in range(component.get("nodes", 1))]
    request = members[task["index"]] if members else job["asked"]
    return cast("GrantDocument", {**request, **task.get("asked", {}), **task.get("resize", {}), "node": task["node"]})


def _sum(first: Holding, second: Holding) -> Holding:
    ends = first["until_unix_s"], second["until_unix_s"]
    return first | {
        "cpu_milli": first["cpu_milli"] + second["cpu_milli"],
        "memory_bytes": first["memory_bytes"] + second["memory_bytes"],
        "gpus": first["gpus"] + second["gpus"],
        "gpu_parts": first["gpu_parts"] + second["gpu_parts"],
        "until_unix_s": None if None in ends else max(filter(None, ends)),
    }
