"""Tables as text: where the columns of a format are, and its rows.

Owns separators, quotes, and the search for the line that names the columns: titles may stand above it, and names may
come in any order and letter case, quoted, or with other signs between words. What a value means is the format's.
"""

from __future__ import annotations

import csv
import re
import unicodedata
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from difflib import SequenceMatcher
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from sim.errors import BadTrace
from sim.text_files import Findings, open_text
from sim.values import Ambiguous, DayOrder, DecimalComma

if TYPE_CHECKING:
    import _csv

ROWS_MAX = 10_000_000
HEADER_LINES_MAX = 100
CELL_LINES_MAX = 1000
SEPARATORS = ",;\t|"
NAMES_SHOWN = 12
NAMES_LENGTH_MAX = 200
ALIKE = 0.8
FREE_TEXTS = frozenset(("submitline", "jobname", "comment", "admincomment", "systemcomment", "extra"))
"""Columns of Slurm's whose texts may have line ends, plainly named."""
TOTALS = frozenset(("total", "totals", "sum"))

_ORNAMENT = re.compile(r"[\s:=+-]*|\(\d+ rows?\)")
"""Nothing, or what databases and Markdown draw around their tables."""

_RULER = re.compile(r"\s*-{2,}( +-{2,})+\s*")

Row = Sequence[str]
Made = TypeVar("Made")
Names = Sequence[str]
"""What a column may be called, the best first."""


class Table:
    """The rows below the names. `places` says where each wanted column is, -1 for one that is not there."""

    def __init__(
        self, said: Findings, rows: _csv.Reader | _UnquotedRows, above: int, names: list[str], places: dict[str, int],
        separator: str,
    ) -> None:  # fmt: skip
        self.names = names
        self.places = places
        self.separator = separator
        self._said = said
        self._rows = rows
        self._above = above

    @property
    def line(self) -> int:
        """Where the row that was read last ends."""
        return self._above + self._rows.line_num

    def read(self, make: Callable[[Row], Made | None], rows_max: int = ROWS_MAX) -> list[Made]:
        """Return what `make` makes of each row, without the Nones; a ValueError of it is a bad line."""
        made: list[Made] = []
        last: Row = ()
        try:
            for row in islice(self._rows, rows_max):
                try:
                    one = make(row)
                except (ValueError, IndexError) as error:
                    self._refuse(row, error, bool(made))
                    continue
                self._said.good += 1
                if one is not None:
                    made.append(one)
                    last = row
            more = next(self._rows, None)
        except csv.Error as error:
            raise BadTrace(self._said.path, f"{error} (check for an unclosed quote)", self.line) from None
        if more is not None:
            raise BadTrace(self._said.path, f"the file has more than {rows_max} rows")
        if last and last[0].strip().casefold() in TOTALS:
            made.pop()
            self._said.leave_out("totals row")
        return made

    def _refuse(self, row: Row, error: Exception, hopeful: bool) -> None:
        if _ORNAMENT.fullmatch("".join(row)) or self._belongs_to_last(row):
            return
        if len(row) == len(self.names) and [cell.strip() for cell in row] == self.names:
            return  # several files one after the other
        why = f"too few columns ({len(row)})" if isinstance(error, IndexError) else str(error)
        self._said.add(self.line, why, hopeful, isinstance(error, Ambiguous))

    def _belongs_to_last(self, row: Row) -> bool:
        """Whether a line is the rest of a text in the last column."""
        return isinstance(self._rows, _UnquotedRows) and len(row) == 1 and plain_name(self.names[-1]) in FREE_TEXTS


class _Header(NamedTuple):
    """A line as one that names the columns; `missing` are those it should name and does not."""

    line: int
    separator: str
    names: list[str]
    missing: list[Names]


