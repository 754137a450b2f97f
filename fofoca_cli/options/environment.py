"""Read a task's environment variables from --env options and from files in Docker Compose's `.env` format.

In a file, empty lines and lines that start with `#` are ignored. A name can be preceded by `export`, and a colon can
replace the `=`. Quoted values can span lines, and double-quoted values support escapes such as \\n and \\". A name
without a value takes its value from the submitter's environment.
"""

import os
import re
import sys
from collections.abc import Callable, Iterable, Mapping

from fofoca_cli.support.exit_codes import CommandError
from node.base.notation.toml_files import read_limited
from scheduler.text_encoding import BadText
lazy from fofoca_cli.options.user_files import decode_user_file

EXPANDED_MAX = 1 << 20
"""The most characters that the values of one file may have in total, after interpolation."""
_BLANK_OR_COMMENT = re.compile(r"\s*(?:#[^\n]*)?(?:\n|\Z)")
_NAME = r"[ \t]*(?:export[ \t]+)?([^\s=:#]+)[ \t]*"
_QUOTED = re.compile(_NAME + r"""[=:][ \t]*(?:'([^']*)'|"((?:[^"\\]|\\.)*)")[ \t]*(?:#[^\n]*)?(?:\n|\Z)""", re.DOTALL)
_PLAIN = re.compile(_NAME + r"""(?:[=:](?![ \t]*["'])([^\n]*))?(?:\n|\Z)""")
_COMMENT = re.compile(r"\s#.*")
_ESCAPED = re.compile(r"\\(.)", re.DOTALL)
Fill = Callable[[str, Mapping[str, str | None]], str]
_ESCAPES = {"n": "\n", "r": "\r", "t": "\t", '"': '"', "\\": "\\", "$": "$", "\n": ""}


def variables(files: Iterable[str], pairs: Iterable[str]) -> dict[str, str]:
    """Return a task's variables. `pairs` override the variables from `files`. Raises CommandError for invalid input."""
    values: dict[str, str | None] = {}
    for path in files:
        values |= read_variables(path)
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not name:
            raise CommandError(
                f"env: {pair!r} is not valid. Use NAME=VALUE, or NAME to copy a variable from your environment.",
                field="env",
            )
        values[name] = value if equals else None
    return _resolve_from_environment(values)


def read_variables(path: str, fill: Fill = lambda value, values: value) -> dict[str, str | None]:
    """Parse a variable file. A name without a value maps to None. Raises CommandError for an invalid file.

    `fill` interpolates a value, given the variables on earlier lines, and may raise BadText. It is not applied to
    single-quoted values.
    """
    text = _text(path)
    values: dict[str, str | None] = {}
    position = 0
    characters = 0

    def refusal(problem: str) -> CommandError:
        line = text.count("\n", 0, position) + 1
        return CommandError(f"{path}: line {line} {problem}")

    while position < len(text):
        match = _BLANK_OR_COMMENT.match(text, position) or _QUOTED.match(text, position) or _PLAIN.match(text, position)
        if match is None:
            raise refusal("is not valid. Use NAME=VALUE, and close any quotation marks.")
        if match.re is not _BLANK_OR_COMMENT:
            try:
                value = _value(match, fill, values)
            except BadText as error:
                raise refusal(str(error)) from None
            values[match[1]] = value
            characters += len(value or "")
        if characters > EXPANDED_MAX:
            raise refusal(f"expands the file to more than {EXPANDED_MAX:,} characters, which is the limit")
        position = match.end()
    return values


def _value(line: re.Match[str], fill: Fill, earlier_values: Mapping[str, str | None]) -> str | None:
    if line.re is _QUOTED:
        _, single_quoted, double_quoted = line.groups()
        if double_quoted is None:
            return single_quoted
        return _ESCAPED.sub(_unescape, fill(double_quoted, earlier_values))
    _, unquoted = line.groups()
    if unquoted is None:
        return None
    return fill(_COMMENT.sub("", unquoted).strip(), earlier_values)


def read_lines(path: str) -> dict[str, str | None]:
    """Parse a variable file in raw format, in which values are taken literally, including quotation marks."""
    lines = (line.partition("=") for line in _text(path).split("\n") if line.strip() and not line.startswith("#"))
    return {name: value if equals else None for name, equals, value in lines}


def _text(path: str) -> str:
    try:
        with open(path, "rb") as file:
            return decode_user_file(read_limited(file), path)
    except OSError as error:
        raise CommandError(f"Cannot read {path}: {error.strerror}.") from None
    except BadText as error:
        raise CommandError(f"{path}: {error}") from None


def _unescape(match: re.Match[str]) -> str:
    return _ESCAPES.get(match[1], match[0])


def _resolve_from_environment(given: dict[str, str | None]) -> dict[str, str]:
    """Resolve names without a value from this process's environment.

    This keeps the values out of files and command lines that other users can read.
    """
    values = {}
    missing = []
    for name, value in given.items():
        if value is not None:
            values[name] = value
        elif name in os.environ:
            values[name] = os.environ[name]
        else:
            missing.append(name)
    if missing:
        print(f"fofoca: Skipping variables that are not set in your environment: {', '.join(missing)}", file=sys.stderr)
    return values
