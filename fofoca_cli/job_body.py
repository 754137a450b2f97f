"""Build the request body for `fofoca submit`, `run` and `service deploy` from the command-line options."""

import contextlib
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Literal, overload

import click

from fofoca import submitter
from fofoca.documents import ForecastDocument, NamedJobsDocument, SubmittedDocument
from fofoca.job_syntax import apply_implied_options
from fofoca.local_system import current_umask, linux_path
from fofoca.quantities import has_no_unit
from fofoca.sync_manifest import MANIFEST
from fofoca.warning_kinds import as_advice
from fofoca_cli.arguments import with_option_names
from fofoca_cli.options import environment
from fofoca_cli.options.forms import read
from fofoca_cli.options.job import DASHES, command_line_rows, parameter
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from fofoca_cli.support.risk_prompt import TERMINAL, print_warning
from node.base.errors import ApiProblem, InvalidValue
from node.base.notation.job_syntax import resolve_shorthands, split_row_resources, with_gpus
from scheduler.model.job_name import job_name
from scheduler.model.option_row import SAME_OPTION, Option
from scheduler.model.options import OPTIONS
lazy from fofoca.client import run_blocking
lazy from fofoca.environments import with_packages
lazy from fofoca.failover import Failover
lazy from fofoca.operations import Operations
lazy from fofoca.reruns import Rerun, edited_body, marked
lazy from fofoca.sync import inherited_inputs
lazy from fofoca.workflows import table_files
lazy from fofoca_cli.command_mistakes import check_program, missing_image
lazy from fofoca_cli.options.rows import check_options, spell_columns
lazy from fofoca_cli.options.script import connected_site, script_body
lazy from fofoca_cli.progress import transfer_progress
lazy from fofoca_cli.slurm.options.directives import is_script
lazy from fofoca_cli.slurm.options.request import environment as exported
lazy from scheduler.model.risk import Risk, RiskCode

ENVIRONMENT = "environment"
"""The value form shared by the options that together set the environment variables."""
MULTI_FIELD_OPTIONS = frozenset(row.name for row in OPTIONS if row.value == SAME_OPTION)
"""Options that set more than one field."""
DOUBTFUL_TIME_MAX_S = 60
"""The largest time limit without a unit that probably means minutes, as it does in Slurm."""
SYNCED = "synced"
"""The key of the context's `meta` for `is_synced`."""


@overload
def submit_job(command: tuple[str, ...], options: dict[str, Any], *, test_only: Literal[1]) -> ForecastDocument: ...
@overload
def submit_job(
    command: tuple[str, ...],
    options: dict[str, Any],
    *,
    pip: tuple[str, ...] = (),
    session: tuple[str, ...] = (),
    attached: int = ...,
) -> SubmittedDocument: ...
def submit_job(
    command: tuple[str, ...],
    options: dict[str, Any],
    *,
    pip: tuple[str, ...] = (),
    session: tuple[str, ...] = (),
    **query: int,
) -> SubmittedDocument | ForecastDocument:
    """Submit a job and return the response. Errors about an API field refer to the corresponding option.

    `session` is the user's command if `command` is only the placeholder of an interactive job.
    """
    body = build_submission(command, options)
    body = with_uploads(body, Path(), sync=bool(options.get("sync")) and "test_only" not in query)
    with errors_with_option_names(session or command, body):
        body = _with_software(body, options, pip)
        strict = 1 if options["strict"] else None
        response = send(lambda sent: connect.agents().submit_job(sent, **query, strict=strict).json(), body)
    if "test_only" not in query and not is_synced() and "submitter" in body and body.get("queueing", {}).get("after"):
        _require_results_of_dependencies(body, response["id"])
    return response


def rerun_job(
    command: tuple[str, ...], options: dict[str, Any], pip: tuple[str, ...], rerun: Rerun
) -> NamedJobsDocument:
    """Like `submit_job`, for the new definition of an earlier job."""
    body = with_uploads(marked(build_submission(command, options), rerun), Path(), sync=options["sync"])
    with errors_with_option_names(command, body):
        body = _with_software(body, options, pip)
        if not options["name"]:  # The job keeps its name.
            body.pop("name", None)
        return send_rerun(body, rerun, Path(), [options])


def send_rerun(
    body: dict[str, Any], rerun: Rerun, directory: Path, options: Sequence[Mapping[str, Any]], *files: Path
) -> NamedJobsDocument:
    """Send a job or workflow as a rerun. `options` and `files` are those that have defined it."""
    agents = connect.agents()
    definitions = [*files, *(Path(path) for values in options for path in table_files(values))]
    variables = [str(variable).partition("=")[0] for values in options for variable in values.get("env") or ()]

    def request(sent: dict[str, Any]) -> NamedJobsDocument:
        edited = edited_body(agents, sent, rerun, directory, print_warning, definitions, variables)
        return agents.rerun_job(rerun.job, edited).json()

    try:
        return send(request, body)
    except ApiProblem as problem:
        if problem.document.get("field") not in {*Rerun._fields, "workflow", "ignored_files", "inherited_variables"}:
            raise
        raise CommandError(f"Cannot use --rerun until the home node of job {rerun.job} has been upgraded.") from None


