"""Read the `build` field of a Docker Compose service."""

import os
import sys
from pathlib import Path
from typing import Any

from fofoca_cli.compose.values import ComposeFieldError, ComposeFile, list_of, parse_bool, table_of
from fofoca_cli.image_build import Build
from node.base.plain_text import printable

HONOURED = ("context", "dockerfile", "dockerfile_inline", "args", "target", "no_cache")
LEFT_OUT = (
    "cache_from",
    "cache_to",
    "labels",
    "network",
    "platforms",
    "provenance",
    "pull",
    "sbom",
    "shm_size",
    "tags",
)
"""Keys that an image can be built without."""


def read_build(image: str, value: Any, file: ComposeFile) -> Build:
    """Return the build of an interpolated `build` field. Raises ComposeFieldError."""
    declared = {"context": value} if isinstance(value, str) else table_of(value)
    others = [key for key, setting in declared.items() if setting and key not in HONOURED and not key.startswith("x-")]
    if refused := [key for key in others if key not in LEFT_OUT]:
        raise ComposeFieldError(f"build.{refused[0]} is not supported. The supported keys are {', '.join(HONOURED)}.")
    if others:
        print(
            printable(f"fofoca: Ignoring these settings of the build of {image}: {', '.join(others)}"), file=sys.stderr
        )
    context = str(declared.get("context") or ".")
    if "://" in context or context.startswith("git@"):
        raise ComposeFieldError(f"build.context: {context!r} is not supported. Clone the repository, and use its path.")
    directory = file.directory / os.path.expanduser(context)
    given = declared.get("args") or {}
    if not isinstance(given, dict):
        pairs = (str(argument).partition("=") for argument in list_of(given))
        given = {name: text if equals else None for name, equals, text in pairs}
    arguments = {}
    for name, text in given.items():
        resolved = file.variables.get(name) if text is None else text
        if resolved is not None:
            arguments[str(name)] = str(resolved)
    inline_dockerfile = str(declared.get("dockerfile_inline") or "")
    dockerfile_name = str(declared.get("dockerfile") or "Dockerfile")
    return Build(
        name=image,
        context=directory,
        dockerfile=inline_dockerfile or Path(directory, dockerfile_name),
        arguments=arguments,
        target=str(declared.get("target") or ""),
        use_cache=not parse_bool(declared.get("no_cache") or "false"),
    )
