"""Wait for submitted jobs, and receive the results of those that run in a copy of the directory."""

import sys

import click

from fofoca.errors import IncompleteResults
from fofoca_cli import job_body
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import TASK_FAILED, CommandError
from fofoca_cli.support.risk_prompt import print_warning
from node.base.errors import ClientError
from node.base.plain_text import printable
from scheduler.model.formatting import abbreviate_list
lazy from fofoca import files as transfers
lazy from fofoca_cli.progress import transfer_progress
lazy from fofoca_cli.support.waiting import wait_for
lazy from fofoca_cli.wholes import unsuccessful_parts
lazy from node.operations.job_outcome import describe_outcome, memory_advice


def finish(ids: list[int], directory: str, *, wait: bool) -> None:
    """Wait for submitted jobs or a workflow if that was requested, and receive the results of --sync."""
    sys.stdout.flush()
    if not wait:
        if job_body.is_synced():
            hint = f"To get the results when it has finished, run `fofoca job download {ids[-1]}`."
            print(f"fofoca: The job runs in a copy of the directory. {hint}", file=sys.stderr)
        return
    code = 0
    for job_id in ids:
        finished_job = wait_for(connect.agents(), job_id, None, known=True, reruns=1)
        assert finished_job is not None  # There is no deadline.
        for part in unsuccessful_parts(connect.agents(), finished_job):
            print(f"fofoca: {describe_outcome(part)}", *memory_advice(part), sep="\n  ", file=sys.stderr)
            code = TASK_FAILED
    if job_body.is_synced():
        for job_id in reversed(ids):  # A later step has the newer version of a file.
            try:
                receive_results(job_id, directory)
            except IncompleteResults as error:  # The other jobs' results must still arrive.
                print(f"fofoca: {printable(str(error))}", file=sys.stderr)
                code = code or error.exit_code
    if code:
        raise click.exceptions.Exit(code)


def receive_results(job_id: int, directory: str, *, quiet: bool = False) -> None:
    """Merge the results of a finished job with --sync into a directory, and list them on stderr."""
    try:
        with transfer_progress("downloading") as progress:
            paths = transfers.download(
                connect.agents(), job_id, directory, progress, print_warning, reruns=1, only_new=True
            )
    except transfers.NoArtifacts:  # No task has run, and the caller reports why.
        return
    except IncompleteResults:
        raise
    except ClientError as error:
        raise CommandError(f"{error} To fetch the results later, run `fofoca job download {job_id}`.") from None
    if paths and not quiet:
        click.echo(f"fofoca: results: {printable(abbreviate_list([str(path) for path in paths], 5))}", err=True)
