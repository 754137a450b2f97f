"""`fofoca job update`: change the limits and health checks of an active job or its tasks."""

from typing import Any

import click

from fofoca.documents import TasksChangedDocument
from fofoca_cli import job_body, output
from fofoca_cli.arguments import JOB_TASKS, JobTasks
from fofoca_cli.options.job import live_options
from fofoca_cli.support import connect
from node.base.errors import InvalidValue
from node.base.notation.job_syntax import with_gpus
from scheduler.model.options import OPTIONS
from scheduler.model.ranges import size


@click.command(short_help="Change the limits of a pending or running job.")
@click.argument("job", type=JOB_TASKS, metavar="ID[.TASKS]")
@live_options
@click.option("--gpus", metavar="[TYPE:]N", help="Number of GPUs for each task, such as 2 or a100:2. 0 means none.")
@click.option(
    "--at-once", type=click.IntRange(0), help="Maximum number of array tasks that run at a time. 0 means no limit."
)
@click.option("--no-health", is_flag=True, help="Remove the health check.")
@output.json_option(lambda response: _print_changed(response))
@connect.connection_options
def update(job: JobTasks, **options: Any) -> TasksChangedDocument:
    """Change the limits of a pending or running job without restarting it.

    Settings that you omit keep their values. The change applies to all current and future tasks, or only to the
    running tasks that you select.

    You can also change the restart policy and the health check. A new health check replaces the old one, including all
    its settings. A time limit counts from the start of a task, and only operators can extend it while the task runs.

    For a pending job, you can also change the partition, reservation, dependencies, nodes, GPUs and constraints. New
    constraints replace the old ones. An empty --constraint or --reservation removes them.

    Each node checks that it has enough capacity. If a node rejects the change, the command prints the node and the
    reason, and nothing is changed.

    \b
    fofoca job update 12001 --memory 512M --limit-cpu 2
    fofoca job update 12001 --time 2h
    """
    body = body_of(options)
    job_body.reject_empty_values(click.get_current_context(), {**options, "reservation": None})
    if not body:
        raise click.UsageError("Nothing to update. Specify a limit, such as --memory 512M.")
    single_task = job.tasks[0][0] if size(job.tasks) == 1 else None  # the form that first-release agents accept
    selector = job.selector if single_task is None else job.id
    with job_body.errors_with_option_names():
        return connect.agents().update_job(selector, body, task=single_task).json()


def _print_changed(response: TasksChangedDocument) -> None:
    count = response["tasks"]
    output.print_warnings(response)
    line = f"{response['id']}: updated"
    if count:
        noun = "task" if count == 1 else "tasks"
        line += f", {count} running {noun}"
    print(line)


def body_of(options: dict[str, Any]) -> dict[str, Any]:
    """Return the request body, which contains only the fields to change."""
    if gpus := options["gpus"]:
        options = {
            **options,
            "extra": (*options["extra"], "gpu:0") if gpus == "0" else with_gpus(gpus, options["extra"]),
        }
    body = job_body.fields_of(options, (row for row in OPTIONS if row.live))
    if "constraints" in body:
        body["constraints"] = list(filter(None, body["constraints"]))
    if options["at_once"] is not None:
        body["at_once"] = options["at_once"]
    if options["no_health"]:
        life = body.setdefault("life", {})
        if "health" in life:
            raise InvalidValue(
                "no-health", "a health check", "Use either --no-health or health check options, not both."
            )
        life["health"] = None
    return body
