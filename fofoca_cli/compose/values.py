"""Shared types, value parsers and variable interpolation for Docker Compose fields."""

import re
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

from scheduler.text_encoding import DEPTH_MAX

Table = dict[str, Any]
INTERPOLATED_MAX = 1 << 20
"""The most characters that variables may insert into one field."""
_BRACE = re.compile(r"[{}]")
_VARIABLE = re.compile(r"\$(?:(\$)|([A-Za-z_]\w*)|\{)", re.ASCII)  # $$, $NAME or ${
_IN_BRACES = re.compile(r"([A-Za-z_]\w*)(?:(:?[-?+])(.*))?", re.ASCII | re.DOTALL)  # such as NAME:-default
# The conditions that `depends_on` supports.
STARTED = "service_started"
HEALTHY = "service_healthy"
COMPLETED = "service_completed_successfully"
TRUE = ("true", "yes", "on", "y")
FALSE = ("false", "no", "off", "n")


class ComposeFieldError(Exception):
    """A Compose field is invalid or unsupported. The caller adds the file and field name to the message."""


class SeveralServices(Exception):
    """The file defines several services and none was selected. `names` lists them in dependency order."""

    def __init__(self, names: list[str]) -> None:
        super().__init__(", ".join(names))
        self.names = names


@dataclass
class ComposeFile:
    """The context for translating one service of a Compose file."""

    directory: Path
    document: Table
    services: Table
    """All services, with variables interpolated in the fields that concern other services."""
    variables: Mapping[str, str | None]
    service: str = ""
    copy_directories: bool = False
    environment: Mapping[str, str] = field(default_factory=dict)
    """The variables from the service's `environment` field."""
    ignored: list[str] = field(default_factory=list)
    """Descriptions of the fields that were ignored, for a warning."""
    warnings: list[str] = field(default_factory=list)
    declared: Table = field(default_factory=dict)
    """All fields of this service, without interpolation."""


def table_of(value: Any) -> Table:
    if not isinstance(value, dict):
        raise ComposeFieldError(f"{value!r} is not valid. The value must be a mapping.")
    return {str(key): child for key, child in value.items()}


def list_of(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def parse_bool(value: Any) -> bool:
    """Parse a boolean in any YAML spelling."""
    word = str(value).lower()
    if word not in (*TRUE, *FALSE):
        raise ComposeFieldError(f"{value!r} is not valid. Use true or false.")
    return word in TRUE


def interpolate(value: Any, known: Mapping[str, str | None], *, blank: bool = False) -> Any:
    """Interpolate variables as Compose does. An unset variable is empty, and causes a warning unless `blank` is set.

    Raises ComposeFieldError if a required variable is missing, a brace is not closed, or a limit is exceeded.
    """
    inserted = 0

    def variable(name: str) -> str:
        nonlocal inserted
        text = _lookup(name, known, blank=blank)
        inserted += len(text)
        if inserted > INTERPOLATED_MAX:
            raise ComposeFieldError(
                f"variables expand to more than {INTERPOLATED_MAX:,} characters, which is the limit"
            )
        return text

    def fill(part: Any) -> Any:
        if isinstance(part, dict):
            return {key: fill(inner) for key, inner in part.items()}
        if isinstance(part, list):
            return [fill(inner) for inner in part]
        if not isinstance(part, str):
            return part
        return _interpolated(part, known, variable)

    return fill(value)


def _interpolated(text: str, known: Mapping[str, str | None], variable: Callable[[str], str]) -> str:
    parts = []
    position = 0
    while match := _VARIABLE.search(text, position):
        parts.append(text[position : match.start()])
        position = match.end()
        dollar, name = match.groups()
        if dollar:
            parts.append(dollar)
        elif name:
            parts.append(variable(name))
        else:
            end = _find_closing_brace(text, position)
            parts.append(_expand_braces(text[position:end], known, variable))
            position = end + 1
    return "".join(parts) + text[position:]


def _lookup(name: str, known: Mapping[str, str | None], *, blank: bool) -> str:
    if known.get(name) is None and not blank:
        _warn_unset(name)
    return known.get(name) or ""


@cache
def _warn_unset(name: str) -> None:
    """Warn about an unset variable. The cache ensures that each variable is reported only once."""
    print(
        f"fofoca: The variable {name} is not set in the environment or in .env. Using an empty string.", file=sys.stderr
    )


def _find_closing_brace(text: str, begin: int) -> int:
    """Return the index of the brace that closes the one opened before `begin`."""
    depth = 1
    for brace in _BRACE.finditer(text, begin):
        depth += 1 if brace[0] == "{" else -1
        if not depth:
            return brace.start()
        if depth > DEPTH_MAX:
            raise ComposeFieldError(f"variables are nested more than {DEPTH_MAX} levels deep, which is the limit")
    raise ComposeFieldError(f"{text!r} is not valid. Use ${{NAME}} for a variable, or $$ for a literal $.")


def _expand_braces(text: str, known: Mapping[str, str | None], variable: Callable[[str], str]) -> str:
    match = _IN_BRACES.fullmatch(text)
    if match is None:
        raise ComposeFieldError(f"${{{text}}} is not valid. Use a variable name, or $$ for a literal $.")
    name = match[1]
    operator = match[2] or ""
    operand = match[3] or ""
    is_set = bool(known.get(name)) if operator.startswith(":") else known.get(name) is not None
    if not operator or (is_set and not operator.endswith("+")):
        return variable(name)
    if operator.endswith("?"):
        detail = f": {operand}" if operand else ""
        raise ComposeFieldError(f"The variable {name} is not set in the environment or in .env{detail}.")
    if operator.endswith("+") and not is_set:
        return ""
    return _interpolated(operand, known, variable)
