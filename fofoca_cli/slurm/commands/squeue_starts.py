"""Add the forecast's start times to `squeue --start`."""

import sys
from collections.abc import Iterable
from time import time

from fofoca.routes import API
from fofoca_cli.slurm.agent_client import AgentClient
from fofoca_cli.slurm.jobs import ListedJob
from fofoca_cli.support.expected_starts import describe_progress
from node.base.errors import AgentUnreachable, ApiProblem

NAMED_JOBS_MAX = 500


def add_forecast(agent: AgentClient, jobs: Iterable[ListedJob]) -> None:
    """Give an expected start to the waiting jobs that have neither a reservation nor a future `--begin` time."""
    untimed = {job["id"]: job for job in jobs if _lacks_start(job)}
    if not untimed:
        return
    ids = ",".join(map(str, untimed)) if len(untimed) <= NAMED_JOBS_MAX else None
    try:
        forecast = agent.get_once(API.get_queue_starts(ids=ids))
    except ApiProblem, AgentUnreachable:  # The forecast is optional.
        return
    for row in forecast["jobs"]:
        job = untimed.pop(row["job"], None)
        # The column has no room for a caveat, so a guess stays N/A.
        if job is not None and row["start_in_s"] is not None and not row["note"]:
            job["expected_start_unix_s"] = time() + row["start_in_s"]
    if untimed and forecast["status"] == "computing" and sys.stderr.isatty():
        print(f"squeue: Start times are {describe_progress(forecast)}.", file=sys.stderr)


def _lacks_start(job: ListedJob) -> bool:
    if job["waits_for"] in ("", "hold", "begin"):
        return False
    return "expected_start_unix_s" not in job
