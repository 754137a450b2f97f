"""Tables as Slurm's commands print them: columns by letters (`%.18i`) or by names (`JobID:20`; `JobID%-20` in records).

Owns widths, headers and separators; what stands in a column is its table's.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Generic, NamedTuple, TypeVar

from node.base.plain_text import printable
from node.slurm.option_parser import OptionError, ParsedOptions

Item = TypeVar("Item")

NAMED_WIDTH = 20
"""Of squeue's and sinfo's columns by name."""
WIDTH_MAX = 10_000


class Column(NamedTuple, Generic[Item]):
    """What a column is called, and what it has of an item."""

    header: str
    value: Callable[[Item], str]
    is_whole: bool = False
    """Whether a value may be wider than its column: half a time is another one."""

    def of(self, item: Item) -> str:
        """Return what is printed of an item: names and comments are whatever their users wrote."""
        return printable(self.value(item))


class Field(NamedTuple, Generic[Item]):
    """A column as it was asked for; `width` 0: as wide as it comes. `prefix`, `suffix`: text around it."""

    column: Column[Item]
    width: int = 0
    right: bool = False
    prefix: str = ""
    suffix: str = ""

    def text(self, value: str) -> str:
        """Return a value in its width: what is too long is cut."""
        if self.width:
            value = value if self.column.is_whole and value != self.column.header else value[: self.width]
            value = value.rjust(self.width) if self.right else value.ljust(self.width)
        return f"{self.prefix}{value}{self.suffix}"


ALL = "%all"
"""Every column, parted by |."""
_LETTER = re.compile(r"%(\.?)(\d{0,5})([A-Za-z])")


def _all(columns: Mapping[str, Column[Item]]) -> list[Field[Item]]:
    """Every column, small letters first."""
    letters = sorted(columns, key=lambda letter: (letter.isupper(), letter))
    return [Field(columns[letter], suffix="" if letter == letters[-1] else "|") for letter in letters]


def _warn_unknown_column(name: str) -> None:
    """As there, a column that does not exist is told of and left out: formats outlive versions."""
    print(f"{os.path.basename(sys.argv[0])}: error: Invalid job format specification: {name}", file=sys.stderr)


def by_letters(text: str, columns: Mapping[str, Column[Item]]) -> list[Field[Item]]:
    """Read `%.18i %.9P`; text between fields is printed as it stands. Raises OptionError."""
    if text == ALL:
        return _all(columns)
    fields: list[Field[Item]] = []
    position = 0
    text = text.replace("%%", "")  # as there
    for match in _LETTER.finditer(text):
        column = columns.get(match[3])
        if column is None:
            _warn_unknown_column(match[3])
            column = Column("", lambda _: "")
        prefix = text[position : match.start()]
        fields.append(Field(column, min(int(match[2] or 0), WIDTH_MAX), bool(match[1]), prefix))
        position = match.end()
    if not fields:
        raise OptionError(f"Invalid format specification: {text}")
    last = fields[-1]
    fields[-1] = Field(last.column, last.width, last.right, last.prefix, text[position:])
    return fields


def by_names(text: str, columns: Mapping[str, Column[Item]]) -> list[Field[Item]]:
    """Read `JobID:10,Name:.20,State`, names in any letter case. Raises OptionError."""
    fields: list[Field[Item]] = []
    for word in filter(None, (each.lstrip(" \t\n") for each in text.split(","))):
        name, colon, width = word.partition(":")  # what follows the width is kept: blanks, and control characters
        match = re.fullmatch(r"(\.?)(\d{0,5})(.*)", width)
        column = columns.get(normalize_name(name))
        if column is None or match is None:
            _warn_unknown_column(name)
            continue
        size = int(match[2] or 0) if colon else NAMED_WIDTH  # `JobID:|`: as wide as it comes
        fields.append(Field(column, min(size, WIDTH_MAX), bool(match[1]), suffix=match[3]))
    if not fields:
        raise OptionError(f"Invalid job format specification: {text}")
    return fields


def normalize_name(name: str) -> str:
    """Return a column's name without what people write in different ways."""
    return name.strip().lower().replace("_", "").replace("-", "")


def table(fields: Sequence[Field[Item]], items: Iterable[Item], *, header: bool) -> Iterable[str]:
    if header:
        yield "".join(each.text(each.column.header) for each in fields)
    for item in items:
        yield "".join(each.text(each.column.of(item)) for each in fields)


def sort_items(
    items: Iterable[Item], order: str, columns: Mapping[str, Column[Item]], keys: Mapping[str, Callable[[Item], Any]]
) -> list[Item]:
    """Sort as `-S P,-V,i` says, by letters; `keys`: of columns whose texts sort otherwise. Raises OptionError."""
    ordered = list(items)
    for word in reversed([each.strip() for each in order.split(",") if each.strip()]):
        letter = word.lstrip("+-%.")[:1]
        if letter not in columns:
            raise OptionError(f"error: Invalid sort specification: {word}")
        ordered.sort(key=keys.get(letter) or _natural_key(columns[letter]), reverse=word.startswith("-"))
    return ordered


def _natural_key(column: Column[Item]) -> Callable[[Item], Any]:
    """Numbers in texts count as numbers: n9 comes before n10."""
    return lambda item: [
        (not part.isdecimal(), int(part) if part.isdecimal() else 0, part)
        for part in re.split(r"(\d+)", column.value(item))
        if part
    ]


# --- records: what sacct, sstat, sshare and sacctmgr print


def by_widths(text: str, columns: Mapping[str, tuple[Column[Item], int]]) -> list[Field[Item]]:
    """Read `JobID%20,State,JobName%-30`, names in any letter case or shortened; a width below 0 is to the left."""
    fields = []
    for word in filter(None, (each.strip() for each in text.split(","))):
        name, _, size = word.partition("%")
        known = next((each for each in columns if normalize_name(name) and each.startswith(normalize_name(name))), "")
        column, width = columns.get(normalize_name(name)) or columns.get(known) or (None, 0)
        if column is None or not re.fullmatch(r"-?\d{0,4}", size):
            raise OptionError(f'error: Invalid field requested: "{name}"')
        width = int(size) if size not in ("", "-") else width
        fields.append(Field(column, abs(width), width > 0))
    return fields


def record_table(fields: Sequence[Field[Item]], items: Iterable[Item], parsed: ParsedOptions) -> Iterator[str]:
    """Yield the lines as `--noheader`, `--parsable`, `--parsable2` and `--delimiter` want them."""
    header = "noheader" not in parsed
    if "parsable" in parsed or "parsable2" in parsed:
        delimiter = parsed.get("delimiter") or "|"
        end = "" if "parsable2" in parsed else delimiter
        if header:
            yield delimiter.join(each.column.header for each in fields) + end
        yield from (delimiter.join(each.column.of(item) for each in fields) + end for item in items)
        return
    if header:
        yield "".join(f"{each.text(each.column.header)} " for each in fields)
        yield "".join("-" * each.width + " " for each in fields)
    yield from ("".join(f"{_truncate(each, each.column.of(item))} " for each in fields) for item in items)


def _truncate(field: Field[Item], value: str) -> str:
    """What does not fit ends in a +, as there."""
    return field.text(f"{value[: field.width - 1]}+" if len(value) > field.width > 1 else value)
