"""Commands for the results of finished jobs: `download`, `rerun` and `files`."""

import time
from contextlib import nullcontext
from pathlib import Path

import click

from fofoca import files as transfers
from fofoca.archives import NEVER_UNIX_S
from fofoca.documents import FileDocument
from fofoca.errors import IncompleteResults
from fofoca.warning_kinds import as_advice
from fofoca.wholes import get_whole
from fofoca_cli import job_body, output
from fofoca_cli.arguments import READ_WHOLE, WHOLE_ID, JobTasks
from fofoca_cli.progress import transfer_progress
from fofoca_cli.reruns import report, rerun_options
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from fofoca_cli.support.repeated_commands import require_own_process
from fofoca_cli.support.risk_prompt import print_warning
from fofoca_cli.wholes import checked, this_run_option
from node.base.errors import ApiProblem
from node.base.plain_text import printable
from scheduler.model.options import OPTIONS
lazy from fofoca.reruns import Rerun
lazy from fofoca.sync import copy_again

SHORT_DIGEST = slice(len("sha256:"), len("sha256:") + 12)
OWNER = click.option("--owner", metavar="USER", help="Act on this user's files (operators only).")


@click.command(short_help="Download a job's artifacts.")
@click.argument("job", type=READ_WHOLE, metavar="ID[.TASKS]")
@click.argument("directory", default=".", type=click.Path(file_okay=False))
@this_run_option
@click.option("--json", "as_json", is_flag=True, help="Print the paths as a JSON list.")
@connect.connection_options
def download(job: JobTasks, directory: str, reruns: int | None, as_json: bool) -> None:
    """Download a job's artifacts into DIRECTORY, by default the current one, and print their paths.

    Each step of a workflow gets a subdirectory with its name, and each task of an array or a multi-node job one with
    its index. A task that was rerun has the artifacts of its newest run. Existing files are replaced.

    The results of --sync are merged into DIRECTORY instead. Those that differ between tasks, or that would replace a
    file that has changed since the submission, go to the subdirectory fofoca-ID.

    The exit code is 74 in that case, and if a task has not succeeded. To accept that, add `--accept-risk
    different-results` or `--accept-risk missing-results`.
    """
    agents = connect.agents()
    status = checked(agents.get_job(job.selector, count=0, reruns=reruns).json(), reruns)
    dangers = [] if job.tasks else transfers.unsuccessful_tasks(status["id"], status["counts"])
    try:
        with transfer_progress("downloading") as progress:
            paths = transfers.download(agents, job.selector, directory, progress, print_warning, dangers, reruns=reruns)
    except IncompleteResults as error:
        _print_paths(error.paths, as_json=as_json)
        raise
    _print_paths(paths, as_json=as_json)


def _print_paths(paths: list[Path], *, as_json: bool) -> None:
    if as_json:
        output.print_json([str(path) for path in paths])
    else:
        for path in paths:
            print(printable(str(path)))


@click.command(short_help="Run a finished job or workflow again.")
@click.argument("job", type=WHOLE_ID, metavar="ID")
@click.option("--failed", is_flag=True, help="Repeat only the tasks and steps that did not succeed.")
@click.option(
    "--new-ids/--same-ids",
    default=None,
    help="Give a script its own Slurm IDs, or those of its first job. The default is --same-ids with --failed, and "
    "otherwise --new-ids.",
)
@click.option("--memory", metavar="SIZE", help="Request this memory for each task, or for each node of a script.")
@click.option("--time", "time_limit", metavar="TIME", help="Use this time limit, such as 90m or 2h.")
@rerun_options
@click.option("--test-only", is_flag=True, help="Submit nothing, and show what would run.")
@click.option("--wait", is_flag=True, help="Wait for the new jobs, and exit with code 1 unless they succeeded.")
@click.option("--json", "as_json", is_flag=True, help="Print the new job IDs by name.")
@connect.connection_options
def rerun(
    job: int,
    failed: bool,
    new_ids: bool | None,
    memory: str | None,
    time_limit: str | None,
    start_from: tuple[str, ...],
    no_resume: bool,
    test_only: bool,
    wait: bool,
    as_json: bool,
) -> None:
    """Submit a finished job again, and print the ID of each new job.

    The ID of any step of a workflow selects the whole workflow. With --failed, only its failed steps and the steps that
    depend on them run again. An existing output file is renamed to FILE.before-ID, with the ID of the new job.

    --memory and --time change only the job or step with this ID. The limits for new jobs apply.

    A job that ran in a copy of the current directory gets its current files. With --wait, the results return to it.
    """
    if wait:
        require_own_process()
    options = {"memory": memory, "time": time_limit}
    changes = job_body.fields_of(options, (row for row in OPTIONS if row.name in options))
    body = Rerun(job, start_from, no_resume, test_only).body(failed, new_ids=new_ids, **changes)
    if uploads := _current_files(job):
        body["uploads"] = uploads
        click.get_current_context().meta[job_body.SYNCED] = True
    with job_body.errors_with_option_names() if changes else nullcontext():
        accepted = connect.agents().rerun_job(job, body).json()
    for dependent in accepted.get("dependents", ()):
        click.echo(f"A cancelled job that depends on job {job} was submitted again as job {dependent}.", err=True)
    # The user has selected the tasks, so their reasons add nothing.
    report(accepted, ".", as_json=as_json, wait=wait, test_only=test_only, with_plan=False)


