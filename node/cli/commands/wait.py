"""`fofoca wait`: wait for jobs to finish."""

from __future__ import annotations

import sys
import time
from typing import Any

import click

from node.base.client.api_client import Agents
from node.base.errors import AgentUnreachable, ApiProblem
from node.base.notation.quantities import parse_duration
from node.base.plain_text import printable
from node.cli import connect, output
from node.cli.arguments import JOB_ID
from node.cli.exit_codes import TASK_FAILED, TIMED_OUT, CommandError

FINAL_STATES = frozenset({"succeeded", "failed", "cancelled", "lost"})
LONG_POLL_S = 30.0  # how long the node may hold one request
READ_MARGIN_S = 10.0
RETRY_S = 0.3
UNREACHABLE_S_MAX = 120.0  # how long to retry an unreachable home node when there is no timeout
FAILED_TASKS_SHOWN = 3
UNAVAILABLE = 503


@click.command()
@click.argument("ids", nargs=-1, required=True, type=JOB_ID, metavar="ID...")
@click.option("--timeout", metavar="TIME", help="Exit with code 124 after this time, such as 60s or 5m.")
@click.option("--json", "as_json", is_flag=True, help="Print the jobs as JSON when all have finished.")
@connect.connection_options
def wait(ids: tuple[int, ...], timeout: str | None, as_json: bool) -> None:
    """Wait for jobs to finish.

    The exit code is 0 if every task succeeded, 1 if any task did not, and 124 on timeout.
    """
    deadline = time.monotonic() + parse_duration(timeout, "timeout") if timeout else None
    agents = connect.agents()
    _check_ids(agents, ids)
    ended = []
    for job_id in ids:
        job = wait_for(agents, job_id, deadline)
        if job is None:
            raise CommandError(_timeout_message(agents, job_id, str(timeout)), TIMED_OUT)
        ended.append(job)
        if job["state"] != "succeeded":
            print(f"fofoca: {describe_outcome(job)}", file=sys.stderr)
    if as_json:
        output.print_json(ended)
    if any(job["state"] != "succeeded" for job in ended):
        raise click.exceptions.Exit(TASK_FAILED)


def _timeout_message(agents: Agents, job_id: int, timeout: str) -> str:
    """Return the error message for a timeout.

    If the job's home node is unreachable, the job may have finished anyway.
    """
    try:
        agents.get(f"/v1/jobs/{job_id}", count=0)
    except (AgentUnreachable, ApiProblem) as error:
        return f"Cannot determine within {timeout} whether job {job_id} has finished: {error}"
    return f"Job {job_id} did not finish within {timeout}."


def _check_ids(agents: Agents, ids: tuple[int, ...]) -> None:
    """Validate all IDs before waiting, so that a wrong ID is not reported hours later."""
    for job_id in ids if len(ids) > 1 else ():
        try:
            agents.get(f"/v1/jobs/{job_id}", count=0)
        except ApiProblem as problem:
            if problem.status != UNAVAILABLE:
                raise


def wait_for(agents: Agents, job_id: int, deadline: float | None, *, known: bool = False) -> dict[str, Any] | None:
    """Wait for a job to finish and return it, or return None at the deadline.

    If `known` is true, the job is known to exist, and restarts of its home node are tolerated from the start. Otherwise
    an agent must accept the first request.
    """
    began_at = time.monotonic()
    last_response_at = began_at if known else None
    while True:
        left = LONG_POLL_S if deadline is None else max(0.0, min(LONG_POLL_S, deadline - time.monotonic()))
        if last_response_at is None:
            left = 0.0
        try:
            response = agents.get(f"/v1/jobs/{job_id}", read_timeout_s=left + READ_MARGIN_S, wait_s=round(left, 3))
            last_response_at = time.monotonic()
            job: dict[str, Any] = response.json()
            if job["state"] in FINAL_STATES:
                return job
        except (AgentUnreachable, ApiProblem) as error:
            no_response = isinstance(error, AgentUnreachable) and error.is_unresponsive
            if not is_retryable(error, last_response_at or (began_at if no_response else None)):
                raise
            time.sleep(RETRY_S)
        if deadline is not None and time.monotonic() >= deadline:
            return None


def is_retryable(error: AgentUnreachable | ApiProblem, last_response_at: float | None) -> bool:
    """Return whether the error may be caused by an agent restart and should be retried.

    `last_response_at` is the monotonic time of the last response, or None if there was none.
    """
    if isinstance(error, ApiProblem) and error.status != 503:
        return False
    if last_response_at is None:
        return isinstance(error, ApiProblem)
    return time.monotonic() - last_response_at < UNREACHABLE_S_MAX


def describe_outcome(job: dict[str, Any]) -> str:
    """Summarize a finished job, such as `job 1001 (name) failed: task 3 on n2: exit code 7; ...`."""
    unsuccessful = [task for task in job.get("tasks", []) if task["state"] != "succeeded"]
    parts = [_describe_task(task) for task in unsuccessful[:FAILED_TASKS_SHOWN]]
    if not parts and (last := job.get("last_failure")):  # the failed task is not on the first page
        parts = [f"task {last['task']} on {last['node']}: {printable(last['reason'])}"]
    count = sum(count for state, count in job.get("counts", {}).items() if state != "succeeded") or len(unsuccessful)
    if count > len(parts):
        parts.append(f"and {count - len(parts)} more")
    return f"job {job['id']} ({job['name']}) {job['state']}" + (": " + "; ".join(parts) if parts else "")


def _describe_task(task: dict[str, Any]) -> str:
    where = f" on {task['node']}" if task.get("node") else ""
    reason = task.get("reason") or (
        f"exit code {task['exit_code']}" if task.get("exit_code") is not None else task["state"]
    )
    return f"task {task['index']}{where}: {printable(reason)}"
