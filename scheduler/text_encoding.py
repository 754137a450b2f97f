"""Decode and parse TOML, JSON and other documents within limits, and describe their errors.

This module is here because both `node` and `sim` read such files, and neither may import the other.
"""

import re
from itertools import accumulate
from typing import Any
lazy import json
lazy import tomllib

DEPTH_MAX = 64
"""The deepest nesting of lists and tables in a YAML, TOML or JSON document. The document itself is level 1."""
TOO_DEEP = f"is nested more than {DEPTH_MAX} levels deep, which is the limit"
DIGITS_MAX = 100
"""The most digits of an integer in TOML. Python refuses to print thousands of digits."""
_TOO_LONG = f"has a number with more than {DIGITS_MAX} digits, which is the limit"
_TOML_POSITION = re.compile(r"\(at line (\d+), column (\d+)\)")
_JSON_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_JSON_OTHERS = bytes(set(range(256)) - set(b'[]{}"'))
_FIELD_ERROR = re.compile(r"Object (missing required|contains unknown) field `(.*)`")
_TOML_TYPES = {"str": "a string", "int": "an integer", "float": "a number", "bool": "true or false",
          "array": "a list", "object": "a table", "null": ""}  # fmt: skip


class BadText(ValueError):
    """The bytes are not text, or cannot be decoded. The message gives the location and a remedy."""


def decode_text(content: bytes, encoding: str = "") -> str:
    """Decode a whole file and normalize its line endings to newlines. Raises BadText.

    The default encodings are those of JSON: UTF-8, UTF-16 and UTF-32, with or without a byte order mark.
    """
    try:
        text = content.decode(encoding or json.detect_encoding(content))
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise BadText(f"line {line} is not valid {error.encoding.upper()}; save the file as UTF-8 text") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML text. Raises BadText, whose message includes the offending character."""
    # Show the offending character, because no-break spaces and typographic quotes look like their ASCII forms.
    try:
        tables = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        position = _TOML_POSITION.search(str(error))
        if position:
            line_number, column = map(int, position.groups())
            line = text.split("\n")[line_number - 1]
            character = line[column - 1 : column]
        else:
            character = ""
        suffix = f": {character!r}" if character else ""
        raise BadText(f"{error}{suffix}") from None
    except RecursionError:
        raise BadText(TOO_DEEP) from None
    except ValueError:
        raise BadText(_TOO_LONG) from None
    level: list[Any] = [tables]
    for _ in range(DEPTH_MAX):
        level = [child for parent in level for child in (parent.values() if isinstance(parent, dict) else parent)]
        if any(isinstance(value, int) and abs(value) >= 10**DIGITS_MAX for value in level):
            raise BadText(_TOO_LONG)
        level = [value for value in level if isinstance(value, dict | list)]
    if level:
        raise BadText(TOO_DEEP)
    return tables


def check_json_depth(document: str | bytes) -> None:
    """Raise BadText if a JSON document is nested too deeply. Call this before a parser, because parsers recurse.

    The agent checks every request body on its event loop, so no step here loops in Python.
    """
    content = document.encode(errors="replace") if isinstance(document, str) else document
    if content.count(b"[") + content.count(b"{") <= DEPTH_MAX:
        return
    unescaped = content.replace(b"\\\\", b"").replace(b'\\"', b"")
    # Only quotes and brackets remain. Brackets become the signed bytes 1 and -1, whose running sum is the depth.
    marks = unescaped.translate(_JSON_STEPS, delete=_JSON_OTHERS)
    outside_strings = b"".join(marks.replace(b'""', b"").split(b'"')[::2])
    if max(accumulate(memoryview(outside_strings).cast("b")), default=0) > DEPTH_MAX:
        raise BadText(TOO_DEEP)


def parse_json(text: str) -> Any:
    """Parse a JSON document. Raises BadText."""
    check_json_depth(text)
    try:
        return json.loads(text)
    except json.JSONDecodeError as error:
        raise BadText(f"is not valid JSON: {error}") from None
    except ValueError:
        raise BadText(_TOO_LONG) from None


def describe_field_error(error: Exception) -> tuple[str, str]:
    """Return the field and the reason of a msgspec validation error, in TOML terms."""
    reason, _, path = str(error).partition(" - at `$")
    field = path.removesuffix("`").replace("[...]", "").removeprefix(".")
    field_error = _FIELD_ERROR.fullmatch(reason)
    if field_error:
        problem, name = field_error.groups()
        field = ".".join(filter(None, (field, name)))
        return field, "is required" if problem.startswith("missing") else "is an unknown field"
    if reason.startswith("Invalid enum value "):
        return field, f"{reason.removeprefix('Invalid enum value ')} is not valid"
    return field, translate_type_names(reason)


def translate_type_names(reason: str) -> str:
    """Replace msgspec's type names in a message with their TOML equivalents."""
    return re.sub("`([^`]*)`", _translate_union, f"{reason[:1].lower()}{reason[1:]}")


def _translate_union(match: re.Match[str]) -> str:
    names = match[1].split(" | ")
    if "float" in names:
        names = [name for name in names if name != "int"]
    return " or ".join(filter(None, (_TOML_TYPES.get(name, name) for name in names))) or "null"
