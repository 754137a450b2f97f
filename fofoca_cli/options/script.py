"""Build a job from the #SBATCH directives of a batch script that is passed to `fofoca submit`."""

import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from fofoca.command_words import as_argument
from fofoca.local_system import current_umask, exportable, linux_path
from fofoca.warning_kinds import as_advice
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


def script_body(
    path: Path,
    arguments: tuple[str, ...],
    export: str | None,
    overrides: Mapping[str, Any],
    strict: bool,
    *,
    partition: str,
    memory_bytes: int | None,
    is_exclusive: bool,
    has_size: bool,
) -> dict[str, Any]:
    """Return the request body for a job that runs a script with its #SBATCH directives.

    `overrides` has the script fields that the command line sets. `partition`, `memory_bytes` and
    `is_exclusive` are its --partition, --memory and --exclusive, and
    `has_size` is whether it sets another amount or a gang.
    """
    site = Site(lambda method, path, body: connect.agents().request(method, path, body).json())
    try:
        text = check_script(path.read_bytes())
        directives = script_components(text)
        translated, warnings = foreign_options(text, directives[0].values)
        directives[0].values |= translated
        parsed, *later_components = effective_options(SBATCH, [], {}, directives)
        for component in (parsed, *later_components):
            check_cluster_names(component.get("clusters"), "--clusters", lambda: site.get_identity()["cluster"])
    except OSError as error:
        raise CommandError(f"{path}: {error.strerror}") from None
    except OptionError as error:
        raise CommandError(f"{path}: {str(error).removeprefix('error: ')}") from None
    for warning in warnings:
        print_warning(as_advice(f"{path}: {warning}"))
    options = parsed.values
    if export:
        options["export"] = export
    _warn(path, options, overrides, strict)
    if is_exclusive:
        options.setdefault("exclusive", "")
    if memory_bytes is not None:
        options["mem"] = f"{max(1, memory_bytes >> 20)}M"
    if not later_components:
        options = _with_partition_memory(site, options, partition)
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
    other_components = [component.values for component in later_components]
    has_equal_nodes = memory_bytes is not None or has_size
    return job_body(options, submission, other_components, has_equal_nodes=has_equal_nodes)


def _with_partition_memory(site: Site, directives: Mapping[str, str], partition: str) -> dict[str, str]:
    """Add the default memory of the job's partition, unless the script requests memory."""
    options = dict(directives)
    if "mem" in options:
        return options
    if partition:
        options["partition"] = partition
    return with_default_memory(site, options)


def _warn(path: Path, directives: Mapping[str, str], overrides: Mapping[str, Any], strict: bool) -> None:
    """Print sbatch's warnings about a script. With `strict`, raise a usage error instead."""
    fields = {"output": "stdout", "error": "stderr", "chdir": "directory"}
    options = dict(directives)
    for name, field in fields.items():
        if field in overrides:
            options[name] = overrides[field]
    directory = os.path.abspath(options.get("chdir", ""))
    files = {option: options.get(option, "") for option in ("output", "error")}
    mistakes = [*submission_warnings(options), *missing_directory_warnings(directory, files)]
    warnings = [
        f"{path}: {text.removeprefix('Warning: ')}"
        for text in mistakes
        if "output" in directives or not text.startswith("--output")  # The script has no such directive to correct.
    ]
    ignored = ignored_options(directives, SBATCH)
    if warnings and strict:
        raise click.UsageError(f"{'; '.join(warnings)}. Correct the script, or omit --strict.")
    warnings += [f"{path}: {warning}" for warning in ignored]
    for warning in warnings:
        print_warning(as_advice(warning))
