"""Convert a command and keyword arguments into the body of POST /v1/jobs."""

import base64
import json
import operator
import os
import re
import shlex
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from itertools import groupby, islice
from pathlib import PurePath
from typing import Any
lazy from difflib import get_close_matches

from fofoca import content_syntax, job_syntax, limit_syntax, value_syntax
from fofoca.errors import InvalidArgument
from fofoca.job_options import FIELDS
from fofoca.quantities import parse_cpu, parse_duration, parse_size
from fofoca.timestamps import parse_timestamp

Command = str | Sequence[str | os.PathLike[str]]
"""A program with its arguments, or one string that `sh -c` runs."""

ALIASES = {"artifacts": "artifact"}
NAME_LENGTH_MAX = 63
ITEMS_MAX = 1_000_000
"""The largest limit of the API on a list, which is that on an array's tasks."""
ROWS_MAX = 100_000
TABLE_BYTES_MAX = 4 << 20
_MAPPING_FORMS = ("environment", "counts", "typed-counts", "secret", "config")
_MULTI_FIELD_FORMS = ("statuses", "dependencies", "warning")
"""The forms whose converters return several fields of one object."""


def job_body(command: Command, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the request body. Options that are None are omitted. Raises InvalidArgument."""
    body: dict[str, Any] = {}
    if command:
        words = ["sh", "-c", command] if isinstance(command, str) else _words(command)
        body = {"argv": words, "name": job_name(os.path.basename(words[0]))}
    if options.get("each_line") is not None and options.get("each_row") is not None:
        raise InvalidArgument("each_row", "...", "Use either `each_line=` or `each_row=`, not both.")
    options, resources = job_syntax.split_row_resources(options)
    for keyword in ("each_row", "each_line"):
        body |= _fields_of(keyword, options.pop(keyword, None))
    if "rows" in body:
        job_syntax.check_placeholders(options, body["rows"]["columns"])
    if resources:
        body["rows"]["resources"] = resources
    for keyword, value in _with_gpus(options).items():
        if keyword != "fields":
            body = merged(body, _fields_of(keyword, value))
    job_syntax.apply_implied_options(body)
    return job_syntax.resolve_shorthands(merged(body, _raw_fields(options.get("fields") or {})))


def bounded[Item](items: Iterable[Item], keyword: str) -> list[Item]:
    """Return the items of an argument, which may be endless. Raises InvalidArgument if no list can be that long."""
    first = list(islice(items, ITEMS_MAX + 1))
    if len(first) > ITEMS_MAX:
        raise InvalidArgument(keyword, "...", f"It has more than {ITEMS_MAX:,} items. Pass a shorter list.")
    return first


def _raw_fields(fields: object) -> Mapping[str, Any]:
    """Validate the parts of `fields=` that the client reads itself. The API validates the others."""
    if not isinstance(fields, Mapping):
        raise InvalidArgument("fields", fields, "Use a dictionary with fields of POST /v1/jobs.")
    for name in ("env", "files", "queueing", "security"):
        if not isinstance(fields.get(name, {}), Mapping):
            raise InvalidArgument(f"fields.{name}", "...", "Use a dictionary.")
    return fields


def _words(command: Sequence[str | os.PathLike[str]]) -> list[str]:
    try:
        words = bounded(command, "command")
        return [word.as_posix() if isinstance(word, PurePath) else os.fsdecode(word) for word in words]
    except TypeError:
        expected = "Use a string, or a list of strings and paths. To run a Python function, use fofoca.Executor."
        raise InvalidArgument("command", command, expected) from None


def _with_gpus(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options with `gpus` converted into the equivalent `extra`."""
    rest = dict(options)
    gpus = rest.pop("gpus", None)
    if gpus not in (None, 0):
        extra = _fields_of("extra", rest.get("extra")).get("extra", {})
        if any(name.partition(":")[0] == "gpu" for name in extra):
            raise InvalidArgument("gpus", gpus, 'Use either `gpus=` or a "gpu" entry in `extra=`, not both.')
        rest["extra"] = job_syntax.with_gpus(str(gpus), [f"{name}:{count}" for name, count in extra.items()])
    return rest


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
    row = FIELDS.get(ALIASES.get(keyword, keyword))
    if row is None:
        suggestions = get_close_matches(keyword, [*FIELDS, *ALIASES, "gpus"], 1)
        hint = f"Did you mean {suggestions[0]}?" if suggestions else "See help(fofoca.JobOptions)."
        raise InvalidArgument("option", keyword, f"There is no such job option. {hint}")
    if value is None:
        return {}
    path, form, is_collection = row
    is_mapping = form in _MAPPING_FORMS and isinstance(value, Mapping)
    if (is_collection or form == "dependencies") and not is_mapping:
        if isinstance(value, Iterable) and not isinstance(value, str | Mapping):
            value = bounded(value, keyword)
        else:
            value = [value]
    if form in _MAPPING_FORMS and not is_mapping and not all(isinstance(element, str) for element in value):
        raise InvalidArgument(keyword, "...", "Use a dictionary, or a list of strings as on the command line.")
    # An array is text on the command line, but Python also has ranges and lists for it.
    convert = _array if keyword == "array" else _CONVERTERS.get(form, _plain)
    try:
        fields: Any = convert(value, keyword)
        json.dumps(fields, allow_nan=False)
    except content_syntax.InvalidContent as error:
        raise InvalidArgument(keyword, "...", str(error).removeprefix(f"{keyword}: ").removeprefix("--")) from None
    except TypeError, AttributeError, ValueError:
        shown = "..." if form in ("secret", "environment") else value
        raise InvalidArgument(keyword, shown, "See help(fofoca.JobOptions) for the type of this option.") from None
    if form in _MULTI_FIELD_FORMS:
        path = path.rpartition(".")[0]
    for step in reversed(path.split(".")):
        fields = {step: fields}
    return dict(fields)


def _plain(value: Any, _keyword: str) -> Any:
    if not isinstance(value, list):
        return _path_as_text(value)
    return [_path_as_text(element) for element in value]


def _text(value: float | str) -> str:
    """Format a number without an exponent and without the rounding noise of floats."""
    return f"{value:.6f}" if isinstance(value, float) else str(value)


def _array(value: str | int | Iterable[int], keyword: str) -> str:
    if isinstance(value, str):
        return value
    indices = range(value) if isinstance(value, int) else value
    if isinstance(indices, range) and indices and indices.step > 0:
        return f"{indices[0]}-{indices[-1]}" + (f":{indices.step}" if indices.step > 1 else "")
    numbers = [] if isinstance(indices, range) else sorted(set(map(operator.index, bounded(indices, keyword))))
    if not numbers or numbers[0] < 0:
        expected = "Use a number of tasks, an ascending range, a list of indices, or text such as '0-99%10'."
        raise InvalidArgument(keyword, value, expected)
    parts = []
    # Consecutive indices differ from their positions by the same amount.
    for _, pairs in groupby(enumerate(numbers), lambda pair: pair[1] - pair[0]):
        run = [index for _, index in pairs]
        parts.append(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]))
    return ",".join(parts)