def _current_files(job_id: int) -> dict[str, list[str]]:
    """Upload the current directory if the caller's job ran in a copy of it. Return the replacements for its uploads."""
    agents = connect.agents()
    try:
        job = get_whole(agents, job_id)
        newest = {run["name"]: run["sync_manifest"] for run in job.get("runs", ()) if run["current"]}
        manifests = {job["asked"].get("sync_manifest", ""), *newest.values()} - {""}
        if not manifests or job["owner"] != agents.get_identity().json()["user"]:
            return {}
    except ApiProblem:  # The request for the rerun reports this in its own terms.
        return {}
    if any(task.get("row") for task in job["tasks"]):
        print_warning(as_advice(f"each task keeps its row. For an edited table, use `fofoca submit --rerun {job_id}`"))
    with transfer_progress("uploading") as progress:
        copies = [copy_again(agents, manifest, print_warning, progress) for manifest in sorted(manifests)]
    return {old: new for replacements in copies for old, new in replacements.items()}


def _expiry(file: FileDocument) -> str:
    if file["expires_unix_s"] == NEVER_UNIX_S:
        return "after its download"
    return f"in {output.duration(max(0, file['expires_unix_s'] - time.time()))}"


@click.group()
def files() -> None:
    """List and remove your stored uploads and artifacts."""


@files.command("ls")
@OWNER
@output.json_option(
    output.Table[FileDocument](
        DIGEST=lambda file: file["digest"][SHORT_DIGEST],
        SIZE=lambda file: output.size(file["size_bytes"]),
        EXPIRES=_expiry,
        NODES=lambda file: ",".join(file["nodes"]),
    )
)
@connect.connection_options
def list_files(owner: str | None) -> list[FileDocument]:
    """List the archives that hold your uploads and artifacts."""
    return output.note_absent(connect.agents().list_files(owner=owner))


@files.command("rm")
@click.argument("digests", nargs=-1, required=True, metavar="DIGEST...")
@click.option("--force", is_flag=True, help="Remove archives even if workloads need them.")
@OWNER
@connect.connection_options
def remove(digests: tuple[str, ...], force: bool, owner: str | None) -> None:
    """Remove archives from all nodes. A unique prefix of a digest is enough.

    If jobs, services or schedules still need an archive, the command asks on a terminal, and otherwise requires
    --force.
    """
    agents = connect.agents()
    chosen = []
    stored_digests = [file["digest"] for file in agents.list_files(owner=owner).json()]
    for prefix in digests:
        full_prefix = f"sha256:{prefix.removeprefix('sha256:')}"
        matches = [digest for digest in stored_digests if prefix and digest.startswith(full_prefix)]
        if len(matches) != 1:
            raise CommandError(f"{prefix!r} matches {len(matches)} archives. Use a digest from `fofoca file ls`.")
        chosen += matches
    for digest in dict.fromkeys(chosen):
        agents.remove_file(digest, owner=owner, force="yes" if force else None)
