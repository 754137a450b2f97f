"""Submit the workflow file of `fofoca submit --file`. Every step is validated before any file is uploaded."""

import contextlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, cast

import click

from fofoca import submitter
from fofoca.documents import NamedJobsDocument, WorkflowBody
from fofoca.reruns import Rerun, marked
from fofoca.step_scripts import script_of
from fofoca.workflows import Step, WorkflowError, parse_workflow, workflow_body
from fofoca_cli import job_body
from fofoca_cli.options.script import connected_site, script_body
from fofoca_cli.options.service_file import long_options, option_value
from fofoca_cli.slurm.site_settings import Site
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from node.base.errors import ApiProblem, Conflict, InvalidValue
from node.base.notation.toml_files import read_toml
from node.config.section import unknown_key
from scheduler.text_encoding import BadText
lazy from fofoca.client import run_blocking
lazy from fofoca.failover import Failover
lazy from fofoca.operations import Operations
lazy from fofoca.workflow_submission import with_step_packages

FILE_BYTES_MAX = 8 << 20


def submit_workflow(path: str, given: Mapping[str, Any], rerun: Rerun | None, *, test_only: bool) -> NamedJobsDocument:
    """Submit a workflow and return the response. The command line's options in `given` are defaults for all steps.

    Relative paths in a step start at the file's directory.
    """
    try:
        steps = parse_workflow(read_toml(path, FILE_BYTES_MAX))
    except OSError as error:
        raise CommandError(f"Cannot read {path}: {error.strerror}.") from None
    except (BadText, WorkflowError) as error:
        raise CommandError(f"{path}: {error}") from None
    agents = connect.agents()
    directory = Path(path).parent
    site = connected_site()
    with contextlib.chdir(directory):
        jobs = {name: _step_body(f"{path}: jobs.{name}", step, given, site) for name, step in steps.items()}
    body = job_body.with_uploads(marked(workflow_body(steps, jobs), rerun), directory, sync=given["sync"])
    if any(step.pip for step in steps.values()):
        body = _with_packages(path, body, steps)
    if not submitter.has_images(body):
        body = job_body.with_submitter(body, directory)

    def send(sent: dict[str, Any]) -> NamedJobsDocument:
        strict = 1 if given["strict"] else None
        return agents.submit_workflow(
            cast("WorkflowBody", sent), strict=strict, test_only=1 if test_only else None
        ).json()

    try:
        if rerun is None:
            return job_body.send(send, body)
        options = [given, *(step.options for step in steps.values())]
        return job_body.send_rerun(body, rerun, directory, options, Path(path).absolute())
    except ApiProblem as problem:
        if "field" not in problem.document:
            raise
        raise CommandError(f"{path}: {problem}") from None


def _with_packages(path: str, body: dict[str, Any], steps: Mapping[str, Step]) -> dict[str, Any]:
    operations = Operations(Failover(connect.agents()))
    try:
        return run_blocking(operations.cluster, with_step_packages(operations, body, steps, Path(path).parent))
    except WorkflowError as error:
        raise CommandError(f"{path}: {error}") from None


def _step_body(location: str, step: Step, given: Mapping[str, Any], site: Site) -> dict[str, Any]:
    context = click.get_current_context()
    values = dict(given)
    allowed = given.keys() - {"strict", "export", "name", "sync"}
    options = {name: option for name, option in long_options(context.command).items() if option.name in allowed}
    try:
        for key, value in step.options.items():
            if key == "sync":
                raise CommandError(f"{location}: 'sync' applies to all steps. Remove it, and submit with --sync.")
            if key not in options:
                valid_keys = ["command", "script", "needs", "pip", "artifacts", *options]
                raise CommandError(f"{location}: {key!r} is not valid. {unknown_key(key, valid_keys)}")
            option = options[key]
            values[option.name or ""] = option.type_cast_value(context, option_value(location, key, value, option))
        job_body.reject_empty_values(context, values)
        script = script_of(step, Path())
        body = job_body.body_of(() if script else step.command, values)
        if script:
            body = script_step_body(location, script, body, site, strict=given["strict"])
    except click.BadParameter as error:
        raise CommandError(f"{location}: {error.format_message()}") from None
    except InvalidValue as error:
        raise CommandError(f"{location}: {error}") from None
    if not step.command and not body.get("image"):
        raise CommandError(f"{location} has no command. Add `command`, `script`, or an `image` with a default command.")
    return body


def script_step_body(
    location: str, words: Sequence[str], fields: Mapping[str, Any], site: Site, **options: Any
) -> dict[str, Any]:
    """Like `script_body`, but errors name the step."""
    try:
        body = script_body(words, fields, site, **options)
        job_body.check_shared_output(body)
    except (CommandError, Conflict, InvalidValue) as error:
        raise CommandError(f"{location}: {error}") from None
    return body
