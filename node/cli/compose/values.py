"""What fields of a Docker Compose file are read with: the forms that most of them have, and how a wrong one is told."""

from __future__ import annotations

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
_VARIABLE = re.compile(r"\$(?:(\$)|([A-Za-z_]\w*)|\{)", re.ASCII)
_IN_BRACES = re.compile(r"([A-Za-z_]\w*)(?:(:?[-?+])(.*))?", re.ASCII | re.DOTALL)
STARTED, HEALTHY, COMPLETED = "service_started", "service_healthy", "service_completed_successfully"
"""What a service may wait for of another."""
TRUE, FALSE = ("true", "yes", "on", "y"), ("false", "no", "off", "n")


class Wrong(Exception):
    """What is wrong with a field, in words."""


class SeveralServices(Exception):
    """A file has several services, and none was named; `names` has them in the order in which they can start."""

    def __init__(self, names: list[str]) -> None:
        super().__init__(", ".join(names))
        self.names = names


@dataclass
class ComposeFile:
    """What fields of a service refer to, and what was left out of it. `own`: the service's `environment`."""

    folder: Path
    document: Table
    services: Table
    """All services, with variables interpolated in the fields that concern other services."""
    variables: Mapping[str, str | None]
    service: str = ""
    copies_folders: bool = False
    own: Mapping[str, str] = field(default_factory=dict)
    left_out: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


def table_of(value: Any) -> Table:
    if not isinstance(value, dict):
        raise Wrong(f"{value!r} is not valid. The value must be a mapping.")
    return {str(key): each for key, each in value.items()}


def list_of(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def truth_of(value: Any) -> bool:
    """Read a truth value in any of YAML's spellings."""
    word = str(value).lower()
    if word not in (*TRUE, *FALSE):
        raise Wrong(f"{value!r} is not valid. Use true or false.")
    return word in TRUE


def filled(value: Any, known: Mapping[str, str | None], *, blank: bool = False) -> Any:
    """Interpolate variables as Compose does. An unset variable is empty, and causes a warning unless `blank` is set.

    Raises Wrong if a required variable is missing, a brace is not closed, or a limit is exceeded.
    """
    inserted = 0

    def variable(name: str) -> str:
        nonlocal inserted
        text = _plain(name, known, blank=blank)
        inserted += len(text)
        if inserted > INTERPOLATED_MAX:
            raise Wrong(f"variables expand to more than {INTERPOLATED_MAX:,} characters, which is the limit")
        return text

    def fill(each: Any) -> Any:
        if isinstance(each, dict):
            return {key: fill(inner) for key, inner in each.items()}
        if isinstance(each, list):
            return [fill(inner) for inner in each]
        return _interpolated(each, known, variable) if isinstance(each, str) else each

    return fill(value)


def _interpolated(text: str, known: Mapping[str, str | None], variable: Callable[[str], str]) -> str:
    parts, position = [], 0
    while match := _VARIABLE.search(text, position):
        parts.append(text[position : match.start()])
        position = match.end()
        if match[1] or match[2]:
            parts.append(match[1] or variable(match[2]))
        else:
            end = _closing(text, position)
            parts.append(_in_braces(text[position:end], known, variable))
            position = end + 1
    return "".join(parts) + text[position:]


def _plain(name: str, known: Mapping[str, str | None], *, blank: bool) -> str:
    if known.get(name) is None and not blank:
        _tell_blank(name)
    return known.get(name) or ""


@cache
def _tell_blank(name: str) -> None:
    """Once, however many services name it."""
    print(
        f"fofoca: The variable {name} is not set in the environment or in .env. Using an empty string.", file=sys.stderr
    )


def _closing(text: str, begin: int) -> int:
    """Return where the brace closes that opened before `begin`."""
    depth = 1
    for brace in _BRACE.finditer(text, begin):
        depth += 1 if brace[0] == "{" else -1
        if not depth:
            return brace.start()
        if depth > DEPTH_MAX:
            raise Wrong(f"variables are nested more than {DEPTH_MAX} levels deep, which is the limit")
    raise Wrong(f"{text!r} is not valid. Use ${{NAME}} for a variable, or $$ for a literal $.")


def _in_braces(text: str, known: Mapping[str, str | None], variable: Callable[[str], str]) -> str:
    match = _IN_BRACES.fullmatch(text)
    if match is None:
        raise Wrong(f"${{{text}}} is not valid. Use a variable name, or $$ for a literal $.")
    name, how, other = match[1], match[2] or "", match[3] or ""
    is_there = bool(known.get(name)) if how.startswith(":") else known.get(name) is not None
    if not how or (is_there and not how.endswith("+")):
        return variable(name)
    if how.endswith("?"):
        raise Wrong(f"The variable {name} is not set in the environment or in .env{other and f': {other}'}.")
    return _interpolated(other, known, variable) if is_there == how.endswith("+") else ""
