"""Build the request body for `fofoca submit`, `run` and `service deploy` from the command-line options."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Literal, overload

import click

from fofoca.documents import ForecastDocument, SubmittedDocument
from fofoca.job_syntax import apply_implied_options
from fofoca.quantities import has_no_unit
from node.base.errors import ApiProblem, InvalidValue
from node.base.notation.job_syntax import resolve_shorthands, with_gpus
from node.cli.arguments import with_option_names
from node.cli.options import environment
from node.cli.options.forms import read
from node.cli.options.job import DASHES, command_line_rows, parameter
from node.command_support import connect
from node.command_support.exit_codes import CommandError
from node.command_support.released_agents import send_with_sizing
from node.command_support.risk_prompt import TERMINAL
from node.command_support.umask import current_umask
from scheduler.model.job_name import job_name
from scheduler.model.option_row import SAME_OPTION, Option
from scheduler.model.options import OPTIONS
from scheduler.text_encoding import SAMPLE_BYTES

ENVIRONMENT = "environment"
"""The value form shared by the options that together set the environment variables."""
MULTI_FIELD_OPTIONS = frozenset(row.name for row in OPTIONS if row.value == SAME_OPTION)
"""Options that set more than one field."""
DOUBTFUL_TIME_MAX_S = 60
"""The largest time limit without a unit that probably means minutes, as it does in Slurm."""


@overload
def submit_job(command: tuple[str, ...], options: dict[str, Any], *, test_only: Literal[1]) -> ForecastDocument: ...
@overload
def submit_job(
    command: tuple[str, ...], options: dict[str, Any], *, pip: tuple[str, ...] = (), attached: int = ...
) -> SubmittedDocument: ...
def submit_job(
    command: tuple[str, ...], options: dict[str, Any], *, pip: tuple[str, ...] = (), **query: int
) -> SubmittedDocument | ForecastDocument:
    """Submit a job and return the response. Errors about an API field refer to the corresponding option."""
    body = build_submission(command, options)
    if options.get("upload"):
        upload_files(body, Path(), {})
    if body.get("image") == "host" and not options["image"] and (runtime := connect.lab_runtime()):
        from node.cli.options.script import adapt_to_lab

        adapt_to_lab(body, runtime, strict=options["strict"])
    with errors_with_option_names():
        if pip:
            body = _with_packages(body, pip, has_image=bool(options["image"]))
        try:
            strict = 1 if options["strict"] else None
            return send_with_sizing(lambda job: connect.agents().submit_job(job, **query, strict=strict), body).json()
        except ApiProblem as problem:
            reason = problem.document.get("expected")
            if reason and command and problem.document.get("field") == "image" and not options["image"]:
                if command[0].endswith(".toml"):
                    reason = f"To submit it as a workflow, run `fofoca submit --file {command[0]}`."
                raise CommandError(f"Cannot run {command[0]}. {reason}") from None
            raise


def _with_packages(body: dict[str, Any], pip: tuple[str, ...], *, has_image: bool) -> dict[str, Any]:
    """Build the environment of --pip, and return the body of a job that uses it."""
    from fofoca.client import run_blocking
    from fofoca.environments import with_packages
    from fofoca.failover import Failover
    from fofoca.operations import Operations

    operations = Operations(Failover(connect.agents()))
    # A lab's default image has no Python.
    body = {name: value for name, value in body.items() if has_image or name != "image"}
    return run_blocking(operations.cluster, with_packages(operations, body, pip))


def upload_files(body: dict[str, Any], base: Path, uploaded: dict[str, str]) -> None:
    """Upload the local paths in a job's `files.uploads`, and replace them with their digests.

    Relative paths start at `base`. `uploaded` remembers the digest of each path, for further jobs.
    """
    from fofoca.files import upload
    from node.cli.progress import transfer_progress

    if paths := body.get("files", {}).get("uploads"):
        new_paths = [path for path in dict.fromkeys(paths) if path not in uploaded]
        with transfer_progress("uploading") as progress:
            uploaded.update(zip(new_paths, upload(connect.agents(), new_paths, progress, base), strict=True))
        body["files"]["uploads"] = [uploaded[path] for path in paths]


def build_submission(command: tuple[str, ...], options: dict[str, Any]) -> dict[str, Any]:
    """Return the request body for a command, or for the batch script that the command names."""
    context = click.get_current_context()
    if context.meta.get(DASHES, True) or options["args"]:
        file = None
    else:
        file = _find_script(command)
    if not command and not options["image"]:
        raise click.UsageError(
            "No command to run. Add the command after --, or use an --image that has a default command.", context
        )
    if file is None:
        body = body_of(command, options)
    else:
        body = _with_script(file, command[1:], options)
    reject_empty_values(context, options)
    if file is None and not body.get("image") and (image := connect.lab_image()):
        body["image"] = image
    return body


@contextlib.contextmanager
def errors_with_option_names() -> Iterator[None]:
    """Convert API errors into `CommandError`, with field names replaced by option names."""
    try:
        yield
    except ApiProblem as problem:
        params = click.get_current_context().command.params
        option_names = {name.removeprefix("--") for parameter in params for name in parameter.opts}
        raise with_option_names(problem, option_names) from None


def _find_script(words: tuple[str, ...]) -> Path | None:
    """Return the path of the script that the first argument names, or None if the arguments are a plain command."""
    if not words:
        return None
    path = Path(words[0])
    try:
        if not path.is_file():
            return None
        from node.slurm.options.directives import is_script

        with path.open("rb") as file:
            return path if is_script(file.read(SAMPLE_BYTES)) else None
    except OSError:
        return None


def _with_script(file: Path, arguments: tuple[str, ...], options: dict[str, Any]) -> dict[str, Any]:
    """Return the request body built from a script's directives. Command-line options override the directives."""
    from node.cli.options.script import script_body  # imported lazily: it needs most modules of sbatch

    typed = body_of((), options)
    body = script_body(
        file,
        arguments,
        options["export"],
        typed.get("script", {}),
        bool(options.get("strict")),
        partition=typed.get("queueing", {}).get("partition", ""),
        memory_bytes=typed.get("memory_bytes"),
        is_exclusive=typed.get("queueing", {}).get("exclusive", False),
        has_size=not typed.keys().isdisjoint(("cpu_milli", "extra", "gang", "limit", "limits")),
    )
    for name, value in typed.items():
        body[name] = {**body.get(name, {}), **value} if isinstance(value, dict) else value
    return body


def body_of(command: tuple[str, ...], options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the request body. Options that are not set are omitted, so that the node's defaults apply."""
    body = fields_of(_with_gpus(options), OPTIONS)
    if variables := environment.variables(options.get("env_file") or (), options.get("env") or ()):
        body["env"] = variables
    _adjust_dependent_fields(options, body)
    if command:
        body["arguments" if options["args"] else "argv"] = list(command)
    if not body.get("name"):
        body.pop("name", None)
        if command and not options["args"]:
            body["name"] = job_name(os.path.basename(command[0]))
    _apply_no_healthcheck(body.get("life", {}))
    apply_implied_options(body)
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
        TERMINAL.warn(f"The time limit {text} is in seconds. Write {text}m for minutes, or {text}s for seconds.")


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
        from node.cli.options.rows import check_options

        check_options(options, body["rows"]["columns"])
    if "script" in body:
        body["script"] = {"directory": os.getcwd(), "umask": current_umask(), **body["script"]}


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
