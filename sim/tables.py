"""Parse delimited text tables and locate their columns.

This module detects the separator, handles quoting and finds the header line. Title lines may precede the header. Column
names may appear in any order and letter case, with quotes, or with different punctuation between words. The reader for
each format interprets the values.
"""

import csv
import re
import unicodedata
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from difflib import SequenceMatcher
from functools import lru_cache
from itertools import chain, islice
from pathlib import Path
from typing import NamedTuple
lazy import _csv

from sim.errors import BadTrace
from sim.text_files import Findings, open_text
from sim.values import Ambiguous, DayOrder, DecimalComma

ROWS_MAX = 10_000_000
HEADER_LINES_MAX = 100
CELL_LINES_MAX = 1000
SEPARATORS = ",;\t|"
NAMES_SHOWN = 12
NAMES_LENGTH_MAX = 200
SIMILARITY_MIN = 0.8
FREE_TEXTS = frozenset(("submitline", "jobname", "comment", "admincomment", "systemcomment", "extra"))
"""Normalized names of the Slurm columns whose values can contain line breaks."""
TOTALS = frozenset(("total", "totals", "sum"))

_DECORATION = re.compile(r"[\s:=+-]*|\(\d+ rows?\)")
"""Matches blank lines and the borders and row counts that databases and Markdown print around tables."""

_RULER = re.compile(r"\s*-{2,}( +-{2,})+\s*")

Row = Sequence[str]
Names = Sequence[str]
"""The accepted names of a column, in order of preference."""


class Table:
    """The data rows of a table.

    `columns` maps each requested field to its column index, or to -1 if the column is missing.
    """

    def __init__(
        self,
        findings: Findings,
        rows: _csv.Reader | _UnquotedRows,
        lines_above: int,
        names: list[str],
        columns: dict[str, int],
        separator: str,
    ) -> None:
        self.names = names
        self.columns = columns
        self.separator = separator
        self._findings = findings
        self._rows = rows
        self._lines_above = lines_above

    @property
    def line(self) -> int:
        """The number of the line on which the most recently read row ends."""
        return self._lines_above + self._rows.line_num

    def read[Result](self, convert: Callable[[Row], Result | None], rows_max: int = ROWS_MAX) -> list[Result]:
        """Convert each row with `convert`, and return the results that are not None.

        If `convert` raises ValueError or IndexError, the row is recorded as a bad line.
        """
        results: list[Result] = []
        last: Row = ()
        try:
            for row in islice(self._rows, rows_max):
                try:
                    item = convert(row)
                except (ValueError, IndexError) as error:
                    self._record_bad_row(row, error, has_good_rows=bool(results))
                    continue
                self._findings.good += 1
                if item is not None:
                    results.append(item)
                    last = row
            extra_row = next(self._rows, None)
        except csv.Error as error:
            raise BadTrace(self._findings.path, f"{error} (check for an unclosed quote)", self.line) from None
        if extra_row is not None:
            raise BadTrace(self._findings.path, f"the file has more than {rows_max} rows")
        if last and last[0].strip().casefold() in TOTALS:
            results.pop()
            self._findings.leave_out("totals row")
        return results

    def _record_bad_row(self, row: Row, error: Exception, has_good_rows: bool) -> None:
        if _DECORATION.fullmatch("".join(row)) or self._is_continuation(row):
            return
        if len(row) == len(self.names) and [cell.strip() for cell in row] == self.names:
            return  # A repeated header in concatenated files.
        reason = f"too few columns ({len(row)})" if isinstance(error, IndexError) else str(error)
        self._findings.add(self.line, reason, has_good_rows, isinstance(error, Ambiguous))

    def _is_continuation(self, row: Row) -> bool:
        """Return whether a row continues a multi-line value in the last column of the previous row."""
        return isinstance(self._rows, _UnquotedRows) and len(row) == 1 and normalize_name(self.names[-1]) in FREE_TEXTS


class _Header(NamedTuple):
    """A candidate header line. `missing` lists the required columns that the line lacks."""

    line: int
    separator: str
    names: list[str]
    missing: list[Names]


