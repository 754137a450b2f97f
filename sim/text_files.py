"""Open the simulator's text inputs and collect diagnostics about them.

Readers receive decoded lines, and record their guesses in `Findings`. The amount of unusable input is limited.
"""

import io
import os
import re
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NoReturn, TextIO
lazy import gzip

from scheduler.text_encoding import BadText, decode_text
from sim.errors import BadTrace
from sim.json_tables import as_table
from sim.user_text import SAMPLE_BYTES, WINDOWS_1252, encoding_of
from sim.values import (
    DOTTED_DATE,
    GROUPED,
    Ambiguous,
    NotANumber,
    invalid_time_error,
    is_duration,
    is_timestamp,
    parse_duration_s,
    parse_integer,
    parse_number,
    parse_timestamp_s,
)

BAD_LINES_STORED = 100
BAD_LINES_QUOTED = 2
BAD_LINES_MIN = 3
BAD_SHARE_MAX = 0.1
"""A file is rejected as being in the wrong format if its bad lines reach both this count and this fraction."""
JSON_CHARS_MAX = 1 << 30
# Reject a file after this many bad lines without a good one, regardless of its length.
LEADING_BAD_LINES_MAX = 100_000
LINE_CHARS_MAX = 1 << 20
TIME_S_MAX = 1e11
SMALL_BYTES_MAX = 16 << 20
JSON_RECORD = re.compile(r'\s*\{.*"job_number" *:')
"""The start of a line in Grid Engine's accounting file, which is a log and not one JSON document."""
_JSON = re.compile(r"\s*(?:\{|\[\s*\{)")


class Findings:
    """Diagnostics from reading a file: bad lines, skipped rows and assumptions.

    - `strict`: whether the first bad line is fatal.
    - `decimal`: the decimal separator, or "" if it is unknown.
    - `separator`: the column separator.
    - `day_first`: whether the day comes first in dates such as 1/2/2026, or None if this is unknown.
    - `good`: the number of valid rows.
    - `count`: the number of bad lines.
    - `first`: the line number and reason of the first bad lines.
    - `left_out`: the number of valid rows that were skipped, by reason.
    - `ignored`: the number of valid rows that do not belong to the workload, such as job steps, by their kind.
    """

    def __init__(self, path: str | Path, strict: bool = False, decimal: str = "") -> None:
        self.path = str(path)
        self.strict = strict
        self.separator = ","
        self.begin_again(decimal)

    def begin_again(self, decimal: str, day_first: bool | None = None) -> None:
        """Clear all diagnostics, so that the file can be read again with this decimal separator and date order."""
        self.decimal = decimal
        self.day_first = day_first
        self.good = 0
        self.points_in_dates = False
        self.unsettled: tuple[int, str] | None = None
        self.count = 0
        self.first: list[tuple[int, str]] = []
        self.left_out: dict[str, int] = {}
        self.ignored: dict[str, int] = {}
        self._assumed: dict[str, str] = {}

    def add(self, line: int, why: str, hopeful: bool = True, ambiguous: bool = False) -> None:
        """Record a bad line.

        Raises BadTrace in strict mode, or after very many bad lines without a good one. An ambiguous value may be
        resolved by a later line, so it becomes fatal only in `settle`.
        """
        if self.strict and not ambiguous:
            raise BadTrace(self.path, why, line)
        self.unsettled = self.unsettled or (line, why)
        self.count += 1
        if len(self.first) < BAD_LINES_STORED:
            self.first.append((line, why))
        if not hopeful and not ambiguous and self.count >= LEADING_BAD_LINES_MAX:
            self.refuse(f"no valid row in the first {line} lines")

    def settle(self) -> None:
        """In strict mode, raise BadTrace if a value is still ambiguous.

        Call this after the whole file has been read.
        """
        if self.strict and self.unsettled is not None:
            line, reason = self.unsettled
            raise BadTrace(self.path, reason, line)

    def check_share(self) -> None:
        """Raise BadTrace if so many rows are invalid that the remaining rows are not representative."""
        if self.count >= BAD_LINES_MIN and self.count > BAD_SHARE_MAX * (self.good + self.count):
            self.refuse(
                f"{self.count} of {self.good + self.count} rows cannot be read, so the rest are not representative"
            )

    def leave_out(self, why: str, count: int = 1) -> None:
        """Count rows that are valid but excluded from the simulation."""
        self.left_out[why] = self.left_out.get(why, 0) + count

    def ignore(self, kind: str, count: int = 1) -> None:
        """Count rows that do not belong to the workload. They are reported with the assumptions."""
        self.ignored[kind] = self.ignored.get(kind, 0) + count

    def assume(self, assumption: str, example: str = "") -> None:
        """Record how an ambiguity in the file was resolved. Each assumption is stored once, with its first example."""
        self._assumed.setdefault(assumption, example)

    def retract(self, assumption: str) -> None:
        """Remove an assumption that no longer holds, if it was recorded."""
        self._assumed.pop(assumption, None)

    def number(self, text: str, read: Callable[[str, str], float] = parse_number) -> float:
        """Parse a number as `values.parse_number` does.

        If commas separate the columns, a comma in an ambiguous number is read as a thousands separator.
        """
        try:
            return read(text, self.decimal)
        except Ambiguous as ambiguity:
            # Locales that write the month first also use the comma as a thousands separator.
            is_resolved = not self.decimal and (self.separator == "," or self.day_first is False)
            is_nan = ambiguity.point != ambiguity.point
            if not is_resolved or is_nan:
                raise
            self.assume("commas in numbers are read as thousands separators", f"{text.strip()}, {ambiguity.point:g}")
            return ambiguity.point

    def whole(self, text: str) -> int:
        return int(self.number(text, parse_integer))

    def moment_s(self, text: str, form: str = "") -> float:
        """Parse a date into Unix seconds, as `values.parse_timestamp_s` does."""
        self.points_in_dates = self.points_in_dates or DOTTED_DATE.match(text) is not None
        return parse_timestamp_s(text, self.assume, self.day_first, form)

    def time_s(self, text: str) -> float:
        """Parse a time, given as seconds, a duration or a date, into seconds.

        Record an assumption if a period could be a thousands separator.
        """
        if not self.decimal and self.separator != "," and GROUPED.fullmatch(text.strip()):
            self.assume("periods in numbers are read as decimal points", text.strip())
        try:
            return self.number(text)
        except NotANumber:
            text = text.strip()
            if is_duration(text):
                return parse_duration_s(text)
            if is_timestamp(text):
                return parse_timestamp_s(text, self.assume, self.day_first)
            raise invalid_time_error(text) from None

    def hear_last(self, time_s: float) -> None:
        """Warn if the last timestamp is implausibly large, which usually means that the unit is smaller than a
        second.
        """
        if time_s > TIME_S_MAX:
            self.assume(f"times go up to {time_s:.3g} seconds (are they in ms or us?)")

    @property
    def assumed(self) -> list[str]:
        notes = [f"{text} (such as {example})" if example else text for text, example in self._assumed.items()]
        return notes + [f"{kind} are not replayed ({count} of the rows)" for kind, count in self.ignored.items()]

    def refuse(self, why: str, hint: str = "") -> NoReturn:
        """Raise BadTrace for an unusable file, quoting the first bad lines."""
        left = "".join(f", {count} left out: {reason}" for reason, count in (self.left_out | self.ignored).items())
        if Path(self.path).is_file() and not Path(self.path).stat().st_size:
            hint = "the file is empty"
        elif not self.count and not left:
            hint = "the file has no rows below its header"
        reasons = [f"line {line}: {reason}" for line, reason in self.first[:BAD_LINES_QUOTED]]
        raise BadTrace(self.path, "; ".join([f"{why} ({self.count} bad lines{left})", *filter(None, [hint]), *reasons]))


