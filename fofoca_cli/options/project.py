"""Determine the project of a deployment: from the command line, or else by Docker Compose's naming rules."""

import os
import re
import zlib
from collections.abc import Mapping
from pathlib import Path

import click

from fofoca_cli.support.exit_codes import CommandError

VARIABLE = "COMPOSE_PROJECT_NAME"
# The keys of the click context under which --env-file and --profile are stored.
ENV_FILES = "compose_env_files"
PROFILES = "compose_profiles"
_NAME = re.compile(r"[a-z0-9][a-z0-9_-]*", re.ASCII)
_INVALID_CHARACTER = re.compile(r"[^a-z0-9_-]", re.ASCII)


def selected(key: str) -> list[str]:
    """Return the values of --env-file or --profile, which apply to every file that the command reads."""
    context = click.get_current_context(silent=True)
    return list(context.meta.get(key, ())) if context is not None else []


def is_compose_command() -> bool:
    context = click.get_current_context(silent=True)
    return context is not None and PROFILES in context.meta


def checked_project(name: str) -> str:
    if name and _NAME.fullmatch(name) is None:
        raise CommandError(
            f"project: {name!r} is not valid. Use lowercase letters, digits, - and _, starting with a letter or digit.",
            field="project",
        )
    return name


def project_of_file(path: str, declared_name: str, variables: Mapping[str, str | None]) -> str:
    """Return a Compose file's project name.

    The sources, in order, are COMPOSE_PROJECT_NAME, `declared_name` and the file's directory.
    """
    if from_variable := checked_project(variables.get(VARIABLE) or ""):
        return from_variable
    directory = Path(os.path.abspath(path)).parent.name
    for candidate in (declared_name, directory):
        if name := _INVALID_CHARACTER.sub("", candidate.lower()).lstrip("-_"):
            return name
    # Compose rejects a directory name without any valid character. Use a checksum instead.
    return f"p{zlib.crc32(os.fsencode(directory)):08x}"