@contextmanager
def open_table(
    findings: Findings,
    wanted: Mapping[str, Names],
    optional: Collection[str] = (),
    separator: str = "",
    advice: str = "",
) -> Iterator[Table]:
    """Open a table that has a header line.

    The separator is detected from the header unless `separator` is given. Raises BadTrace, with `advice` appended, if a
    required column is missing.
    """
    needed = [names for field, names in wanted.items() if field not in optional]
    with open_text(findings) as lines:
        head = list(islice(lines, HEADER_LINES_MAX))
        if ruler := _find_ruler(head):
            head = [_split_fixed_width(line, ruler) for line in head]
            lines = (_split_fixed_width(line, ruler) for line in lines)  # type: ignore[assignment]
        header = find_header(head, needed, separator or SEPARATORS)
        if header.missing:
            detected_header = find_header(head, needed)
            if not detected_header.missing:
                reason = f"the columns are separated by {detected_header.separator!r}, not {separator!r}"
            elif head:
                reason = _describe_missing(header) + advice
            else:
                reason = _describe_missing(header) + " (the file is empty)"
            raise BadTrace(findings.path, reason, header.line)
        lines_above = [line for line in head[: header.line - 1] if line.strip() and not line.startswith("sep=")]
        if lines_above:
            findings.assume(f"the header is on line {header.line}, and earlier lines are ignored")
        findings.separator = header.separator
        columns = {field: _find_column(header.names, names) for field, names in wanted.items()}
        _warn_about_typos(findings, header.names, columns)
        for name in {header.names[index] for index in columns.values() if index >= 0}:
            if header.names.count(name) > 1:
                findings.assume(f"column {name!r} appears more than once, and the first occurrence is used")
        rows = _reader(chain(head[header.line :], lines), header.separator, head[header.line - 1], len(header.names))
        yield Table(findings, rows, header.line, header.names, columns, header.separator)


@contextmanager
def open_headerless_table(findings: Findings, width: int, separator: str = "") -> Iterator[Table]:
    """Open a table that has no header and at least `width` columns.

    Raises BadTrace if the file cannot be read.
    """
    with open_text(findings) as lines:
        head = list(islice(lines, HEADER_LINES_MAX))
        lines_above = 1 if head and head[0].startswith("sep=") else 0  # Excel's line that names the separator.
        wide_lines = {}
        for candidate in separator or SEPARATORS:
            wide_lines[candidate] = sum(len(_cells(line, candidate)) >= width for line in head)
        separator = max(wide_lines, key=wide_lines.__getitem__)
        yield Table(
            findings=findings,
            rows=_reader(chain(head[lines_above:], lines), separator),
            lines_above=lines_above,
            names=[],
            columns={},
            separator=separator,
        )


def converted_table(findings: Findings, names: list[str], wanted: Mapping[str, Names], lines: Iterable[str]) -> Table:
    """Return the table of `|`-separated lines without a header, to which a reader has converted another format."""
    columns = {field: _find_column(names, accepted) for field, accepted in wanted.items()}
    return Table(
        findings=findings,
        rows=csv.reader(lines, delimiter="|", quoting=csv.QUOTE_NONE),
        lines_above=0,
        names=names,
        columns=columns,
        separator="|",
    )


def _find_ruler(lines: Sequence[str]) -> list[slice]:
    """Return the column positions given by a line of dashes under the header, as in sacct's default output."""
    line = next((line for line in lines if _RULER.fullmatch(line)), "")
    return [slice(*match.span()) for match in re.finditer("-+", line)]


def _split_fixed_width(line: str, ruler: Sequence[slice]) -> str:
    """Convert a line of a fixed-width table to a `|`-separated line."""
    if not line.strip():
        return line
    return "|".join(line[span].strip().replace("|", " ") for span in ruler) + "\n"


def find_header(lines: Sequence[str], needed: Sequence[Names], separators: str = SEPARATORS) -> _Header:
    """Return the first line that contains all required columns, or else the line that contains the most."""
    headers = []
    for number, line in enumerate(lines, 1):
        for separator in separators:
            names = _cells(line, separator)
            missing = [aliases for aliases in needed if _find_column(names, aliases) < 0]
            candidate = _Header(number, separator, names, missing)
            if not missing:
                return candidate
            headers.append(candidate)

    def closeness(header: _Header) -> tuple[int, bool, int, int]:
        return -len(header.missing), len(header.names) > 1, -header.line, len(header.names)

    return max(headers, key=closeness, default=_Header(1, ",", [], list(needed)))


def _find_column(names: Sequence[str], wanted: Names) -> int:
    """Return the index of a column, matching first its exact and then its normalized name.

    Return -1 if it is missing.
    """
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