def _lines(lines: Iterable[object], keyword: str) -> dict[str, Any]:
    if isinstance(lines, str):
        raise InvalidArgument(keyword, lines, "Use a list of values, such as `Path(FILE).read_text().splitlines()`.")
    return _rows(({"line": line} for line in lines), keyword)


def _rows(rows: Iterable[Mapping[str, object]], keyword: str) -> dict[str, Any]:
    columns = dict[str, None]()
    values = list[list[str]]()
    size = 0
    for row in rows:
        if not isinstance(row, Mapping) or (values and row.keys() != columns.keys()):
            raise InvalidArgument(keyword, "...", "Use rows that are dictionaries with the same keys.")
        columns = columns or dict.fromkeys(row)
        values.append([str(row[column]) for column in columns])
        size += sum(len(value) + 1 for value in values[-1])
        if len(values) > ROWS_MAX or size > TABLE_BYTES_MAX:
            expected = f"Use at most {ROWS_MAX:,} rows and {TABLE_BYTES_MAX >> 20} MiB. Split the table among jobs."
            raise InvalidArgument(keyword, "...", expected)
    if not values:
        raise InvalidArgument(keyword, "...", "Use at least one row.")
    return {"columns": list(columns), "values": values}


def _files(key: str, parse: Callable[[str], Any]) -> Callable[[Any, str], list[Any]]:
    """Return a converter for contents by name, or for a list of values in the command line's syntax."""

    def encode(content: str | bytes) -> str:
        return base64.b64encode(content.encode() if isinstance(content, str) else content).decode()

    def convert(files: Mapping[str, str | bytes] | list[str], _keyword: str) -> list[Any]:
        if isinstance(files, list):
            return [parse(file) for file in files]
        return [{key: name, "content": encode(content)} for name, content in files.items()]

    return convert


