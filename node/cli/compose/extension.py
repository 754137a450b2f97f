"""Read the top-level `x-fofoca` settings of a Compose file."""

from __future__ import annotations

from node.cli.compose.values import ComposeFieldError, ComposeFile, interpolate, parse_bool, table_of

EXTENSION = "x-fofoca"
KEYS = ("isolate", "strict")
STRICT_HINT = "For Docker's behaviour, add `x-fofoca: {strict: true}` at the top level of the file."


def project_flag(file: ComposeFile, key: str) -> bool | None:
    """Return a setting, or None if the file omits it. Raises ComposeFieldError."""
    settings = table_of(interpolate(file.document.get(EXTENSION) or {}, file.variables))
    if unknown := sorted(settings.keys() - set(KEYS)):
        raise ComposeFieldError(f"{EXTENSION}.{unknown[0]} is not supported. The supported keys are {', '.join(KEYS)}.")
    return None if settings.get(key) is None else parse_bool(settings[key])


def is_strict(file: ComposeFile) -> bool:
    """Return whether to follow Docker even where that could break a project that an earlier release deployed."""
    return bool(project_flag(file, "strict"))
