"""Decode user-written text files, detect files that are not text, and describe TOML errors.

This module is here because both `node` and `sim` read such files, and neither may import the other.
"""

import codecs
import re
from itertools import accumulate
from typing import Any
lazy import json
lazy import tomllib

SAMPLE_BYTES = 512
DEPTH_MAX = 64
"""The deepest nesting of lists and tables in a YAML, TOML or JSON document. The document itself is level 1."""
TOO_DEEP = f"is nested more than {DEPTH_MAX} levels deep, which is the limit"
NUMBER_LENGTH_MAX = 100
"""The most characters of a number in TOML. Python refuses to convert numbers with thousands of digits."""
# The UTF-32 marks come first, because the UTF-16 mark is a prefix of one of them.
_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_ARCHIVE_MAGIC = {
    "gzip": re.compile(rb"\x1f\x8b"),
    "xz": re.compile(rb"\xfd7zXZ\0"),
    "bzip2": re.compile(rb"BZh[1-9](?:1AY&SY|\x17rE8P\x90)"),
    "zip": re.compile(rb"PK\x03\x04"),
    "zstd": re.compile(rb"\x28\xb5\x2f\xfd"),
    "compress": re.compile(rb"\x1f\x9d"),
    "7-Zip": re.compile(rb"7z\xbc\xaf\x27\x1c"),
}
_NON_TEXT_MAGIC = {
    "is a spreadsheet; save it as CSV": re.compile(
        rb"(?s)PK\x03\x04.*(?:Content_Types|opendocument|docProps/|_rels/|xl/work)|\xd0\xcf\x11\xe0"
    ),
    "is a Parquet file; convert it to CSV": re.compile(rb"PAR1"),
    "is a PDF file": re.compile(rb"%PDF"),
    "is a web page; the download may have required a login": re.compile(rb"(?i)\s*<(?:!doctype )?html"),
    "is a Git LFS pointer; run `git lfs pull`": re.compile(rb"version https://git-lfs"),
}
_TOML_POSITION = re.compile(r"\(at line (\d+), column (\d+)\)")
# Strings match even if they are not closed, so the scan takes linear time. The parser reports those errors.
_TOML_LEXEME = r"""(?sx)
    \"\"\"(?:[^"\\]++|\\.|"(?!""))*+"{0,5} | '''(?:[^']++|'(?!''))*+'{0,5} | "(?:[^"\\\n]++|\\.)*+"? | '[^'\n]*+'?
    | \#[^\n]*+ | [\w+-]++ | [][{}.,=\n]"""
_JSON_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_JSON_OTHERS = bytes(set(range(256)) - set(b'[]{}"'))
_FIELD_ERROR = re.compile(r"Object (missing required|contains unknown) field `(.*)`")
_TOML_TYPES = {"str": "a string", "int": "an integer", "float": "a number", "bool": "true or false",
          "array": "a list", "object": "a table", "null": ""}  # fmt: skip
_WORD_SEPARATOR = re.compile(rb"[\s,;|\"']")


class BadText(ValueError):
    """The bytes are not text, or cannot be decoded. The message gives the location and a remedy."""


def detect_archive_format(head: bytes) -> str:
    """Return the archive or compression format of a file that starts with `head`, or "" if none is recognized."""
    if head[257:262] == b"ustar":
        return "tar"
    return next((name for name, magic in _ARCHIVE_MAGIC.items() if magic.match(head)), "")


def describe_non_text(head: bytes) -> str:
    """Return a description and remedy if a file is of a kind that is often mistaken for text, or else ""."""
    kind = next((kind for kind, magic in _NON_TEXT_MAGIC.items() if magic.match(head)), "")
    if kind:
        return kind
    archive_format = detect_archive_format(head)
    if not archive_format:
        return ""
    article = "an" if archive_format == "xz" else "a"
    return f"is {article} {archive_format} archive; extract it first"


def detect_encoding(head: bytes) -> str:
    """Detect a file's encoding from a byte order mark or the zero bytes of UTF-16. The default is UTF-8."""
    marked = next((name for mark, name in _BYTE_ORDER_MARKS if head.startswith(mark)), None)
    if marked:
        return marked
    # In UTF-16, each ASCII character has a zero byte, which comes second in little-endian order.
    even_zeros = head[::2].count(0)
    odd_zeros = head[1::2].count(0)
    if max(even_zeros, odd_zeros) * 4 > len(head) and min(even_zeros, odd_zeros) == 0:
        return "utf-16-le" if odd_zeros else "utf-16-be"
    return "utf-8"


def decode_text(content: bytes) -> str:
    """Decode a whole file and normalize its line endings to newlines. Raises BadText."""
    if reason := describe_non_text(content[:SAMPLE_BYTES]):
        raise BadText(reason)
    try:
        text = content.decode(detect_encoding(content[:SAMPLE_BYTES]))
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise BadText(f"line {line}: {undecodable_word(error)} is not valid UTF-8; save the file as UTF-8") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML text. Raises BadText, whose message includes the offending character."""
    _check_toml_limits(text)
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
    if _depth(tables) > DEPTH_MAX:
        raise BadText(TOO_DEEP)
    return tables


def _check_toml_limits(text: str) -> None:
    """Raise BadText for input that would exhaust tomllib, which recurses into brackets and needs quadratic memory for
    a dotted key."""
    brackets = dots = 0
    for match in re.finditer(_TOML_LEXEME, text):
        lexeme = match[0]
        problem = ""
        if lexeme in "[{":
            brackets += 1
        elif lexeme in "]}":
            brackets -= 1
        if lexeme in "[]{},=\n":
            dots = 0
        elif lexeme == ".":
            dots += 1
        if max(brackets, dots) > DEPTH_MAX:
            problem = f"the document {TOO_DEEP}"
        elif len(lexeme) > NUMBER_LENGTH_MAX and lexeme[0] in "+-0123456789":
            problem = f"a number has more than {NUMBER_LENGTH_MAX} characters, which is the limit"
        if problem:
            line = text.count("\n", 0, match.start()) + 1
            raise BadText(f"line {line}: {problem}")


def _depth(document: object) -> int:
    depth = 0
    level = [document]
    while containers := [child for child in level if isinstance(child, dict | list)]:
        depth += 1
        level = []
        for container in containers:
            children = container.values() if isinstance(container, dict) else container
            level.extend(children)
    return depth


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
        raise BadText("has a number with too many digits") from None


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


def undecodable_word(error: UnicodeDecodeError) -> str:
    """Return the word that is not valid UTF-8, decoded as Windows-1252 and quoted for an error message."""
    before = error.object[max(0, error.start - 20) : error.start]
    after = error.object[error.start : error.start + 20]
    word = _WORD_SEPARATOR.split(before)[-1] + _WORD_SEPARATOR.split(after)[0]
    return repr(word.decode("cp1252", "replace"))