def _describe_missing(header: _Header) -> str:
    wanted = " or ".join(map(repr, header.missing[0]))
    where = "the first line" if header.line == 1 else f"line {header.line}"
    present = ", ".join(map(repr, header.names[:NAMES_SHOWN])) if len(header.names) > 1 else ""
    hint = f"; the columns are {present}"[:NAMES_LENGTH_MAX] if present else ""
    return f"no column {wanted} in {where}" + hint


def _warn_about_typos(findings: Findings, names: Sequence[str], columns: Mapping[str, int]) -> None:
    """Warn if an optional column is missing and an unused column has a similar name, which suggests a typo."""
    unused_names = [name for index, name in enumerate(names) if name and index not in columns.values()]
    for field in (field for field, index in columns.items() if index < 0):
        similar = next((name for name in unused_names if _are_similar(field, name)), None)
        if similar:
            findings.assume(f"column {field!r} is missing and is treated as empty (did you mean {similar!r}?)")


def _words(name: str) -> set[str]:
    """Return the words of a column name in lower case and without a plural ending."""
    return {word.rstrip("s") for word in re.findall(r"[^\W_]+", name.casefold())}


def _are_similar(first: str, second: str) -> bool:
    first_words = _words(first)
    second_words = _words(second)
    first_letters = normalize_name(first)
    second_letters = normalize_name(second)
    return (
        sorted(first_letters) == sorted(second_letters)
        or len(first_words & second_words) * 2 >= len(first_words | second_words)
        or SequenceMatcher(None, first_letters, second_letters).ratio() > SIMILARITY_MIN
    )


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
    """A reader for Slurm's `|`-separated output.

    Values can contain unbalanced quotes and line breaks, which the `csv` module would misinterpret.
    """

    def __init__(self, lines: Iterable[str], separator: str, width: int) -> None:
        self._rows = csv.reader(lines, delimiter=separator, skipinitialspace=True, quoting=csv.QUOTE_NONE)
        self._width = width
        self._next: list[str] | None = None
        self.line_num = 0

    def __iter__(self) -> Iterator[list[str]]:
        return self

    def __next__(self) -> list[str]:
        row = self._next or next(self._rows)
        self._next = None
        self.line_num = self._rows.line_num
        for _ in range(CELL_LINES_MAX):
            if not 1 < len(row) < self._width:
                break
            # The row is short, so its last value may continue on the next line.
            rest = next(self._rows, None)
            if rest is None:
                break
            if len(row) + max(1, len(rest)) - 1 > self._width:
                self._next = rest
                break
            row = [*row[:-1], "\n".join((row[-1], *rest[:1])), *rest[1:]]
        return row


def read_with_format_detection[Result](findings: Findings, read: Callable[[], Result]) -> Result:
    """Call `read`, and restart it when a value reveals that the file uses decimal commas or a particular date order.

    Raises BadTrace if a restart is needed and the file is a pipe.
    """
    assumptions: list[str] = []
    while True:
        try:
            result = read()
        except DecimalComma as detected:
            assumptions.append(f"'{detected}' has a decimal comma, so 1.200 is read as 1200")
            findings.begin_again(",", findings.day_first)
        except DayOrder as detected:
            which, other = ("day", "month") if detected.day_first else ("month", "day")
            assumptions.append(f"'{detected}' has the {which} before the {other}, so all dates are read in that order")
            findings.begin_again(findings.decimal, detected.day_first)
        else:
            findings.settle()
            return result
        if Path(findings.path).is_fifo():
            raise BadTrace(
                findings.path,
                f"{assumptions[-1].partition(', so')[0]}, which requires a second pass; save the pipe's contents to a "
                "file",
            )
        for assumption in assumptions:
            findings.assume(assumption)


def first_lines(path: str | Path) -> list[str]:
    """Return the first lines of a file.

    Raises BadTrace if the file cannot be read. Pipes are rejected, because the consumed lines could not be read again.
    """
    if Path(path).is_fifo():
        raise BadTrace(str(path), "cannot detect the format of a pipe; save its contents to a file")
    with open_text(Findings(path)) as lines:
        return list(islice(lines, HEADER_LINES_MAX))


def has_columns(lines: Sequence[str], columns: Iterable[str]) -> bool:
    """Return whether one of the lines is a header that contains all of `columns`."""
    return not find_header(lines, [(name,) for name in columns]).missing
