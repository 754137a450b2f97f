"""Generate the reference sections of docs/reference/http-api.md and docs/reference/job-options.md.

Parameter tables come from the route declarations, and job field tables come from scheduler/model/options.py. The
example responses are real ones, which tools/http-examples records in examples.json.

`python -m tools.generate` regenerates these sections and preserves the handwritten text. A test checks that they are
current.
"""

import json
import re
import textwrap
from collections.abc import Iterator
from functools import reduce
from pathlib import Path
from typing import Any, cast

import msgspec

from node.api.app import ROUTES
from node.api.framework.parameters import CACHE, OF_USER, OWNER, Parameter
from node.api.openapi import EXAMPLES
from node.api.schema.job_schema import JobBody
from scheduler.model.option_row import Option
from scheduler.model.options import OPTIONS, SERVICE_OPTIONS
from scheduler.model.spec.gang import Gang, GangAmount
from scheduler.model.spec.health import Health, HttpCheck
from scheduler.model.spec.life import Life
from scheduler.model.spec.rows import Rows
from scheduler.model.spec.script import Script
from scheduler.model.spec.sizing import Sizing

DOCS = Path(__file__).parents[2] / "docs"
PAGE = DOCS / "reference/http-api.md"
JOB_PAGE = DOCS / "reference/job-options.md"
BEGIN = "<!-- from the code -->"
END = "<!-- end -->"
_FIELDS = re.compile(r"<!-- fields of (\w+(?:\.\w+)*) -->.*?<!-- end -->", re.DOTALL)
TABLE_PARAMETERS_MIN = 4
COMMON_PARAMETERS = (OWNER, OF_USER, CACHE)
"""The parameters that the page describes once, before the routes."""
REDUNDANT_EXAMPLES = ("GET /v1/settings", "GET /v1/shares", "GET /v1/sites/{key}", "PUT /v1/services/{name}")
"""The routes whose example is empty, or repeats the response of a neighbouring route. OpenAPI still has these."""
COUNT_MAX = 10**9
"""Bounds above this value belong to IDs and offsets, and are not shown."""
WIDTH = 140
_SECTION = re.compile(r"^(### (?:GET|POST|PUT|PATCH|DELETE) \S+\n)(.*?)(?=^#{2,4} |\Z)", re.MULTILINE | re.DOTALL)
"""Matches a route's heading, and its text up to the next heading."""
_GENERATED_BLOCK = re.compile(rf"{BEGIN}.*?{END}\n*", re.DOTALL)
_SPACE = "\x00"
"""Replaces the spaces in JSON strings while lines are wrapped."""
_JSON_STRING = re.compile(r'"(?:[^"\\]|\\.)*"')


def heading(request: str) -> str:
    """Format a route as a heading, such as `GET /v1/jobs/ID`."""
    request = request.replace(":path}", "}").replace("{reference}", "NAME[:TAG]").replace("{host}", "HOST[:PORT]")
    return re.sub(r"{(\w+)}", lambda name: name[1].upper(), request)


def rewritten(page: str) -> str:
    """Return the page with the generated section of each route updated."""
    examples = msgspec.json.decode(EXAMPLES.read_bytes())
    parts = {}
    for path, methods in ROUTES.items():
        for method, route in methods.items():
            request = f"{method} {path}"
            lines = list(_parameters(route.parameters))
            if request not in REDUNDANT_EXAMPLES:
                lines += _example(examples.get(request.replace(":path}", "}")))
            parts[f"### {heading(request)}\n"] = "\n".join([BEGIN, *lines, END]) if lines else ""

    def section(match: re.Match[str]) -> str:
        title, text = match.groups()
        handwritten_text = _GENERATED_BLOCK.sub("", text).strip("\n")
        introduction, _, rest = handwritten_text.partition("\n\n")
        pieces = [title.rstrip("\n"), introduction, parts.get(title, ""), rest]
        return "".join(f"{part}\n\n" for part in pieces if part)

    return _SECTION.sub(section, page).rstrip("\n") + "\n"


