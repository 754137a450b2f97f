"""`fofoca submit`: submit a job and print its ID."""

import os
from typing import Any

import click

from fofoca.documents import ForecastDocument
from fofoca_cli import job_body, output
from fofoca_cli.arguments import WHOLE_ID
from fofoca_cli.explanation import cause_lines, conclusion_lines
from fofoca_cli.job_results import finish
from fofoca_cli.options import job
from fofoca_cli.reruns import report, rerun_options
from fofoca_cli.support import connect
from fofoca_cli.support.repeated_commands import require_own_process
lazy from fofoca.reruns import Rerun
lazy from fofoca_cli.commands.schedule import create, summary
lazy from fofoca_cli.workflow_file import submit_workflow


@click.command(cls=job.SubmitCommand)
@job.options
@click.option("--file", "workflow", metavar="FILE", type=click.Path(), help="Submit the workflow in this TOML file.")
@click.option(
    "--rerun",
    metavar="ID",
    type=WHOLE_ID,
    help="Run only what this earlier job or workflow lacks, or what has changed.",
)
@rerun_options
@job.sync_option
@job.pip_option
@click.option("--wait", is_flag=True, help="Wait for the job to finish, and exit with code 1 unless it succeeded.")
@click.option("--test-only", is_flag=True, help="Submit nothing, and show when the job would start or what would run.")
@click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
@click.option("--every", metavar="TIMES", help="Run the job on a schedule: 10m, day@03:00 or '0 3 * * *'.")
@click.option(
    "--timezone", metavar="ZONE", help="Time zone for --every, such as America/Sao_Paulo.  [default: your time zone]"
)
@click.option(
    "--overlap",
    type=click.Choice(["skip", "queue", "replace"]),
    help="Action to take if a run is due while the previous run is still active.",
)
@click.option("--missed", type=click.Choice(["last", "none"]), help="Which missed runs to start after an outage.")
@click.option(
    "--from-service",
    metavar="NAME",
    help="Run a schedule with this service's current image, variables and secrets.",
)
@connect.connection_options
def submit(
    command: tuple[str, ...],
    workflow: str | None,
    rerun: int | None,
    start_from: tuple[str, ...],
    no_resume: bool,
    pip: tuple[str, ...],
    as_json: bool,
    test_only: bool,
    wait: bool,
    every: str | None,
    timezone: str | None,
    overlap: str | None,
    missed: str | None,
    from_service: str | None,
    **given: Any,
) -> None:
    """Submit a job to any node and print its ID. Everything after `--` is the command.

    Without --image, the command runs as you, in the current directory, with your environment and a node's software.
    With an image and no command, the image's default command runs. `fofoca logs ID` prints the output.

    Without `--`, the first argument can be a batch script. The script runs as you, in your current directory, on the
    host file system of a node. Its #SBATCH directives apply, and its output goes to slurm-ID.out.

    \b
    fofoca submit --cpu 2 --memory 1G python3 analyze.py data.csv
    fofoca submit --image python:3.15 --sync --wait python3 analyze.py data.csv
    fofoca submit --array 0-99 --gpus 1 --time 1h --image train -- ./train
    fofoca submit job.sh ARGUMENT...
    fofoca submit --upload data.csv --artifact out.txt -- ./analyze
    fofoca submit --pip requirements.txt --upload train.py -- python3 train.py
    fofoca submit --file pipeline.toml
    fofoca submit --rerun last --each-row edited.csv -- ./train {rate}
    fofoca submit --every day@03:00 --name backup --image backup -- backup
    """
    if wait or given.get("sync"):
        require_own_process()
    times = {"every": every, "timezone": timezone, "overlap": overlap, "missed": missed, "from-service": from_service}
    if pip and (workflow is not None or every is not None):
        raise click.UsageError("--pip cannot be combined with --file or --every. Use a step's `pip` key, or an image.")
    earlier = _rerun(rerun, start_from, no_resume, test_only, given["strict"] or every is not None)
    if wait and (test_only or every is not None):
        raise click.UsageError("--wait cannot be combined with --test-only or --every, which start no job.")
    if workflow is not None:
        incompatible = {"a command": command, "--name": given["name"], "--export": given["export"]}
        _refuse_with_file(incompatible | {f"--{name}": value for name, value in times.items()})
        jobs = submit_workflow(workflow, given, earlier, test_only=test_only)
        report(jobs, os.path.dirname(workflow) or ".", as_json=as_json, wait=wait, test_only=test_only)
        return
    if every is not None:
        _create_schedule(command, given, times, test_only=test_only, as_json=as_json)
        return
    for name, value in times.items():
        if value is not None:
            raise click.UsageError(f"--{name} requires --every.")
    if earlier is not None:
        report(job_body.rerun_job(command, given, pip, earlier), ".", as_json=as_json, wait=wait, test_only=test_only)
    else:
        _submit_job(command, given, pip, test_only=test_only, as_json=as_json, wait=wait)


def _submit_job(
    command: tuple[str, ...], given: dict[str, Any], pip: tuple[str, ...], *, test_only: bool, as_json: bool, wait: bool
) -> None:
    if test_only:
        forecast = job_body.submit_job(command, given, test_only=1)
        if as_json:
            output.print_json(forecast)
        else:
            print(forecast_text(forecast))
        return
    accepted = job_body.submit_job(command, given, pip=pip)
    output.print_warnings(accepted)
    if as_json:
        output.print_json(accepted)
    else:
        print(accepted["id"])
    finish([accepted["id"]], ".", wait=wait)


def _rerun(
    job_id: int | None, start_from: tuple[str, ...], no_resume: bool, test_only: bool, is_excluded: bool
) -> Rerun | None:
    if job_id is None and (start_from or no_resume):
        raise click.UsageError(f"{'--from' if start_from else '--no-resume'} requires --rerun.")
    if job_id is not None and is_excluded:
        raise click.UsageError("--rerun cannot be combined with --strict or --every.")
    return None if job_id is None else Rerun(job_id, start_from, no_resume, test_only)


def _create_schedule(
    command: tuple[str, ...], given: dict[str, Any], times: dict[str, str | None], *, test_only: bool, as_json: bool
) -> None:
    schedule_status = create(command, given, times, test=test_only)
    if as_json:
        output.print_json(schedule_status)
    else:
        print(summary(schedule_status, dry_run=test_only))


def _refuse_with_file(incompatible: dict[str, Any]) -> None:
    for name, value in incompatible.items():
        if value:
            raise click.UsageError(f"--file cannot be combined with {name}.")


def forecast_text(forecast: ForecastDocument) -> str:
    """Describe where and when a job would start. The conclusion is on the first line, and the causes follow it."""
    if forecast["places"]:
        return "would start now on " + ", ".join(f"{node} ({count})" for node, count in forecast["places"].items())
    if forecast.get("never"):
        return f"would never start; {forecast['summary']}"
    in_s = forecast["start_in_s"]
    if in_s is None:
        when = "start time unknown"
    else:
        when = f"would start in {output.duration(in_s)} at the earliest"
    if forecast.get("needs_preemption"):
        start = f"in {output.duration(in_s)}" if in_s else "now"
        when = f"could start {start} if it can preempt enough lower-tier tasks, and otherwise would wait"
    waiting = forecast.get("ahead")
    if waiting is None:
        waiting = forecast["waiting"]
    if waiting:
        ahead = [f"{waiting} {'job is' if waiting == 1 else 'jobs are'} ahead in the queue"]
    else:
        ahead = []
    conclusion = conclusion_lines(forecast) or [when, *ahead]
    return "\n  ".join([*conclusion, *cause_lines(forecast)])