def _with_software(body: dict[str, Any], options: Mapping[str, Any], pip: tuple[str, ...]) -> dict[str, Any]:
    if pip:
        return _with_packages(body, pip)
    return body if options["image"] else with_submitter(body, Path(), options["export"])


def _require_results_of_dependencies(body: dict[str, Any], job_id: int) -> None:
    """Cancel a new job that runs in the directory itself, if it would miss the results of a job in a copy.

    Only the response to the submission shows whether the job gets a copy too.
    """
    with ExitStack() as cleanup:
        cleanup.callback(_cancel, job_id)
        inherited_inputs(connect.agents(), body, Path.cwd(), can_inherit=False)
        cleanup.pop_all()


def _cancel(job_id: int) -> None:
    with suppress(ApiProblem):  # It has already finished.
        connect.agents().cancel_job(job_id)


def with_submitter(body: dict[str, Any], directory: Path, export: str | None = None) -> dict[str, Any]:
    """Return the body of a job, a schedule or a workflow with the field `submitter`, if a node can use that."""
    if not submitter.is_local(connect.agents().addresses):
        return body
    env = None
    if "text" in body.get("script", {}):
        env = {}  # A script's body already has its variables.
    elif export:
        env = exported(export, os.environ)
    body = submitter.with_submitter(body, directory, env)
    if click.get_current_context().params.get("wait"):
        body["submitter"]["waits"] = True
    return body


def send[Response](request: Callable[[dict[str, Any]], Response], body: dict[str, Any]) -> Response:
    """Submit a job, a schedule or a workflow. If the node requires a copy of the directory, send that too."""
    try:
        response = request(body)
    except ApiProblem as problem:
        if not submitter.needs_directory(body, problem):
            raise
        with transfer_progress("uploading") as progress:
            body = submitter.amended(connect.agents(), body, print_warning, progress)
        response = request(body)
    artifacts = (job.get("files", {}).get("artifacts", ()) for job in submitter.jobs_of(body))
    click.get_current_context().meta[SYNCED] = any(MANIFEST in paths for paths in artifacts)
    return response


def is_synced() -> bool:
    """Return whether the jobs that this command has submitted run in a copy of the directory."""
    return bool(click.get_current_context().meta.get(SYNCED))


def _with_packages(body: dict[str, Any], pip: tuple[str, ...]) -> dict[str, Any]:
    """Build the environment of --pip, and return the body of a job that uses it."""
    operations = Operations(Failover(connect.agents()))
    return run_blocking(operations.cluster, with_packages(operations, body, pip))


def with_uploads(body: dict[str, Any], directory: Path, *, sync: bool) -> dict[str, Any]:
    """Upload the local paths of a job or workflow, which start at `directory`, and return the body with digests."""
    if not sync and not any(map(submitter.has_files, submitter.jobs_of(body))):
        return body
    with transfer_progress("uploading") as progress:
        return submitter.with_uploads(connect.agents(), body, directory, print_warning, progress, sync=sync)


def build_submission(command: tuple[str, ...], options: dict[str, Any]) -> dict[str, Any]:
    """Return the request body for a command, or for the batch script that the command names."""
    context = click.get_current_context()
    if not command and not options["image"]:
        raise click.UsageError(
            "No command to run. Add the command after --, or use an --image that has a default command.", context
        )
    if context.meta.get(DASHES, True) or options["args"] or not _names_script(command):
        body = body_of(command, options)
        # An upload, a volume or an earlier job can provide the program.
        is_local = body.keys().isdisjoint(("image", "files", "script", "queueing", "rows"))
        is_assignment = "argv" in body and re.fullmatch(r"[A-Za-z_]\w*=[^/]*", command[0])
        if is_assignment or (is_local and not context.meta.get(DASHES, True)):
            check_program(command)
    else:
        typed = body_of((), options)
        body = script_body(command, typed, connected_site(), export=options["export"], strict=options.get("strict"))
    reject_empty_values(context, options)
    check_shared_output(body)
    return body


def check_shared_output(body: Mapping[str, Any]) -> None:
    """Ask or refuse if all tasks of an array would write to one file."""
    script = body.get("script", {})
    if body.keys().isdisjoint(("array", "rows")) or script.get("append"):
        return
    for option, path in (("--output", script.get("stdout")), ("--error", script.get("stderr"))):
        if path and not path.startswith("/dev/") and not re.search(r"%\d*[ajJ]", path):
            remedy = f"To keep each task's output, put %a in the name of {option}."
            TERMINAL.check_risks(Risk(RiskCode.SHARED_OUTPUT, f"All tasks would overwrite {path}.", remedy))