@contextmanager
def open_text(findings: Findings) -> Iterator[Iterator[str]]:
    """Provide the lines of a plain or gzip-compressed text file. JSON from sacct or kubectl becomes a CSV table.

    Both opening and reading the file can raise BadTrace.
    """
    try:
        with ExitStack() as files:
            source: Any = files.enter_context(Path(findings.path).open("rb"))
            if source.peek(2).startswith(b"\x1f\x8b"):
                source = files.enter_context(gzip.open(source))
            buffered = io.BufferedReader(source, SAMPLE_BYTES + 1)
            sample = buffered.peek()
            encoding = encoding_of(sample)
            if encoding == WINDOWS_1252:
                findings.assume("the file is not UTF-8, so it is read as Windows-1252")
            beginning = sample[:512].decode(encoding, "ignore")
            del sample
            # Accounting databases cut names in the middle of a character, which must not cost the job.
            text = files.enter_context(io.TextIOWrapper(buffered, encoding, "backslashreplace"))
            is_json = _JSON.match(beginning) and not JSON_RECORD.match(beginning)
            yield _json_as_table(text, findings) if is_json else _lines(text)
    except (gzip.BadGzipFile, EOFError, zlib.error) as error:
        raise BadTrace(findings.path, f"cannot decompress the file: {error}; copy it again, in binary mode") from None
    except OSError as error:
        raise BadTrace(findings.path, (error.strerror or str(error)).lower()) from None
    except BadText as error:
        raise BadTrace(findings.path, str(error)) from None


def _lines(text: TextIO) -> Iterator[str]:
    """Yield the lines, with a limit so that a file without line breaks cannot exhaust memory."""
    while line := text.readline(LINE_CHARS_MAX + 1):
        if len(line) > LINE_CHARS_MAX:
            raise BadText(f"a line is longer than {LINE_CHARS_MAX >> 20} MiB (is this a text file?)")
        yield line


def _json_as_table(text: TextIO, findings: Findings) -> TextIO:
    content = text.read(JSON_CHARS_MAX + 1)
    if len(content) > JSON_CHARS_MAX:
        raise BadTrace(findings.path, "the JSON document is larger than 1 GiB; convert it to a table, such as CSV")
    try:
        table = as_table(content, findings.assume)
    except ValueError as error:
        raise BadTrace(findings.path, str(error)) from None
    if table is None:
        raise BadTrace(
            findings.path, "unsupported JSON document; use a table, such as CSV, or the JSON output of sacct or kubectl"
        )
    return io.StringIO(table)


def read_text(path: str | Path, bytes_max: int = SMALL_BYTES_MAX) -> str:
    """Return the whole text of a small file.

    Raises BadTrace if the file is unreadable, too large or not text.
    """
    try:
        with Path(path).open("rb") as file:
            content = file.read(min(bytes_max, max(SMALL_BYTES_MAX, os.fstat(file.fileno()).st_size)) + 1)
    except OSError as error:
        raise BadTrace(str(path), (error.strerror or str(error)).lower()) from None
    if len(content) > bytes_max:
        raise BadTrace(str(path), f"the file is larger than {bytes_max >> 20} MiB")
    try:
        return decode_text(content)
    except BadText as error:
        raise BadTrace(str(path), str(error)) from None
