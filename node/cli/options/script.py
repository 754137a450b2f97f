"""Detect batch scripts passed to `fofoca submit`, and build a job from their #SBATCH directives."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from node.base.host.login_environment import login_environment
from node.command_support.exit_codes import CommandError
from node.command_support.umask import current_umask
from node.slurm.directives import check_script, is_script, script_components
from node.slurm.host_files import expand_host_files
from node.slurm.option_parser import OptionError, check_support
from node.slurm.request import Submission, job_body
from node.slurm.sbatch_options import SBATCH
from scheduler.text_encoding import SAMPLE_BYTES


def find_script(words: tuple[str, ...]) -> Path | None:
    """Return the path of the script that the first argument names, or None if the arguments are a plain command."""
    path = Path(words[0]) if words else None
    try:
        if path is None or not path.is_file():
            return None
        with path.open("rb") as file:
            return path if is_script(file.read(SAMPLE_BYTES)) else None
    except OSError:
        return None


def script_body(path: Path, arguments: tuple[str, ...], export: str | None) -> dict[str, Any]:
    """Return the request body for a job that runs a script with its #SBATCH directives."""
    try:
        text = check_script(path.read_bytes())
        parsed, *others = script_components(text)
        for each in (parsed, *others):
            check_support(each, SBATCH)
    except OSError as error:
        raise CommandError(f"{path}: {error.strerror}") from None
    except OptionError as error:
        raise CommandError(f"{path}: {error}") from None
    options = {**parsed.values, "export": export} if export else parsed.values
    submission = Submission(
        text=text,
        file=str(path.absolute()),
        name=path.name,
        arguments=arguments,
        directory=os.getcwd(),
        umask=current_umask(),
        environment=dict(os.environ),
        login=login_environment,
    )
    return job_body(expand_host_files(options), submission, [expand_host_files(each.values) for each in others])
