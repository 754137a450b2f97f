"""Build a job from the #SBATCH directives of a batch script of `fofoca submit` or of a workflow."""

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from fofoca.command_words import as_argument
from fofoca.local_system import current_umask, exportable, linux_path
from fofoca.warning_kinds import WarningText, as_advice
from fofoca_cli.slurm.commands.submission import with_default_memory
from fofoca_cli.slurm.options.clusters import check_cluster_names
from fofoca_cli.slurm.options.command_line import effective_options
from fofoca_cli.slurm.options.directives import check_script, script_components
from fofoca_cli.slurm.options.foreign_directives import foreign_options
from fofoca_cli.slurm.options.option_parser import OptionError
from fofoca_cli.slurm.options.option_warnings import ignored_options
from fofoca_cli.slurm.options.request import Submission, job_body, submission_warnings
from fofoca_cli.slurm.options.sbatch_options import SBATCH
from fofoca_cli.slurm.options.ulimits import current_limits
from fofoca_cli.slurm.site_settings import Site
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from fofoca_cli.support.risk_prompt import print_warning
from node.base.notation.output_paths import missing_directory_warnings
lazy from fofoca_cli.base.login_environment import login_environment
lazy from fofoca_cli.options.rows import spell_columns


def connected_site() -> Site:
    return Site(lambda method, path, body: connect.agents().request(method, path, body).json())


def script_body(
    words: Sequence[str],
    fields: Mapping[str, Any],
    site: Site,
    *,
    export: str | None = None,
    strict: bool | None = False,
    warn: Callable[[WarningText], None] = print_warning,
) -> dict[str, Any]:
    """Return the request body for a job that runs a script with its #SBATCH directives.

    `words` has the script's path and arguments. `fields` come from the options, which override the directives.
    """
    path = Path(words[0])
    text, (options, *other_components), warnings = _read(path, site)
    if export:
        options["export"] = export
    for warning in (*warnings, *_warnings(path, options, fields.get("script", {}), bool(strict))):
        warn(as_advice(f"{path}: {warning}"))
    queueing = fields.get("queueing", {})
    if queueing.get("exclusive"):
        options.setdefault("exclusive", "")
    if "memory_bytes" in fields:
        options["mem"] = f"{max(1, fields['memory_bytes'] >> 20)}M"
    if not other_components:
        options = _with_partition_memory(site, options, queueing.get("partition", ""))
    has_size = not fields.keys().isdisjoint(("memory_bytes", "cpu_milli", "extra", "gpu", "gang", "limit", "limits"))
    body = job_body(options, _submission(path, text, words[1:]), other_components, has_equal_nodes=has_size)
    for name, value in fields.items():
        body[name] = {**body.get(name, {}), **value} if isinstance(value, dict) else value
    if "rows" in body:
        spell_columns(body["rows"], (*words[1:], text))
    return body


def _read(path: Path, site: Site) -> tuple[str, list[dict[str, str]], list[str]]:
    """Return a script's text, the options of each of its components, and warnings about foreign directives."""
    try:
        text = check_script(path.read_bytes())
        directives = script_components(text)
        translated, warnings = foreign_options(text, directives[0].values)
        directives[0].values |= translated
        components = effective_options(SBATCH, [], {}, directives)
        for component in components:
            check_cluster_names(component.get("clusters"), "--clusters", lambda: site.get_identity()["cluster"])
    except OSError as error:
        raise CommandError(f"{path}: {error.strerror}") from None
    except OptionError as error:
        raise CommandError(f"{path}: {str(error).removeprefix('error: ')}") from None
    return text, [component.values for component in components], warnings


def _submission(path: Path, text: str, arguments: Sequence[str]) -> Submission:
    submission = Submission(
        text=text,
        file=linux_path(str(path.absolute())),
        name=path.name,
        arguments=tuple(map(as_argument, arguments)),
        directory=linux_path(os.getcwd()),
        umask=current_umask(),
        environment=exportable(os.environ),
        login=dict,
        limits=current_limits(),
        niceness=0,
    )
    if sys.platform == "linux":  # The login shell of another system would be wrong in the job.
        niceness = os.getpriority(os.PRIO_PROCESS, 0)
        submission = submission._replace(login=login_environment, niceness=niceness)
    return submission


def _with_partition_memory(site: Site, directives: Mapping[str, str], partition: str) -> dict[str, str]:
    """Add the default memory of the job's partition, unless the script requests memory."""
    options = dict(directives)
    if "mem" in options:
        return options
    if partition:
        options["partition"] = partition
    return with_default_memory(site, options)


def _warnings(path: Path, directives: Mapping[str, str], overrides: Mapping[str, Any], strict: bool) -> list[str]:
    """Return sbatch's warnings about a script. With `strict`, raise a usage error for its mistakes instead."""
    fields = {"output": "stdout", "error": "stderr", "chdir": "directory"}
    options = dict(directives)
    for name, field in fields.items():
        if field in overrides:
            options[name] = overrides[field]
    directory = os.path.abspath(options.get("chdir", ""))
    files = {option: options.get(option, "") for option in ("output", "error")}
    mistakes = [*submission_warnings(options), *missing_directory_warnings(directory, files)]
    warnings = [
        text.removeprefix("Warning: ")
        for text in mistakes
        if "output" in directives or not text.startswith("--output")  # The script has no such directive to correct.
    ]
    if warnings and strict:
        raise click.UsageError(f"{path}: {'; '.join(warnings)}. Correct the script, or omit --strict.")
    return [*warnings, *ignored_options(directives, SBATCH)]
