"""Format tables as Slurm's commands do.

Columns are selected by letter (`%.18i`) or by name (`JobID:20`, or `JobID%-20` for accounting records). This module
handles widths, headers and separators. Each table defines its own columns.
"""

import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, NamedTuple

from fofoca_cli.base.terminal.streams import verbatim
from fofoca_cli.slurm.options.option_parser import OptionError, ParsedOptions
from node.base.plain_text import printable

NAMED_WIDTH = 20
"""The default width of a squeue or sinfo column that is selected by name."""
WIDTH_MAX = 10_000
CHUNK_ROWS = 250
"""The number of rows that are formatted together, column by column."""


class Column[Item](NamedTuple):
    """A column's header and the function that computes its value for an item."""

    header: str
    value: Callable[[Item], str]
    is_whole: bool = False
    """Whether values may exceed the column's width. A truncated time would read as a different time."""

    def of(self, item: Item) -> str:
        """Return an item's value in printable form, because names and comments can contain any characters."""
        return printable(self.value(item))

    def of_all(self, items: Iterable[Item]) -> list[str]:
        values = list(map(self.value, items))
        if "".join(values).isprintable():
            return values
        return list(map(printable, values))


class Field[Item](NamedTuple):
    """A column with its requested layout.

    A `width` of 0 means no padding or truncation. `prefix` and `suffix` surround it.
    """

    column: Column[Item]
    width: int = 0
    right: bool = False
    prefix: str = ""
    suffix: str = ""

    def layout(self, *, is_header: bool = False) -> str:
        """Return the printf format that pads or truncates a value to the field's width."""
        precision = f".{self.width}" if self.width and (is_header or not self.column.is_whole) else ""
        conversion = f"%{'' if self.right else '-'}{self.width or ''}{precision}s"
        return conversion.join(text.replace("%", "%%") for text in (self.prefix, self.suffix))

    def text(self, value: str) -> str:
        return self.layout(is_header=value == self.column.header) % value


ALL = "%all"
"""The format that selects all columns, separated by |."""
_LETTER = re.compile(r"%(\.?)(\d{0,5})([A-Za-z])")


def _all[Item](columns: Mapping[str, Column[Item]]) -> list[Field[Item]]:
    """Return all columns, lowercase letters first."""
    letters = sorted(columns, key=lambda letter: (letter.isupper(), letter))
    return [Field(columns[letter], suffix="" if letter == letters[-1] else "|") for letter in letters]


def _warn_unknown_column(name: str) -> None:
    """Warn about an unknown column. As in Slurm this is not fatal, so formats written for other versions still work."""
    print(f"{os.path.basename(sys.argv[0])}: error: Invalid job format specification: {name}", file=sys.stderr)


def by_letters[Item](text: str, columns: Mapping[str, Column[Item]]) -> list[Field[Item]]:
    """Parse a format such as `%.18i %.9P`.

    Text between fields is printed literally. Raises OptionError if it is invalid.
    """
    if text == ALL:
        return _all(columns)
    fields: list[Field[Item]] = []
    position = 0
    text = text.replace("%%", "")  # as in Slurm
    for match in _LETTER.finditer(text):
        dot, digits, letter = match.groups()
        column = columns.get(letter)
        if column is None:
            _warn_unknown_column(letter)
            column = Column("", lambda _: "")
        prefix = text[position : match.start()]
        fields.append(Field(column, width=min(int(digits or 0), WIDTH_MAX), right=bool(dot), prefix=prefix))
        position = match.end()
    if not fields:
        raise OptionError(f"Invalid format specification: {text}")
    fields[-1] = fields[-1]._replace(suffix=text[position:])
    return fields


def by_names[Item](text: str, columns: Mapping[str, Column[Item]]) -> list[Field[Item]]:
    """Parse a format such as `JobID:10,Name:.20,State`, ignoring case. Raises OptionError if it is invalid."""
    fields: list[Field[Item]] = []
    for word in filter(None, (part.lstrip(" \t\n") for part in text.split(","))):
        name, colon, layout = word.partition(":")  # the suffix retains spaces and control characters
        match = re.fullmatch(r"(\.?)(\d{0,5})(.*)", layout)
        column = columns.get(normalize_name(name))
        if column is None or match is None:
            _warn_unknown_column(name)
            continue
        dot, digits, suffix = match.groups()
        width = int(digits or 0) if colon else NAMED_WIDTH  # `JobID:|` has no fixed width
        fields.append(Field(column, min(width, WIDTH_MAX), right=bool(dot), suffix=suffix))
    if not fields:
        raise OptionError(f"Invalid job format specification: {text}")
    return fields


