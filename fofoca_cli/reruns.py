"""The options that `submit --rerun` and `job rerun` share, and the output of reruns and workflows."""

from collections.abc import Callable
from typing import Any

import click

from fofoca.documents import NamedJobsDocument, PlannedTasksDocument
from fofoca_cli import job_body, output
from fofoca_cli.job_results import finish
from node.base.plain_text import printable
lazy from fofoca.wholes import ids_of

PLAN_LINES_MAX = 20
RANGES_LENGTH_MAX = 60


def rerun_options[Command: Callable[..., Any]](command: Command) -> Command:
    help_ = "In a rerun, run this step or job and its dependents in full, and keep the other results."
    command = click.option("--from", "start_from", metavar="STEP", multiple=True, help=help_)(command)
    return click.option("--no-resume", is_flag=True, help="In a rerun, ignore the stored checkpoints.")(command)


def report(
    accepted: NamedJobsDocument, directory: str, *, as_json: bool, wait: bool, test_only: bool, with_plan: bool = True
) -> None:
    """Print the new jobs of a workflow or a rerun, and wait for the whole if that was requested."""
    output.print_warnings(accepted)
    plan = accepted.get("plan", [])
    if resumed := sum(tasks["resumed"] for tasks in plan):
        subject = "1 task continues from its" if resumed == 1 else f"{resumed:,} tasks continue from their"
        click.echo(f"fofoca: {subject} checkpoint. To start from the beginning, use --no-resume.", err=True)
    if test_only and as_json:
        output.print_json(plan)
    elif test_only:
        lines = [f"would run {_describe(tasks)}" for tasks in plan]
        lines += (f"would remove {_describe(tasks)}" for tasks in accepted.get("removed", ()))
        print("\n".join(lines) or _nothing_to_run(accepted))
    else:
        _print_jobs(accepted, plan if with_plan else [], as_json=as_json)
        finish(ids_of(accepted), directory, wait=wait)


def _print_jobs(accepted: NamedJobsDocument, plan: list[PlannedTasksDocument], *, as_json: bool) -> None:
    notes = [f"running {_describe(tasks)}" for tasks in plan[:PLAN_LINES_MAX]]
    if len(plan) > PLAN_LINES_MAX:
        notes.append(f"running {len(plan) - PLAN_LINES_MAX:,} more groups of tasks")
    notes += (f"removed {_describe(tasks)}" for tasks in accepted.get("removed", ()))
    if not accepted["jobs"] and "removed" not in accepted:
        notes.append(_nothing_to_run(accepted))
    if workflow := accepted.get("workflow"):
        notes.append(f"The workflow's ID is {workflow}. `fofoca job wait {workflow}` waits for all steps.")
    for note in notes:
        click.echo(f"fofoca: {note}", err=True)
    if as_json:
        output.print_json(accepted["jobs"])
    elif printed := list(accepted["jobs"].values()) or ids_of(accepted):
        print(*printed, sep="\n")


def _describe(tasks: PlannedTasksDocument) -> str:
    indices = tasks["tasks"]
    if len(indices) > RANGES_LENGTH_MAX:
        indices = indices[:RANGES_LENGTH_MAX].rpartition(",")[0] + f",... ({tasks['count']:,} in all)"
    selected = f", {'task' if tasks['count'] == 1 else 'tasks'} {indices}" if indices else ""
    return printable(": ".join(filter(None, (tasks["step"] + selected, tasks["reason"]))))


def _nothing_to_run(accepted: NamedJobsDocument) -> str:
    text = "Nothing to rerun: all tasks have succeeded or still can."
    if job_body.is_synced():
        return text
    step = accepted.get("name", "STEP")
    return f"{text} Edits to files are seen only with --sync or --upload. To run it anyway, add --from {step}."