def with_fields(page: str) -> str:
    """Return the page with its tables of job fields updated."""

    def table(match: re.Match[str]) -> str:
        start_marker, _, _ = match[0].partition("\n")
        return "\n".join([start_marker, *_fields(section=match[1]), END])

    return _FIELDS.sub(table, page)


def _fields(section: str) -> Iterator[str]:
    """Yield the Markdown table for the fields of a job section, or for the top-level fields if `section` is `job`."""
    prefix = "" if section == "job" else f"{section}."
    sample_job = JobBody(
        gang=Gang(per_task=GangAmount()),
        script=Script(),
        sizing=Sizing(),
        rows=Rows((), ()),
        life=Life(health=Health(http=HttpCheck(80))),
    )
    rows = [
        option
        for option in (*OPTIONS, *SERVICE_OPTIONS)
        if option.field.startswith(prefix) and "." not in option.field.removeprefix(prefix)
    ]
    yield from ("| field | default | option | meaning |", "|---|---|---|---|")
    for field in dict.fromkeys(option.field for option in rows):
        field_options = [option for option in rows if option.field == field]
        names = ", ".join(f"`--{option.name}`" for option in field_options if option.name)
        main_option = field_options[0]
        value = main_option.value
        bounds = f"{value.low:,} to {value.high:,}." if value.high else ""
        words = f"{main_option.help} {main_option.details} {bounds}".split()
        meaning = " ".join(words).replace("|", r"\|")
        yield f"| `{field.removeprefix(prefix)}` | {_default(main_option, sample_job)} | {names} | {meaning} |"


def _default(option: Option, job: JobBody) -> str:
    """Format a field's default. The option's description of the default is used if the struct's default is empty."""
    value: Any = reduce(getattr, option.field.split("."), cast("Any", job))
    if isinstance(value, msgspec.Struct) or value in (None, ""):
        return option.default or "none"
    if not value and option.default:
        return option.default
    text = json.dumps(msgspec.to_builtins(value)).strip('"')
    return f"`{text}`"


def _parameters(parameters: tuple[Parameter, ...]) -> Iterator[str]:
    """Yield a parameter table if there are many parameters. The handwritten text describes shorter lists."""
    if len(parameters) < TABLE_PARAMETERS_MIN:
        return
    yield from ("| parameter | values | meaning |", "|---|---|---|")
    common_names = []
    for parameter in parameters:
        if parameter in COMMON_PARAMETERS:
            common_names.append(f"`{parameter.name}`")
        else:
            yield f"| `{parameter.name}` | {_values(parameter)} | {parameter.meaning} |"
    if common_names:
        yield from ("", f"Also accepts {' and '.join(common_names)}.")


def _values(parameter: Parameter) -> str:
    if isinstance(parameter.values, tuple):
        first, *others = (f"`{value}`" for value in parameter.values)
        return f"{first} (default), {', '.join(others)}"
    if parameter.values != "integer":
        return {"string": "text", "number": "number", "timestamp": "timestamp"}[parameter.values]
    if not parameter.high or parameter.high > COUNT_MAX:
        return "whole number"
    return f"{parameter.low:,} to {parameter.high:,} (default {parameter.default:,})"


def _example(example: dict[str, Any] | None) -> Iterator[str]:
    if example is not None:
        yield ""
        yield f"    {example['request']}"
        if "body" in example:
            yield from _wrapped(example["body"])
        yield ""
        yield from _wrapped(example["answer"])


def _wrapped(value: object) -> list[str]:
    """Format JSON as wrapped lines, without breaking inside a string."""
    text = json.dumps(value, ensure_ascii=False)
    text = _JSON_STRING.sub(lambda match: match[0].replace(" ", _SPACE), text)
    lines = textwrap.wrap(
        text, WIDTH, initial_indent="    ", subsequent_indent="     ", break_long_words=False, break_on_hyphens=False
    )
    return [line.replace(_SPACE, " ") for line in lines]