def _environment(values: Mapping[str, Any] | list[str], keyword: str) -> dict[str, Any]:
    if isinstance(values, list):
        values = dict(_assignment(text, keyword) for text in values)
    return {name: _variable(value) for name, value in values.items()}


def _assignment(text: str, keyword: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if equals:
        return name, value
    if name not in os.environ:
        raise InvalidArgument(keyword, text, "This variable is not set, so it cannot be copied. Use NAME=VALUE.")
    return name, os.environ[name]


def _variable(value: Any) -> Any:
    """Format a path, or a number or a Boolean from a workflow file, as the command line does."""
    if isinstance(value, int | float):
        return str(value).lower()
    return _path_as_text(value)


def _path_as_text(value: Any) -> Any:
    return os.fspath(value) if isinstance(value, os.PathLike) else value


def _counts(*, typed: bool) -> Callable[[Any, str], dict[str, int]]:
    def convert(value: Any, keyword: str) -> dict[str, int]:
        if isinstance(value, Mapping):
            return dict(value)
        return job_syntax.parse_counts(tuple(value), keyword, typed=typed)

    return convert


def _timestamp(value: Any, keyword: str) -> Any:
    if isinstance(value, str):
        return parse_timestamp(value, keyword, time.time())
    return value.timestamp() if isinstance(value, datetime) else value


def _dependencies(values: list[Any], keyword: str) -> dict[str, Any]:
    """Convert jobs, IDs, API objects and text such as `afterany:1001`. A bare ID must succeed, even as a string."""
    fields: dict[str, Any] = {"after": []}
    for value in values:
        if isinstance(value, str) and (value == "0" or not value.isdecimal()):
            parsed = job_syntax.parse_dependencies(value)
            if parsed.get("after_any") and len(values) > 1:
                raise InvalidArgument(keyword, value, "Do not combine alternatives ('?') with other dependencies.")
        else:
            parsed = {"after": [value if isinstance(value, Mapping) else {"kind": "afterok", "job": int(value)}]}
        fields |= parsed | {"after": [*fields["after"], *parsed.get("after", ())]}
    return fields


def _each(parse: Callable[[str], Any]) -> Callable[[list[Any], str], list[Any]]:
    """Return a converter for a list of API objects or of values in the command line's syntax."""
    return lambda values, _: [value if isinstance(value, Mapping) else parse(str(value)) for value in values]


_CONVERTERS: Mapping[str, Callable[[Any, str], Any]] = {
    "cores": lambda value, keyword: parse_cpu(_text(value), keyword),
    "size": lambda value, keyword: 0 if value in (0, "0") else parse_size(_text(value), keyword),
    "time": lambda value, keyword: parse_duration(_text(value), keyword),
    "moment": _timestamp,
    "cancel": lambda value, _: "cancel" if value else "keep",
    "words": lambda value, keyword: shlex.split(value) if isinstance(value, str) else bounded(value, keyword),
    "publish": _each(value_syntax.parse_port),
    "volume": _each(value_syntax.parse_volume),
    "tmpfs": _each(value_syntax.parse_tmpfs),
    "host": _each(value_syntax.parse_host),
    "capability": _each(value_syntax.parse_capability),
    "scratch": lambda value, _: value if isinstance(value, Mapping) else value_syntax.parse_scratch(str(value)),
    "statuses": lambda value, keyword: value_syntax.parse_statuses(str(value), keyword),
    "http": lambda value, keyword: value_syntax.parse_http_check(str(value), keyword),
    "disk": _each(limit_syntax.parse_disk_limit),
    "huge-pages": _each(limit_syntax.parse_huge_pages),
    "rlimit": _each(limit_syntax.parse_rlimit),
    "warning": lambda value, _: job_syntax.parse_warning(value),
    "signal": lambda value, _: job_syntax.normalize_signal(str(getattr(value, "name", value))),
    "occasions": lambda value, keyword: job_syntax.parse_mail_types(
        value if isinstance(value, str) else ",".join(bounded(value, keyword)) or "NONE"
    ),
    "dependencies": _dependencies,
    "environment": _environment,
    "lines": _lines,
    "rows": _rows,
    "counts": _counts(typed=False),
    "typed-counts": _counts(typed=True),
    "secret": _files("name", content_syntax.parse_secret),
    "config": _files("target", content_syntax.parse_config),
}
