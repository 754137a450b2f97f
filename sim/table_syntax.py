"""Find the header of a delimited table, and split its lines into rows. The simulator and `--each-row` share this.

Values stay text. Commands use this module without the rest of the simulator, so it imports little.
"""

import csv
import re
import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import NamedTuple

HEADER_LINES_MAX = 100
SEPARATORS = ",;\t|"
NUMBER = re.compile(r"\s*[-+]?\.?[0-9][0-9.,]*(e[-+]?[0-9]+)?\s*", re.IGNORECASE)
TOTAL = re.compile(r"\s*(grand |sub)?(total[es]?|sum|summe|somme|gesamt):?\s*", re.IGNORECASE)
"""Matches the label of a row of totals."""
_DECIMAL_COMMA = re.compile(r"[-+]?[0-9][0-9.]*,[0-9]+(e[-+]?[0-9]+)?", re.IGNORECASE)
_DECLARATION = re.compile(r"sep=(.)\n")
"""Matches the line with which Excel declares the separator."""
_NO_ROW = re.compile(r"#+(?: |$)|#TYPE |sep=.$|```\w*$|[^\S\t]*$")
"""Matches a comment, the first line of PowerShell 5 or Excel, a Markdown fence and a blank line."""

Row = Sequence[str]
Names = Sequence[str]
"""The accepted names of a column, in order of preference."""


class Header(NamedTuple):
    """A candidate header line. `missing` lists the required columns that the line lacks."""

    line: int
    separator: str
    names: list[str]
    missing: Sequence[Names] = ()


class Rows:
    """Iterates over the rows below line number `above`, without blank lines and comments. Raises csv.Error.

    - `start`, `end`: the first and the last line number of the latest row.
    - `text`: the first line of the latest row.
    - `comments`: the numbers of the comment lines so far.
    - `is_inside_row`: whether the next line continues a value, and therefore cannot be a comment.
    """

    def __init__(
        self,
        lines: Iterable[str],
        separator: str,
        above: int = 0,
        *,
        quoted: bool = True,
        spaced: bool = True,
        strict: bool = False,
    ) -> None:
        self.start = self.end = above
        self.text = ""
        self.comments: list[int] = []
        self.is_inside_row = False
        self._reader = csv.reader(
            self._row_lines(lines, separator),
            delimiter=separator,
            quoting=csv.QUOTE_MINIMAL if quoted else csv.QUOTE_NONE,
            skipinitialspace=spaced,
            strict=strict,
        )

    def _row_lines(self, lines: Iterable[str], separator: str) -> Iterator[str]:
        for self.end, line in enumerate(lines, self.end + 1):  # noqa: B020
            if not self.is_inside_row:
                if line[:1] == "#" and _NO_ROW.match(line):
                    self.comments.append(self.end)
                    continue
                if separator not in line and (line.isspace() or _NO_ROW.match(line)):
                    continue
                self.start, self.text, self.is_inside_row = self.end, line, True
            yield line

    def __iter__(self) -> Iterator[list[str]]:
        return self

    def __next__(self) -> list[str]:
        row = next(self._reader)
        self.is_inside_row = False
        return row


def header_by_names(lines: Sequence[str], needed: Sequence[Names], separators: str = SEPARATORS) -> Header:
    """Return the first line that contains all required columns, or else the line that contains the most."""
    headers = []
    for number, line in enumerate(lines, 1):
        for separator in separators:
            names = cells(line, separator)
            missing = [aliases for aliases in needed if find_column(names, aliases) < 0]
            candidate = Header(number, separator, names, missing)
            if not missing:
                return candidate
            headers.append(candidate)

    def closeness(header: Header) -> tuple[int, bool, int, int]:
        return -len(header.missing), len(header.names) > 1, -header.line, len(header.names)

    return max(headers, key=closeness, default=Header(1, ",", [], needed))


