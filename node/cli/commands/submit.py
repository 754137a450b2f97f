"""`fofoca submit`: submits a job and prints its id."""

from __future__ import annotations

from typing import Any

import click

from node.cli import connect, job_body, output
from node.cli.options import job


@click.command(cls=job.JobCommand)
@job.options
@click.option("--test-only", is_flag=True, help="Submit nothing; say where and when it would start.")
@click.option("--json", "as_json", is_flag=True, help='Print {"id", "home"} instead of the id alone.')
@click.option("--every", metavar="TIMES", help="Run it again and again: 10m, day@03:00, '0 3 * * *'.")
@click.option("--timezone", metavar="ZONE", help="Whose clock --every means: America/Sao_Paulo.  [default: yours]")
@click.option(
    "--overlap",
    type=click.Choice(["skip", "queue", "replace"]),
    help="For a run that is due while the last still goes.",
)
@click.option("--missed", type=click.Choice(["last", "none"]), help="What to make up for after an outage.")
@connect.asks_node
def submit(
    command: tuple[str, ...],
    as_json: bool,
    test_only: bool,
    every: str | None,
    timezone: str | None,
    overlap: str | None,
    missed: str | None,
    **given: Any,
) -> None:
    """Submit a job to any node, and print its id alone: everything after `--` is the command.

    Without a command the image's own runs. Without `--` the first word may be a script: it runs where you are, as you,
    on the nodes' own software, as its #SBATCH lines say, and writes slurm-ID.out.

    \b
    fofoca submit --cpu 250m --memory 64M --image busybox -- echo hello
    fofoca submit job.sh ARGUMENT...
    fofoca submit --every day@03:00 --name backup --image backup -- backup
    """
    times = {"every": every, "timezone": timezone, "overlap": overlap, "missed": missed}
    if every is not None:
        from node.cli.commands.schedule import create, summary

        told = create(command, given, times, test=test_only)
        output.print_json(told) if as_json else print(summary(told))
        return
    if beside := next((name for name, value in times.items() if value is not None), None):
        raise click.UsageError(f"--{beside} goes with --every")
    if test_only:
        forecast = job_body.ask(command, given, test_only=1)
        output.print_json(forecast) if as_json else print(forecast_text(forecast))
        return
    accepted = job_body.ask(command, given)
    output.print_warnings(accepted)
    if as_json:
        output.print_json(accepted)
    else:
        print(accepted["id"])


def forecast_text(forecast: dict[str, Any]) -> str:
    """Return a line that says where and when a job would start."""
    if forecast["places"]:
        return "would start now on " + ", ".join(f"{node} ({count})" for node, count in forecast["places"].items())
    in_s = forecast["start_in_s"]
    when = "no estimate tells when it would start" if in_s is None else f"not before {output.duration(in_s)} from now"
    line = f"; {forecast['waiting']} jobs wait before it" if forecast["waiting"] else ""
    return f"{when}{line}; {forecast['summary']}"