@contextmanager
def open_table(
    said: Findings, wanted: Mapping[str, Names], optional: Collection[str] = (), separator: str = "", advice: str = ""
) -> Iterator[Table]:
    """Open a table whose columns are named; raises BadTrace, with the advice, when one that is not optional is missing.

    The separator is told from the names, unless it is given.
    """
    needed = [names for field, names in wanted.items() if field not in optional]
    with open_text(said) as lines:
        begins = list(islice(lines, HEADER_LINES_MAX))
        if ruler := _ruler(begins):
            begins, lines = [_cut(line, ruler) for line in begins], (_cut(line, ruler) for line in lines)  # type: ignore[assignment]
        header = find_header(begins, needed, separator or SEPARATORS)
        if header.missing:
            other = find_header(begins, needed)
            why = f"the columns are separated by {other.separator!r}, not {separator!r}" if not other.missing else ""
            raise BadTrace(
                said.path, why or _missing(header) + (advice if begins else " (the file is empty)"), header.line
            )
        above = [line for line in begins[: header.line - 1] if line.strip() and not line.startswith("sep=")]
        if above:
            said.assume(f"the header is on line {header.line}, and earlier lines are ignored")
        said.separator = header.separator
        places = {field: _place(header.names, names) for field, names in wanted.items()}
        _tell_misspelt(said, header.names, places)
        for name in {header.names[place] for place in places.values() if place >= 0}:
            if header.names.count(name) > 1:
                said.assume(f"column {name!r} appears more than once, and the first occurrence is used")
        rows = _reader(
            chain(begins[header.line :], lines), header.separator, begins[header.line - 1], len(header.names)
        )
        yield Table(said, rows, header.line, header.names, places, header.separator)


@contextmanager
def open_bare_table(said: Findings, width: int, separator: str = "") -> Iterator[Table]:
    """Open a table without names that has so many columns or more; raises BadTrace."""
    with open_text(said) as lines:
        begins = list(islice(lines, HEADER_LINES_MAX))
        above = int(bool(begins) and begins[0].startswith("sep="))
        wide = {each: sum(len(_cells(line, each)) >= width for line in begins) for each in separator or SEPARATORS}
        separator = max(wide, key=wide.__getitem__)
        yield Table(said, _reader(chain(begins[above:], lines), separator), above, [], {}, separator)


def _ruler(lines: Sequence[str]) -> list[slice]:
    """Return where columns are that a line of dashes under their names shows, as sacct prints them for people."""
    line = next((line for line in lines if _RULER.fullmatch(line)), "")
    return [slice(*match.span()) for match in re.finditer("-+", line)]


def _cut(line: str, ruler: Sequence[slice]) -> str:
    """Return a line of such a table with bars between its columns."""
    return "|".join(line[each].strip().replace("|", " ") for each in ruler) + "\n" if line.strip() else line


def find_header(lines: Sequence[str], needed: Sequence[Names], separators: str = SEPARATORS) -> _Header:
    """Return the first line that names all that is needed, or else the one that names the most."""
    headers = []
    for number, line in enumerate(lines, 1):
        for separator in separators:
            names = _cells(line, separator)
            headers.append(_Header(number, separator, names, [each for each in needed if _place(names, each) < 0]))
            if not headers[-1].missing:
                return headers[-1]
    nearest = lambda each: (-len(each.missing), len(each.names) > 1, -each.line, len(each.names))  # noqa: E731
    return max(headers, key=nearest, default=_Header(1, ",", [], list(needed)))


def _place(names: Sequence[str], wanted: Names) -> int:
    """Return where a column is, by its exact name or else by one that people would call the same; -1 for nowhere."""
    plain = [plain_name(each) for each in names]
    for name in wanted:
        if name in names:
            return names.index(name)
        if plain_name(name) in plain:
            return plain.index(plain_name(name))
    return -1


def plain_name(name: str) -> str:
    """Return a column's name without what people change in it: letter case, blanks, signs between words."""
    return "".join(filter(str.isalnum, unicodedata.normalize("NFKC", name).casefold()))


def _missing(header: _Header) -> str:
    wanted = " or ".join(map(repr, header.missing[0]))
    where = "the first line" if header.line == 1 else f"line {header.line}"
    there = ", ".join(map(repr, header.names[:NAMES_SHOWN])) if len(header.names) > 1 else ""
    return f"no column {wanted} in {where}" + (f"; the columns are {there}"[:NAMES_LENGTH_MAX] if there else "")