def normalize_name(name: str) -> str:
    """Normalize a column name by removing differences in case, underscores and hyphens."""
    return name.strip().lower().replace("_", "").replace("-", "")


def table[Item](fields: Sequence[Field[Item]], items: Iterable[Item], *, header: bool) -> Iterable[str]:
    if header:
        yield "".join(field.text(field.column.header) for field in fields)
    layout = "".join(field.layout() for field in fields)
    for chunk in _chunks(items):
        yield from _format_rows(layout, [field.column.of_all(chunk) for field in fields])


def print_lines(lines: Iterable[str]) -> None:
    """Print a table. Its values are escaped, and the caller's format may contain control characters."""
    for chunk in _chunks(lines):
        print(verbatim("\n".join(chunk)))


def _chunks[Item](items: Iterable[Item]) -> Iterator[list[Item]]:
    remaining = iter(items)
    while chunk := list(islice(remaining, CHUNK_ROWS)):
        yield chunk


def _format_rows(layout: str, columns: Sequence[list[str]]) -> list[str]:
    return [layout % cells for cells in zip(*columns, strict=True)]


def sort_items[Item](
    items: Iterable[Item], order: str, columns: Mapping[str, Column[Item]], keys: Mapping[str, Callable[[Item], Any]]
) -> list[Item]:
    """Sort items by a specification such as `-S P,-V,i`. Raises OptionError if it is invalid.

    `keys` holds the sort keys of columns that do not sort by their text.
    """
    ordered = list(items)
    for word in reversed([part.strip() for part in order.split(",") if part.strip()]):
        letter = word.lstrip("+-%.")[:1]
        if letter not in columns:
            raise OptionError(f"error: Invalid sort specification: {word}")
        ordered.sort(key=keys.get(letter) or _natural_key(columns[letter]), reverse=word.startswith("-"))
    return ordered


def _natural_key[Item](column: Column[Item]) -> Callable[[Item], Any]:
    """Return a natural sort key, so that n9 comes before n10."""
    return lambda item: [
        (not part.isdecimal(), int(part) if part.isdecimal() else 0, part)
        for part in re.split(r"(\d+)", column.value(item))
        if part
    ]


# --- record tables of sacct, sstat, sshare and sacctmgr


def by_widths[Item](text: str, columns: Mapping[str, tuple[Column[Item], int]]) -> list[Field[Item]]:
    """Parse a format such as `JobID%20,State,JobName%-30`.

    Names are case-insensitive and may be abbreviated. A negative width aligns to the left.
    """
    fields = []
    for word in filter(None, (part.strip() for part in text.split(","))):
        name, _, size = word.partition("%")
        key = normalize_name(name)
        if key and key not in columns:
            key = next((candidate for candidate in columns if candidate.startswith(key)), "")
        if key not in columns or not re.fullmatch(r"-?\d{0,4}", size):
            raise OptionError(f'error: Invalid field requested: "{name}"')
        column, width = columns[key]
        if size not in ("", "-"):
            width = int(size)
        fields.append(Field(column, abs(width), right=width > 0))
    return fields


def print_field_names(names: Sequence[str]) -> None:
    """Print the names that a format can contain (`--helpformat`)."""
    for start in range(0, len(names), 4):
        print(" ".join(f"{name:<19}" for name in names[start : start + 4]).rstrip())


def record_table[Item](fields: Sequence[Field[Item]], items: Iterable[Item], parsed: ParsedOptions) -> Iterator[str]:
    """Yield a table's lines, honouring `--noheader`, `--parsable`, `--parsable2` and `--delimiter`."""
    header = "noheader" not in parsed
    if "parsable" in parsed or "parsable2" in parsed:
        delimiter = parsed.get("delimiter") or "|"
        end = "" if "parsable2" in parsed else delimiter
        if header:
            yield delimiter.join(field.column.header for field in fields) + end
        for chunk in _chunks(items):
            columns = [field.column.of_all(chunk) for field in fields]
            yield from [delimiter.join(cells) + end for cells in zip(*columns, strict=True)]
        return
    if header:
        yield "".join(f"{field.text(field.column.header)} " for field in fields)
        yield "".join("-" * field.width + " " for field in fields)
    layout = "".join(f"{field.layout()} " for field in fields)
    for chunk in _chunks(items):
        yield from _format_rows(layout, [_truncated(field.column.of_all(chunk), field.width) for field in fields])


def _truncated(values: list[str], width: int) -> list[str]:
    """Truncate the values that do not fit, and mark them with a trailing + as Slurm does."""
    return [f"{value[: width - 1]}+" if len(value) > width > 1 else value for value in values]