@contextlib.contextmanager
def errors_with_option_names(command: tuple[str, ...] = (), body: Mapping[str, Any] | None = None) -> Iterator[None]:
    """Convert API errors into `CommandError`, with field names replaced by option names.

    `command` and `body` describe a submission, for the error about an image that the user did not specify.
    """
    try:
        yield
    except ApiProblem as problem:
        context = click.get_current_context()
        is_about_image = problem.document.get("field") == "image" and problem.document.get("value") in ("", "host")
        if is_about_image and command and body is not None and not context.params["image"]:
            raise missing_image(command, body) from None
        params = context.command.params
        option_names = {name.removeprefix("--") for parameter in params for name in parameter.opts}
        raise with_option_names(problem, option_names) from None


def _names_script(words: tuple[str, ...]) -> bool:
    """Return whether the first argument is the path of a script."""
    if not words or not os.path.isfile(words[0]):
        return False
    try:
        with open(words[0], "rb") as file:
            return is_script(file.read(16))
    except OSError:
        return False


def body_of(command: tuple[str, ...], options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the request body. Options that are not set are omitted, so that the node's defaults apply."""
    options, resources = split_row_resources(options)
    body = fields_of(_with_gpus(options), OPTIONS)
    if resources and "rows" in body:
        body["rows"]["resources"] = resources
    if variables := environment.variables(options.get("env_file") or (), options.get("env") or ()):
        body["env"] = variables
    if command:
        body["arguments" if options["args"] else "argv"] = list(command)
    _adjust_dependent_fields(options, body)
    if not body.get("name"):
        body.pop("name", None)
        if command and not options["args"]:
            body["name"] = job_name(os.path.basename(command[0]))
    _apply_no_healthcheck(body.get("life", {}))
    apply_implied_options(body)
    if body.get("placement", {}).get("labels") or any(name.startswith("FOFOCA_") for name in variables):
        body["literal_labels"] = True  # A node of release 0.10 would read some of them as options.
    return resolve_shorthands(body)


def _with_gpus(options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the options with --gpus converted into the equivalent --extra."""
    gpus = options.get("gpus")
    extra = options.get("extra") or ()
    return {**options, "extra": with_gpus(gpus, extra)} if gpus else options


def _apply_no_healthcheck(life: dict[str, Any]) -> None:
    if "image_health" in life:
        if "health" in life:
            raise InvalidValue("no-healthcheck", True, "Do not combine it with other health check options.")
        life["health"] = None  # also removes a service's existing check


def fields_of(options: Mapping[str, Any], rows: Iterable[Option]) -> dict[str, Any]:
    """Convert the values of the options in `rows` into API fields."""
    body: dict[str, Any] = {}
    for row in command_line_rows(rows):
        value = options.get(parameter(row.name))
        if value in (None, ()) or row.value.form == ENVIRONMENT:
            continue
        parsed = read(row.value.form, value, row.name)
        if row.name == "time":
            _warn_about_bare_time(str(value).strip(), parsed)
        parent, _, last = row.field.rpartition(".")
        if row.name in MULTI_FIELD_OPTIONS:
            _set_fields(body, parent, parsed)
        elif isinstance(parsed, dict):
            _set_fields(body, row.field, parsed)
        else:
            _set_fields(body, parent, {last: parsed})
    return body


def _warn_about_bare_time(text: str, seconds: float) -> None:
    if has_no_unit(text) and 0 < seconds <= DOUBTFUL_TIME_MAX_S:
        TERMINAL.warn(
            as_advice(f"The time limit {text} is in seconds. Write {text}m for minutes, or {text}s for seconds.")
        )


def _set_fields(body: dict[str, Any], path: str, fields: Mapping[str, Any]) -> None:
    non_null = {name: value for name, value in fields.items() if value is not None}
    if path and non_null:
        for step in path.split("."):
            body = body.setdefault(step, {})
    body |= non_null


def _adjust_dependent_fields(options: Mapping[str, Any], body: dict[str, Any]) -> None:
    """Validate and adjust the fields that depend on more than one option."""
    http = body.get("life", {}).get("health", {}).get("http")
    if http and "port" not in http:
        name = "health-host" if "host" in http else "health-status"
        raise InvalidValue(name, options[parameter(name)], "This option requires --health-http.")
    if "rows" in body:
        spell_columns(body["rows"], body.get("argv") or body.get("arguments", ()))
        check_options(options, body["rows"]["columns"], " ".join(body.get("argv", ())))
    if "script" in body:
        body["script"] = {"directory": linux_path(os.getcwd()), "umask": current_umask(), **body["script"]}


def reject_empty_values(context: click.Context, options: dict[str, Any]) -> None:
    """Raise InvalidValue for an empty option value, except for --name.

    An empty value usually comes from an unset shell variable and must not select the default.
    """
    for option in context.command.params:
        if options.get(option.name or "") == "" and option.name != "name":
            raise InvalidValue(
                option.opts[0].removeprefix("--"),
                "",
                "The value must not be empty. Check for an unset shell variable.",
            )
