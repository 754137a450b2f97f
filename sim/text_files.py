"""Opening any text input of the simulator, and keeping account of what is to be said of it.

Owns encodings, packings and the bounds on what is hopeless. Whoever reads gets lines of text; what the bytes leave open
(a legacy code page) is settled here and told through `Findings`.
"""

from __future__ import annotations

import codecs
import io
import os
import re
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO, NoReturn, TextIO, cast

from scheduler.text_encoding import (
    SAMPLE_BYTES,
    BadText,
    decode_text,
    describe_non_text,
    detect_archive_format,
    detect_encoding,
    undecodable_word,
)
from sim.errors import BadTrace
from sim.json_tables import as_table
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
BAD_LINES_MIN, BAD_SHARE_MAX = 3, 0.1
"""With so many bad lines, and this share of all, a file is not what it was taken for."""
JSON_CHARS_MAX = 1 << 30
# A file that has nothing good in so many lines is none of its format, however long it goes on.
LEADING_BAD_LINES_MAX = 100_000
LINE_BYTES_MAX = 1 << 20
BUFFER_BYTES = 1 << 16
TIME_S_MAX = 1e11
SMALL_BYTES_MAX = 16 << 20
_JSON = re.compile(r"\s*(?:\{|\[\s*\{)")


class Findings:
    """What is to be said of a file that was read: bad lines, what was left out, and what was assumed.

    With `strict`, the first bad line is fatal. `decimal` is the sign before fractions, "" where nobody said it;
    `separator` stands between columns; `day_first` is the order of dates such as 1/2/2026, None where nothing shows it;
    `good` counts the rows that make sense.
    """

    def __init__(self, path: str | Path, strict: bool = False, decimal: str = "") -> None:
        self.path = str(path)
        self.strict = strict
        self.separator = ","
        self.begin_again(decimal)

    def begin_again(self, decimal: str, day_first: bool | None = None) -> None:
        """Forget what was found: the file is read anew, with this sign before fractions and this order of dates."""
        self.decimal, self.day_first = decimal, day_first
        self.good = 0
        self.points_in_dates = False
        self.unsettled: tuple[int, str] | None = None
        self.count = 0
        self.first: list[tuple[int, str]] = []
        self.left_out: dict[str, int] = {}
        self._assumed: dict[str, str] = {}

    def add(self, line: int, why: str, hopeful: bool = True, ambiguous: bool = False) -> None:
        """Note a bad line; raises BadTrace when strict, or when it is one of many and nothing good came before.

        What is ambiguous may be settled by what follows, and is fatal at the end only (`settle`).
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
        """The whole file is read: raises BadTrace, when strict, for what is still ambiguous."""
        if self.strict and self.unsettled is not None:
            raise BadTrace(self.path, self.unsettled[1], self.unsettled[0])

    def check_share(self) -> None:
        """Raise BadTrace if so much makes no sense that what is left does not stand for the whole."""
        if self.count >= BAD_LINES_MIN and self.count > BAD_SHARE_MAX * (self.good + self.count):
            self.refuse(
                f"{self.count} of {self.good + self.count} rows cannot be read, so the rest are not representative"
            )

    def leave_out(self, why: str, count: int = 1) -> None:
        """Count what is as it should be and does not take part."""
        self.left_out[why] = self.left_out.get(why, 0) + count

    def assume(self, assumption: str, example: str = "") -> None:
        """Say, once and with its first example, what the file leaves open and how it was taken."""
        self._assumed.setdefault(assumption, example)

    def number(self, text: str, read: Callable[[str, str], float] = parse_number) -> float:
        """Return a number of the file, as `values.number` does; where commas part columns, they are no decimal ones."""
        try:
            return read(text, self.decimal)
        except Ambiguous as ambiguity:
            # Where the month comes first in dates, a comma parts thousands, too.
            is_resolved = not self.decimal and (self.separator == "," or self.day_first is False)
            if not is_resolved or ambiguity.point != ambiguity.point:
                raise
            self.assume("commas in numbers are read as thousands separators", f"{text.strip()}, {ambiguity.point:g}")
            return ambiguity.point

    def whole(self, text: str) -> int:
        return int(self.number(text, parse_integer))

    def moment_s(self, text: str, form: str = "") -> float:
        """Return a date of the file in seconds, as `values.moment_s` does."""
        self.points_in_dates = self.points_in_dates or DOTTED_DATE.match(text) is not None
        return parse_timestamp_s(text, self.assume, self.day_first, form)

    def time_s(self, text: str) -> float:
        """Return a time that is a number of seconds, a span or a date; tell of a point that may part thousands."""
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
        """Tell of a last time that no trace reaches: mostly it is in a smaller unit."""
        if time_s > TIME_S_MAX:
            self.assume(f"times go up to {time_s:.3g} seconds (are they in ms or us?)")

    @property
    def assumed(self) -> list[str]:
        return [f"{text} (such as {example})" if example else text for text, example in self._assumed.items()]

    def refuse(self, why: str, hint: str = "") -> NoReturn:
        """Raise BadTrace for a file of which nothing is left, with the first reasons."""
        left = "".join(f", {count} left out: {reason}" for reason, count in self.left_out.items())
        if Path(self.path).is_file() and not Path(self.path).stat().st_size:
            hint = "the file is empty"
        elif not self.count and not self.left_out:
            hint = "the file has no rows below its header"
        reasons = [f"line {line}: {reason}" for line, reason in self.first[:BAD_LINES_QUOTED]]
        raise BadTrace(self.path, "; ".join([f"{why} ({self.count} bad lines{left})", *filter(None, [hint]), *reasons]))


def open_text(findings: Findings) -> TextIO:
    """Open a text file of whatever encoding, plain or gzip, told by its bytes and not by its name; raises BadTrace.

    So does reading it. Bytes that are not UTF-8 are read as Windows-1252, which `said` then tells. The JSON of programs
    that are known becomes the table that it stands for.
    """
    try:
        file = Path(findings.path).open("rb")  # noqa: SIM115 - closed by whoever reads
    except OSError as error:
        raise BadTrace(findings.path, (error.strerror or str(error)).lower()) from None
    try:
        stream = _Utf8Stream(file, findings)
        text = io.TextIOWrapper(cast("BinaryIO", stream), encoding="utf-8")
        return _json_as_table(text, findings) if stream.is_json else text
    except BaseException:
        file.close()
        raise


def _json_as_table(text: TextIO, findings: Findings) -> TextIO:
    with text:
        content = text.read(JSON_CHARS_MAX + 1)
    if len(content) > JSON_CHARS_MAX:
        raise BadTrace(findings.path, "the JSON document is larger than 1 GiB; convert it to a table, such as CSV")
    try:
        table = as_table(content)
    except ValueError as error:
        raise BadTrace(findings.path, str(error)) from None
    if table is None:
        raise BadTrace(
            findings.path, "unsupported JSON document; use a table, such as CSV, or the JSON output of sacct or kubectl"
        )
    return io.StringIO(table)


def read_text(path: str | Path, bytes_max: int = SMALL_BYTES_MAX) -> str:
    """Return the whole text of a small file; raises BadTrace."""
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


def _as_windows_1252(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeDecodeError)
    part = error.object[error.start : error.end]
    try:
        return part.decode("cp1252"), error.end
    except UnicodeDecodeError:
        return part.decode("latin-1"), error.end


WINDOWS_1252 = "fofoca-windows-1252"
codecs.register_error(WINDOWS_1252, _as_windows_1252)


class _Utf8Stream(io.BufferedIOBase):
    """A file's bytes, unpacked, and as UTF-8 without a mark whatever they were."""

    def __init__(self, file: io.BufferedReader, findings: Findings) -> None:
        self._findings = findings
        self._file = self._source = file
        head = self._peek()
        if detect_archive_format(head) == "gzip":
            import gzip

            self._source = io.BufferedReader(gzip.GzipFile(fileobj=file), BUFFER_BYTES)
            head = self._peek()
        if reason := describe_non_text(head):
            raise BadTrace(findings.path, reason)
        encoding = detect_encoding(head)
        self.is_json = _JSON.match(head.decode(encoding, "ignore")) is not None
        self._decoder = codecs.getincrementaldecoder(encoding)("strict" if "8" in encoding else "replace")
        # As long as all is ASCII, there is nothing to decode.
        self._plain = encoding == "utf-8"
        self._line_bytes = 0

    def _peek(self) -> bytes:
        try:
            return self._source.peek(SAMPLE_BYTES)[:SAMPLE_BYTES]
        except (OSError, EOFError, zlib.error) as error:
            raise self._read_error(error) from None

    def _read_error(self, error: Exception) -> BadTrace:
        if self._source is self._file:
            return BadTrace(self._findings.path, f"cannot read the file: {error}")
        hint = " (was it transferred in text mode?)" if isinstance(error, zlib.error) else ""
        return BadTrace(self._findings.path, f"cannot decompress the file: {error}{hint}")

    def readable(self) -> bool:
        return True

    def read1(self, size: int = -1) -> bytes:
        """Return some more of it, nothing at its end; raises BadTrace."""
        while True:
            try:
                data = self._source.read1(size)
            except (OSError, EOFError, zlib.error) as error:
                raise self._read_error(error) from None
            self._check_line_length(data)
            if self._plain and data.isascii():
                return data
            self._plain = False
            if (text := self._decode(data)) or not data:
                return text.encode()

    def _decode(self, data: bytes) -> str:
        try:
            return self._decoder.decode(data, not data)
        except UnicodeDecodeError as error:
            self._findings.assume(
                f"{undecodable_word(error)} is not UTF-8, so such characters are read as Windows-1252"
            )
            self._decoder.errors = WINDOWS_1252
            return self._decoder.decode(data, not data)

    def _check_line_length(self, data: bytes) -> None:
        """A file without line ends must not fill the memory."""
        if self.is_json:
            return
        last = data.rfind(b"\n")
        if last < 0:
            last = data.rfind(b"\r")
        self._line_bytes = len(data) - last - 1 if last >= 0 else self._line_bytes + len(data)
        if self._line_bytes > LINE_BYTES_MAX:
            raise BadTrace(
                self._findings.path, f"a line is longer than {LINE_BYTES_MAX >> 20} MiB (is this a text file?)"
            )

    def close(self) -> None:
        self._source.close()
        self._file.close()
        super().close()
