"""Convert a command and keyword arguments into the body of POST /v1/jobs."""

from __future__ import annotations

import base64
import os
import re
import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any

from fofoca import value_syntax
from fofoca.errors import InvalidArgument
from fofoca.job_options import FIELDS
from fofoca.quantities import parse_cpu, parse_duration, parse_size

Command = str | Sequence[str | os.PathLike[str]]
"""A program with its arguments, or one string that `sh -c` runs."""

ALIASES = {"artifacts": "artifact"}
NAME_LENGTH_MAX = 63
_MAPPING_FORMS = ("environment", "counts", "typed-counts", "secret", "config")


def job_body(command: Command, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the request body. Options that are None are omitted. Raises InvalidArgument."""
    body: dict[str, Any] = {}
    if command:
        words = ["sh", "-c", command] if isinstance(command, str) else [os.fspath(word) for word in command]
        body = {"argv": words, "name": job_name(os.path.basename(words[0]))}
    for keyword, value in options.items():
        if keyword != "fields":
            body = merged(body, _fields_of(keyword, value))
    if body.get("reuse"):
        body.setdefault("network", "none")
    return merged(body, options.get("fields") or {})


def job_name(text: str) -> str:
    """Convert the name of a program or function into a valid job name."""
    return re.sub(r"[^A-Za-z0-9._-]+", "-", text).strip("._-")[:NAME_LENGTH_MAX] or "job"


def merged(base: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return `base` with the changes applied. Nested objects are merged field by field."""
    result = dict(base)
    for name, value in changes.items():
        is_nested = isinstance(value, Mapping) and isinstance(result.get(name), Mapping)
        result[name] = merged(result[name], value) if is_nested else value
    return result


def _fields_of(keyword: str, value: Any) -> dict[str, Any]:
    if (row := FIELDS.get(ALIASES.get(keyword, keyword))) is None:
        from difflib import get_close_matches

        close = get_close_matches(keyword, [*FIELDS, *ALIASES], 1)
        hint = f"Did you mean {close[0]}?" if close else "See help(fofoca.JobOptions)."
        raise InvalidArgument("option", keyword, f"There is no such job option. {hint}")
    if value is None:
        return {}
    path, form, is_collection = row
    if form in _MAPPING_FORMS:
        if form == "environment" and isinstance(value, list) and all("=" in str(each) for each in value):
            value = dict(str(each).split("=", 1) for each in value)
        if not isinstance(value, Mapping):
            raise InvalidArgument(keyword, type(value).__name__, "Use a dictionary.")
    elif is_collection or form == "dependencies":
        value = list(value) if isinstance(value, Iterable) and not isinstance(value, str | Mapping) else [value]
    try:
        fields: Any = _CONVERTERS.get(keyword, _CONVERTERS.get(form, _unchanged))(value, keyword)
    except (TypeError, AttributeError, ValueError):
        raise InvalidArgument(keyword, value, "See help(fofoca.JobOptions) for the type of this option.") from None
    if form == "statuses":  # It sets two fields of one object.
        path = path.rpartition(".")[0]
    for step in reversed(path.split(".")):
        fields = {step: fields}
    return dict(fields)


def _unchanged(value: Any, _keyword: str) -> Any:
    return value


def _text(value: float | str) -> str:
    """Format a number without an exponent and without the rounding noise of floats."""
    return f"{value:.6f}" if isinstance(value, float) else str(value)


def _array(value: str | int | range, keyword: str) -> str:
    if isinstance(value, str):
        return value
    indices = range(value) if isinstance(value, int) else value
    if not indices or indices.step < 0:
        raise InvalidArgument(keyword, value, "Use a number of tasks, an ascending range, or text such as '0-99%10'.")
    return f"{indices[0]}-{indices[-1]}" + (f":{indices.step}" if indices.step > 1 else "")


def _files(key: str) -> Callable[[Mapping[str, str | bytes], str], list[dict[str, str]]]:
    def encode(content: str | bytes) -> str:
        return base64.b64encode(content.encode() if isinstance(content, str) else content).decode()

    return lambda files, _: [{key: name, "content": encode(content)} for name, content in files.items()]


def _variable(value: Any) -> Any:
    """Format a number or a Boolean from a workflow file as the command line does."""
    return str(value).lower() if isinstance(value, int | float) else value


def _each(parse: Callable[[str], Any]) -> Callable[[list[Any], str], list[Any]]:
    """Return a converter for a list of API objects or of values in the command line's syntax."""
    return lambda values, _: [each if isinstance(each, Mapping) else parse(str(each)) for each in values]


_CONVERTERS: Mapping[str, Callable[[Any, str], Any]] = {
    "array": _array,
    "cores": lambda value, keyword: parse_cpu(_text(value), keyword),
    "size": lambda value, keyword: 0 if value in (0, "0") else parse_size(_text(value), keyword),
    "time": lambda value, keyword: parse_duration(_text(value), keyword),
    "moment": lambda value, _: value.timestamp() if isinstance(value, datetime) else value,
    "cancel": lambda value, _: "cancel" if value else "keep",
    "words": lambda value, _: shlex.split(value) if isinstance(value, str) else list(value),
    "publish": _each(value_syntax.parse_port),
    "volume": _each(value_syntax.parse_volume),
    "tmpfs": _each(value_syntax.parse_tmpfs),
    "host": _each(value_syntax.parse_host),
    "capability": _each(value_syntax.parse_capability),
    "scratch": lambda value, _: value if isinstance(value, Mapping) else value_syntax.parse_scratch(str(value)),
    "statuses": lambda value, keyword: value_syntax.parse_statuses(str(value), keyword),
    "http": lambda value, keyword: value_syntax.parse_http_check(str(value), keyword),
    "dependencies": lambda values, _: [
        each if isinstance(each, Mapping) else {"kind": "afterok", "job": int(each)} for each in values
    ],
    "environment": lambda values, _: {name: _variable(value) for name, value in values.items()},
    **dict.fromkeys(("counts", "typed-counts"), lambda value, _: dict(value)),
    "secret": _files("name"),
    "config": _files("target"),
}
