"""Open the simulator's tables, locate their columns and record their bad lines.

`table_syntax.py` finds the header and splits the rows. The reader for each format interprets the values.
"""

import csv
import re
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from difflib import SequenceMatcher
from itertools import chain, islice
from pathlib import Path

from sim.errors import BadTrace
from sim.table_syntax import (
    HEADER_LINES_MAX,
    SEPARATORS,
    TOTAL,
    Header,
    Names,
    Row,
    Rows,
    cells,
    find_column,
    header_by_names,
    normalize_name,
)
from sim.text_files import Findings, open_text
from sim.values import Ambiguous, DayOrder, DecimalComma

ROWS_MAX = 10_000_000
CELL_LINES_MAX = 1000
NAMES_SHOWN = 12
NAMES_LENGTH_MAX = 200
SIMILARITY_MIN = 0.8
FREE_TEXTS = frozenset(("submitline", "jobname", "comment", "admincomment", "systemcomment", "extra"))
"""Normalized names of the Slurm columns whose values can contain line breaks."""

_DECORATION = re.compile(r"[\s:=+-]*|\(\d+ rows?\)")
"""Matches blank lines and the borders and row counts that databases and Markdown print around tables."""

_RULER = re.compile(r"\s*-{2,}( +-{2,})+\s*")


class Table:
    """The data rows of a table.

    `columns` maps each requested field to its column index, or to -1 if the column is missing.
    """

    def __init__(
        self,
        findings: Findings,
        rows: Rows,
        names: list[str],
        columns: dict[str, int],
        separator: str,
    ) -> None:
        self.names = names
        self.columns = columns
        self.separator = separator
        self._findings = findings
        self._rows = rows

    @property
    def line(self) -> int:
        """The number of the line on which the most recently read row begins."""
        return self._rows.start

    def read[Result](self, convert: Callable[[Row], Result | None], rows_max: int = ROWS_MAX) -> list[Result]:
        """Convert each row with `convert`, and return the results that are not None.

        If `convert` raises ValueError or IndexError, the row is recorded as a bad line.
        """
        results: list[Result] = []
        last: Row = ()
        # Slurm does not quote the separator in a job's name, and its reader handles that.
        width = len(self.names) if self.names and self.separator != "|" else sys.maxsize
        try:
            for row in islice(self._rows, rows_max):
                try:
                    item = convert(row)
                    if len(row) > width and any(row[width:]):
                        self._findings.assume("values beyond the last column are ignored", f"line {self.line}")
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
        if comments := self._rows.comments:
            self._findings.assume("lines that begin with '# ' are comments", f"line {comments[0]}")
        if last and TOTAL.fullmatch(last[0]):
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
            lines = (_split_fixed_width(line, ruler) for line in lines)
        header = header_by_names(head, needed, separator or SEPARATORS)
        if header.missing:
            detected_header = header_by_names(head, needed)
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
        columns = {field: find_column(header.names, names) for field, names in wanted.items()}
        _warn_about_typos(findings, header.names, columns)
        for name in {header.names[index] for index in columns.values() if index >= 0}:
            if header.names.count(name) > 1:
                findings.assume(f"column {name!r} appears more than once, and the first occurrence is used")
        rows = _reader(
            chain(head[header.line :], lines), header.separator, header.line, head[header.line - 1], len(header.names)
        )
        yield Table(findings, rows, header.names, columns, header.separator)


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
            wide_lines[candidate] = sum(len(cells(line, candidate)) >= width for line in head)
        separator = max(wide_lines, key=wide_lines.__getitem__)
        yield Table(
            findings=findings,
            rows=_reader(chain(head[lines_above:], lines), separator, lines_above),
            names=[],
            columns={},
            separator=separator,
        )


def converted_table(findings: Findings, names: list[str], wanted: Mapping[str, Names], lines: Iterable[str]) -> Table:
    """Return the table of `|`-separated lines without a header, to which a reader has converted another format."""
    columns = {field: find_column(names, accepted) for field, accepted in wanted.items()}
    return Table(
        findings=findings,
        rows=Rows(lines, "|", quoted=False, spaced=False),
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


def _describe_missing(header: Header) -> str:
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


def _reader(lines: Iterable[str], separator: str, above: int, header: str = '"', width: int = 0) -> Rows:
    if separator == "|" and '"' not in header:
        return _UnquotedRows(lines, above, width)
    return Rows(lines, separator, above)


class _UnquotedRows(Rows):
    """A reader for Slurm's `|`-separated output.

    Values can contain unbalanced quotes and line breaks, which the `csv` module would misinterpret.
    """

    def __init__(self, lines: Iterable[str], above: int, width: int) -> None:
        super().__init__(lines, "|", above, quoted=False)
        self._width = width
        self._next: list[str] | None = None

    def __next__(self) -> list[str]:
        row = self._next or super().__next__()
        self._next = None
        self.start = self.end
        for _ in range(CELL_LINES_MAX):
            if not 1 < len(row) < self._width:
                break
            # The row is short, so its last value may continue on the next line.
            self.is_inside_row = True
            rest = next(self._reader, None)
            self.is_inside_row = False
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
    return not header_by_names(lines, [(name,) for name in columns]).missing
