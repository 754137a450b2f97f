"""The option and the requests of the commands that act on a job with its reruns, or on a workflow."""

import click

from fofoca.documents import JobDocument
from fofoca.wholes import missing_runs
from fofoca_cli.support.risk_prompt import print_warning
lazy from fofoca.transport.agents import Agents

FAILED_STEPS_MAX = 3

this_run_option = click.option(
    "--this-run",
    "reruns",
    is_flag=True,
    is_eager=True,  # It changes the meaning of `last`.
    callback=lambda _context, _parameter, value: None if value else 1,
    help="Select only the job with this ID, without its earlier and later runs.",
)
"""Passes `reruns`, which is the value of the API's parameter."""


def checked(job: JobDocument, reruns: int | None) -> JobDocument:
    """Return a job, after a warning if it lacks the requested reruns."""
    for text in missing_runs(job) if reruns else ():
        print_warning(text)
    return job


def unsuccessful_parts(agents: Agents, job: JobDocument) -> list[JobDocument]:
    """Return a finished job if it did not succeed, or the first steps that explain why a workflow did not."""
    if job["state"] == "succeeded":
        return []
    if "steps" not in job:
        return [job]
    steps = [step for step in job["steps"] if step["state"] == job["state"]]
    return [agents.get_job(step["id"], reruns=1).json() for step in steps[:FAILED_STEPS_MAX]]
