"""`fofoca job wait`: wait for jobs to finish."""

import sys
import time

import click

from fofoca.transport.agents import Agents
from fofoca_cli import output
from fofoca_cli.arguments import READ_WHOLE_ID
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import TASK_FAILED, TIMED_OUT, CommandError
from fofoca_cli.support.waiting import UNAVAILABLE, wait_for
from fofoca_cli.wholes import checked, this_run_option, unsuccessful_parts
from node.base.errors import AgentUnreachable, ApiProblem
from node.base.notation.quantities import parse_duration
from node.operations.job_outcome import describe_outcome
from scheduler.model.workflow_id import workflow_id


@click.command()
@click.argument("ids", nargs=-1, required=True, type=READ_WHOLE_ID, metavar="ID...")
@click.option("--timeout", metavar="TIME", help="Exit with code 124 after this time, such as 60s or 5m.")
@this_run_option
@click.option("--json", "as_json", is_flag=True, help="Print the jobs as JSON when all have finished.")
@connect.connection_options
def wait(ids: tuple[int, ...], timeout: str | None, reruns: int | None, as_json: bool) -> None:
    """Wait for jobs or workflows to finish, together with their reruns.

    The exit code is 0 if the newest run of every task succeeded, 1 if any did not, and 124 on timeout.
    """
    deadline = time.monotonic() + parse_duration(timeout, "timeout") if timeout else None
    agents = connect.agents()
    _check_ids(agents, ids, reruns)
    finished_jobs = []
    for job_id in ids:
        job = wait_for(agents, job_id, deadline, reruns=reruns)
        if job is None:
            raise CommandError(_timeout_message(agents, job_id, str(timeout), reruns), TIMED_OUT)
        finished_jobs.append(checked(job, reruns))
        for part in unsuccessful_parts(agents, job):
            print(f"fofoca: {describe_outcome(part)}", file=sys.stderr)
        workflow = job.get("asked", {}).get("workflow")
        if reruns and workflow and "steps" not in job and not workflow_id(workflow, job["id"]):
            advice = f"Its workflow has no ID of its own. List the steps with `fofoca job ls --workflow {job_id}`."
            print(f"fofoca: Job {job_id} is only one step. {advice}", file=sys.stderr)
    if as_json:
        output.print_json(finished_jobs)
    if any(job["state"] != "succeeded" for job in finished_jobs):
        raise click.exceptions.Exit(TASK_FAILED)


def _timeout_message(agents: Agents, job_id: int, timeout: str, reruns: int | None) -> str:
    """Return the error message for a timeout.

    If the job's home node is unreachable, the job may have finished anyway.
    """
    try:
        agents.get_job(job_id, count=0, reruns=reruns, wait_s=0)
    except (AgentUnreachable, ApiProblem) as error:
        return f"Cannot determine within {timeout} whether job {job_id} has finished: {error}"
    return f"Job {job_id} did not finish within {timeout}."


def _check_ids(agents: Agents, ids: tuple[int, ...], reruns: int | None) -> None:
    """Validate all IDs before waiting, so that a wrong ID is not reported hours later."""
    if len(ids) > 1:
        for job_id in ids:
            try:
                agents.get_job(job_id, count=0, reruns=reruns)
            except ApiProblem as problem:
                if problem.status != UNAVAILABLE:
                    raise