def _tell_misspelt(said: Findings, names: Sequence[str], places: Mapping[str, int]) -> None:
    """An optional column that is missing while a similar one is there may be a slip of the pen."""
    others = [name for place, name in enumerate(names) if name and place not in places.values()]
    for field in (field for field, place in places.items() if place < 0):
        similar = next((name for name in others if _alike(field, name)), None)
        if similar:
            said.assume(f"column {field!r} is missing and is treated as empty (did you mean {similar!r}?)")


def _alike(one: str, other: str) -> bool:
    first, second = ({word.rstrip("s") for word in re.findall(r"[^\W_]+", name.casefold())} for name in (one, other))
    letters = plain_name(one), plain_name(other)
    swapped = sorted(letters[0]) == sorted(letters[1])
    return swapped or len(first & second) * 2 >= len(first | second) or SequenceMatcher(None, *letters).ratio() > ALIKE


def _cells(line: str, separator: str) -> list[str]:
    try:
        return [cell.strip() for cell in next(csv.reader([line], delimiter=separator, skipinitialspace=True), [])]
    except csv.Error:
        return []


def _reader(lines: Iterable[str], separator: str, header: str = '"', width: int = 0) -> _csv.Reader | _UnquotedRows:
    if separator == "|" and '"' not in header:
        return _UnquotedRows(lines, separator, width)
    return csv.reader(lines, delimiter=separator, skipinitialspace=True)


class _UnquotedRows:
    """What Slurm prints between bars: texts may have lone quotes in them, and line ends, where csv ends a row."""

    def __init__(self, lines: Iterable[str], separator: str, width: int) -> None:
        self._rows = csv.reader(lines, delimiter=separator, skipinitialspace=True, quoting=csv.QUOTE_NONE)
        self._width = width
        self._next: list[str] | None = None
        self.line_num = 0

    def __iter__(self) -> Iterator[list[str]]:
        return self

    def __next__(self) -> list[str]:
        row, self._next = self._next or next(self._rows), None
        self.line_num = self._rows.line_num
        for _ in range(CELL_LINES_MAX):
            if not 1 < len(row) < self._width or (rest := next(self._rows, None)) is None:
                break
            if len(row) + max(1, len(rest)) - 1 > self._width:
                self._next = rest
                break
            row = [*row[:-1], "\n".join((row[-1], *rest[:1])), *rest[1:]]
        return row


def with_any_decimal(said: Findings, read: Callable[[], Made]) -> Made:
    """Read a file, and anew where one of its values shows how all are written: with decimal commas, the day first."""
    shown: list[str] = []
    while True:
        try:
            made = read()
        except DecimalComma as told:
            shown.append(f"'{told}' has a decimal comma, so 1.200 is read as 1200")
            said.begin_again(",", said.day_first)
        except DayOrder as told:
            which, other = ("day", "month") if told.day_first else ("month", "day")
            shown.append(f"'{told}' has the {which} before the {other}, so all dates are read in that order")
            said.begin_again(said.decimal, told.day_first)
        else:
            said.settle()
            return made
        if Path(said.path).is_fifo():
            raise BadTrace(
                said.path,
                f"{shown[-1].partition(', so')[0]}, which requires a second pass; save the pipe's contents to a file",
            )
        for assumption in shown:
            said.assume(assumption)


def first_lines(path: str | Path) -> list[str]:
    """Return how a file begins; raises BadTrace, also for a pipe: what is read of it here, nobody reads again."""
    if Path(path).is_fifo():
        raise BadTrace(str(path), "cannot detect the format of a pipe; save its contents to a file")
    with open_text(Findings(path)) as lines:
        return list(islice(lines, HEADER_LINES_MAX))


def names_all(lines: Sequence[str], columns: Iterable[str]) -> bool:
    """Whether one of the lines names all these columns."""
    return not find_header(lines, [(name,) for name in columns]).missing