def header_by_shape(lines: Sequence[str]) -> Header:
    """Return the header of a table with unknown columns: the first line that names every value of most rows below it.

    Without evidence that the lines above it are titles, return the first line.
    """
    declared = _DECLARATION.fullmatch(lines[0]) if lines else None
    separators = declared[1] if declared else SEPARATORS
    texts = [
        (number, line)
        for number, line in enumerate(lines, 1)
        if line.strip(f'{separators}" \n') and not _NO_ROW.match(line)
    ]
    if not texts:
        return Header(len(lines), separators[0], [])
    first = _as_header(*texts[0], separators)
    if first.line > 1 and lines[first.line - 2].startswith("# "):
        # NumPy writes its header as a comment, and a column can be named "# of nodes".
        above = _as_header(first.line - 1, lines[first.line - 2], separators)
        is_like_row = (above.separator, len(above.names)) == (first.separator, len(first.names))
        is_compact = len(above.names) > 1 and f"{above.separator} " not in lines[above.line - 1]
        if is_like_row and not has_number(above.names) and (is_compact or has_number(first.names)):
            return above
    for index, (number, line) in enumerate(texts[:-1]):
        # A title has no separator, so the next line shows which one the table uses.
        shown = line if any(separator in line for separator in separators) else texts[index + 1][1]
        separator = _as_header(number, shown, separators).separator
        header = _split_header(number, line, separator)
        below = [cells(text, separator) for _, text in texts[index + 1 :]]
        is_sentence = " " in line and texts[index + 1][0] > number + 1 and len(below) > 1
        if is_sentence and not has_number(below[0]) and all(map(has_number, below[1:])):
            continue  # A title can have as many cells as the table.
        if sum(values_of(header, row) is not None for row in below) * 2 <= len(below):
            continue
        if index == 0 or has_number(header.names):
            break
        title_number, title = texts[index - 1]
        is_set_off = title_number < number - 1 or title[0] == "#" or title.rstrip(" \n").endswith(separator)
        return header if is_set_off or any(map(has_number, below)) else first
    return first


def _as_header(number: int, line: str, separators: str) -> Header:
    separator = max(separators, key=re.sub(r'"[^"]*"', "", line).count)
    return _split_header(number, line, separator)


def _split_header(number: int, line: str, separator: str) -> Header:
    names = [" ".join(name.split()) for name in cells(line, separator)]
    if len(names) > 1 and not names[0] and all(names[1:]):  # pandas and R save their row labels in this way.
        names[0] = "index"
    return Header(number, separator, names)


def values_of(header: Header, row: Row) -> list[str] | None:
    """Return a row's values in the named columns, or None if it lacks one of them or has any other value."""
    names = header.names
    # A spreadsheet whose separator is the semicolon does not quote a decimal comma.
    if len(names) == 1 and len(row) == 2 and _DECIMAL_COMMA.fullmatch(joined := header.separator.join(row)):
        return [joined]
    named = [index for index, name in enumerate(names) if name]
    values = [row[index] for index in named if index < len(row)]
    is_complete = len(values) == len(named) and "".join("".join(values).split()) == "".join("".join(row).split())
    return values if is_complete else None


def has_number(row: Row) -> bool:
    return any(map(NUMBER.fullmatch, row))


def cells(line: str, separator: str) -> list[str]:
    try:
        return [cell.strip() for cell in next(csv.reader([line], delimiter=separator, skipinitialspace=True), [])]
    except csv.Error:
        return []


def find_column(names: Sequence[str], wanted: Names) -> int:
    """Return the index of a column, matching first its exact and then its normalized name, or -1 if it is missing."""
    normalized_names = [normalize_name(name) for name in names]
    for name in wanted:
        if name in names:
            return names.index(name)
        if normalize_name(name) in normalized_names:
            return normalized_names.index(normalize_name(name))
    return -1


@lru_cache(maxsize=1024)  # The detection of a format compares the same cells with many names.
def normalize_name(name: str) -> str:
    """Normalize a column name by removing differences in letter case, whitespace and punctuation."""
    return "".join(filter(str.isalnum, unicodedata.normalize("NFKC", name).casefold()))
