"""`fofoca schedule`: manage cron jobs, which `fofoca submit --every` creates."""

import time
from pathlib import Path
from typing import Any, Literal

import click

from fofoca.documents import RunDocument, ScheduleDocument
from fofoca_cli import job_body, output
from fofoca_cli.arguments import JobTasks
from fofoca_cli.base.timezone import local_timezone
from fofoca_cli.bulk import for_each
from fofoca_cli.names import SCHEDULE
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from node.base.plain_text import printable
lazy from fofoca_cli.commands.logs import logs

name_argument = click.argument("name", type=SCHEDULE, metavar="NAME")
names_argument = click.argument("names", nargs=-1, required=True, type=SCHEDULE, metavar="NAME...")
owner_option = click.option("--owner", metavar="USER", help="Owner of the schedule (operators only).")


@click.group()
def schedule() -> None:
    """Manage cron jobs.

    \b
    fofoca schedule create --every day@03:00 --name backup --image backup:2 -- backup
    fofoca schedule show backup
    """


_print_schedules = output.Table[ScheduleDocument](
    SCHEDULE=lambda schedule: schedule["name"],
    OWNER=lambda schedule: schedule["owner"],
    EVERY=lambda schedule: schedule["every"],
    TIME_ZONE=lambda schedule: schedule["timezone"],
    NEXT=lambda schedule: "paused" if schedule["paused"] else format_local_time(schedule["next_unix_s"]),
    LAST=lambda schedule: schedule["runs"][-1]["state"] if schedule["runs"] else "",
    _=lambda schedule: schedule["doing"] or (schedule["runs"][-1]["reason"] if schedule["runs"] else ""),
)


@schedule.command("ls", short_help="List schedules.")
@click.option("--owner", metavar="USER", help="List only this user's schedules.")
@output.json_option(_print_schedules, "Print JSON, including recent runs.")
@connect.connection_options
def list_schedules(owner: str | None) -> list[ScheduleDocument]:
    """List your schedules. Operators see the schedules of all users."""
    return connect.agents().list_schedules(owner=owner).json()


_print_runs = output.Table[RunDocument](
    FOR=lambda run: format_local_time(run["unix_s"]),
    JOB=lambda run: run["job"],
    STATE=lambda run: run["state"],
    _=lambda run: run["reason"],
)


def _print_schedule(status: ScheduleDocument) -> None:
    print(summary(status))
    if "from_service" in status:
        print(printable(f"runs with the image, variables and secrets of {status['from_service']}"))
    _print_runs(status["runs"])


@schedule.command("logs", short_help="Print the output of a schedule's latest run.")
@name_argument
@click.option("--follow", "-f", is_flag=True, help="Stream output until the run finishes.")
@owner_option
@connect.connection_options
def print_logs(name: str, follow: bool, owner: str | None) -> None:
    """Print the output of a schedule's latest run. `fofoca schedule show` lists the jobs of earlier runs."""
    runs = connect.agents().get_schedule(name, owner=owner).json()["runs"]
    jobs = [run["job"] for run in runs if run["job"]]
    if not jobs:
        raise CommandError(f"The schedule {name} has not started a job yet. Run `fofoca schedule show {name}`.")
    click.get_current_context().invoke(logs, source=JobTasks(jobs[-1]), follow=follow)


@schedule.command("show", short_help="Show a schedule and its recent runs.")
@name_argument
@owner_option
@output.json_option(_print_schedule)
@connect.connection_options
def show(name: str, owner: str | None) -> ScheduleDocument:
    """Show when a schedule runs, and the results of its last ten runs."""
    return connect.agents().get_schedule(name, owner=owner).json()


def _add_action_command(name: Literal["pause", "resume", "run", "rm"], text: str, help_text: str) -> None:
    """Register a subcommand that applies the action `name` to each given schedule."""

    @schedule.command(name, short_help=text, help=help_text)
    @names_argument
    @owner_option
    @connect.connection_options
    def command(names: tuple[str, ...], owner: str | None) -> None:
        agents = connect.agents()

        def apply_action(schedule_name: str) -> None:
            if name == "rm":
                agents.remove_schedule(schedule_name, owner=owner)
                return
            status = agents.control_schedule(schedule_name, name, owner=owner).json()
            print(status["runs"][-1]["job"] if name == "run" else summary(status))

        for_each(names, apply_action)


_add_action_command(
    "pause", "Pause schedules.", "Pause schedules, so that they start no new runs. Running jobs continue."
)
_add_action_command(
    "resume", "Resume paused schedules.", "Resume paused schedules. Runs that were due during the pause are skipped."
)
_add_action_command(
    "run", "Run schedules once, immediately.", "Start one extra run of each schedule now, and print the job IDs."
)
_add_action_command("rm", "Remove schedules.", "Remove schedules. Running jobs continue.")


def create(
    command: tuple[str, ...], options: dict[str, Any], times: dict[str, str | None], *, test: bool
) -> ScheduleDocument:
    """Create or update a schedule, or only validate it if `test` is true.

    Without --name, an existing schedule for the same command is never changed.
    """
    for option in ("sync", "upload", "artifact", "retries"):
        if options.get(option):
            advice = "The next run tries again." if option == "retries" else "Use a shared directory or --volume."
            raise click.UsageError(f"--{option} cannot be combined with --every. {advice}")
    given_times = {name: value for name, value in times.items() if value}
    service = given_times.pop("from-service", "")
    if times["from-service"] is not None and not (service and command):
        raise click.UsageError("--from-service needs the name of a service, and a command after --.")
    if service:
        body = job_body.body_of(command, options) | given_times
        body["from_service"] = connect.agents().get_service(service).json()["name"]
    else:
        body = job_body.build_submission(command, options) | given_times
    body.setdefault("timezone", local_timezone())
    flags = {"new": not options["name"], "strict": options["strict"], "test": test}
    query = {name: 1 for name, enabled in flags.items() if enabled}
    name = body.get("name", "job")
    if not (options["image"] or service):
        body = job_body.with_submitter(body, Path(), options["export"])
    with job_body.errors_with_option_names(command, body):
        status = job_body.send(lambda sent: connect.agents().put_schedule(name, sent, **query).json(), body)
    output.print_warnings(status)
    return status


def summary(status: ScheduleDocument, *, dry_run: bool = False) -> str:
    """Return a one-line summary of a schedule."""
    if status["paused"]:
        next_run = "paused"
    else:
        next_run = f"next at {format_local_time(status['next_unix_s'])}"
    activity = f"; {printable(status['doing'])}" if status["doing"] else ""
    verb = "would run " if dry_run else ""
    return f"{status['name']}: {verb}every {status['every']} ({status['timezone']}), {next_run}{activity}"


def format_local_time(unix_s: float | None) -> str:
    """Format a timestamp in the local time zone."""
    if not unix_s:
        return "never"
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(unix_s))
