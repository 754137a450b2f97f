"""Read the files of --each-line and --each-row. Every value stays the text that the file has."""

import csv
import io
import re
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from math import isclose
from pathlib import Path
from typing import Any

from fofoca.errors import InvalidArgument
from fofoca.job_syntax import check_placeholders
from fofoca.warning_kinds import as_advice
from fofoca_cli.options.user_files import decode_user_file
from fofoca_cli.support.exit_codes import CommandError
from fofoca_cli.support.risk_prompt import TERMINAL
from node.base.errors import InvalidValue
from scheduler.model.row_limits import ROW_BYTES_MAX, ROWS_MAX, TABLE_BYTES_MAX, row_bytes, variable_name
from scheduler.text_encoding import BadText
from sim.table_syntax import (
    HEADER_LINES_MAX,
    NUMBER,
    TOTAL,
    Header,
    Rows,
    has_number,
    header_by_shape,
    normalize_name,
    values_of,
)

FILE_BYTES_MAX = 4 * TABLE_BYTES_MAX
"""Quotes and UTF-16 make a file larger than its table."""
TOO_LARGE = f"has more than {ROWS_MAX:,} rows or {TABLE_BYTES_MAX >> 20} MiB, which is the limit; split it"
UNIT = re.compile(
    r"|-+|%|\(.+\)|\[.+\]|[mµun]?s|(sec|second|min|minute|hour|day|byte)s?|h|[kKMGT]i?B|[kcm]?[gm]|°[CF]"
    r"|(1|[a-zA-Zµ]{1,4})/(s|h|min|day|[mµ]?[lL]|[kc]?m[23²³]?|k?g|mol)"
)
MENTION = re.compile(r"(?<![${])\{([^\W\d][\w .-]*)\}|FOFOCA_ROW_(\w+)")
"""Matches a placeholder or the variable of a column."""

NumberedRow = tuple[int, list[str]]
"""A line number and the values that start in that line."""


def read_rows(path: str, option: str) -> dict[str, Any]:
    """Return the API's `rows` for the file of an option. `-` is stdin. Raises CommandError."""
    if not path:
        raise InvalidValue(option, path, "The value must not be empty. Check for an unset shell variable.")
    try:
        text = _read_text(path)
        if option == "each-line":
            lines = enumerate(text.split("\n"), 1)
            return {"columns": ["line"], "values": _collect((number, [line]) for number, line in lines if line.strip())}
        table, notes = _parse_csv(text)
    except OSError as error:
        raise CommandError(f"--{option}: Cannot read {path}: {error.strerror}.") from None
    except BadText as error:
        raise CommandError(f"--{option}: {path}: {error}.") from None
    for note in notes:
        TERMINAL.warn(as_advice(f"{path}: {note}."))
    return table


def _read_text(path: str) -> str:
    if path == "-":
        content = sys.stdin.buffer.read(FILE_BYTES_MAX + 1)
    else:
        with Path(path).open("rb") as file:
            content = file.read(FILE_BYTES_MAX + 1)
    if len(content) > FILE_BYTES_MAX:
        raise BadText(TOO_LARGE)
    text = decode_user_file(content, path).removesuffix("\x1a")  # DOS programs end a file with Ctrl-Z.
    if "\0" in text:
        raise BadText("contains NUL bytes; use a text file with one entry in each line")
    return text


def _collect(rows: Iterable[NumberedRow]) -> list[list[str]]:
    values = []
    total_bytes = 0
    for number, row in rows:
        size_bytes = row_bytes(row)
        if size_bytes > ROW_BYTES_MAX:
            raise BadText(f"line {number} has more than {ROW_BYTES_MAX:,} bytes, which is the limit")
        values.append(row)
        total_bytes += size_bytes
        if len(values) > ROWS_MAX or total_bytes > TABLE_BYTES_MAX:
            raise BadText(f"{TOO_LARGE} before line {number:,}")
    if not values:
        raise BadText("has no rows, so there is nothing to run")
    return values


def _parse_csv(text: str) -> tuple[dict[str, Any], list[str]]:
    """Return the table, and notes about the lines that a user may expect to be treated differently."""
    lines = io.StringIO(text)
    head = list(islice(lines, HEADER_LINES_MAX))
    header = header_by_shape(head)
    columns = [name for name in header.names if name]
    if not columns:
        raise BadText("has no rows, so there is nothing to run")
    if all(map(NUMBER.fullmatch, columns)):
        raise BadText(f"line {header.line} has only numbers; add a first line that names the columns")
    if len(set(columns)) < len(columns):
        raise BadText(f"line {header.line} has the same column name twice; rename one")
    lines.seek(0)
    header_text = head[header.line - 1]
    is_spaced = f"{header.separator} " in header_text
    reader = Rows(islice(lines, header.line, None), header.separator, header.line, spaced=is_spaced, strict=True)
    # A file whose header is padded with spaces has padded values too.
    is_padded = any(name != name.strip(" ") for name in re.split(f'[{re.escape(header.separator)}"\n]', header_text))
    rows = list(islice(_rows(reader, header, columns, is_padded), ROWS_MAX + 1))
    notes = []
    if any(line.strip() and not line.startswith(("sep=", "#TYPE ")) for line in head[: header.line - 1]):
        notes.append(f"The header is in line {header.line}. The lines above it get no task")
    if reader.comments:
        notes.append(f"Comments such as line {reader.comments[0]} get no task. Quote a value that begins with '# '")
    filled = len(rows)
    while filled and not any(rows[filled - 1][1]):
        filled -= 1
    # A spreadsheet exports its formatted cells even if they are empty. A sweep does not repeat its last row.
    if len(columns) > 1 and filled < len(rows) - 1 and len(rows) <= ROWS_MAX:
        notes.append(f"The empty rows at the end, from line {rows[filled][0]}, get no task")
        del rows[filled:]
    if empty := next((number for number, values in rows if not any(values) and len(values) > 1), 0):
        notes.append(f"Line {empty} gets a task whose values are all empty")
    table = {"columns": columns, "values": _collect(rows)}
    _check_first_row(header, rows, is_spaced and f"{header.separator} " not in reader.text)
    _check_last_row(rows[:filled] or rows)
    return table, notes


def _rows(reader: Rows, header: Header, columns: list[str], is_padded: bool) -> Iterator[NumberedRow]:
    first_lines: dict[bool, int] = {}
    try:
        for record in reader:
            values = values_of(header, record)
            if values is None:
                if not "".join(record).strip():
                    continue
                raise BadText(
                    f"the values in line {reader.start} do not match the columns in line {header.line} "
                    f"({', '.join(columns)[:200]}); quote values with separators, put a blank line below a title, "
                    "begin a note with '# ', and save no row names without a column name"
                )
            if [value.strip().removeprefix("\ufeff") for value in values] == columns:
                raise BadText(f"line {reader.start} repeats the header; remove it")
            first_lines.setdefault(reader.text.startswith("#"), reader.start)
            yield reader.start, [value.strip() for value in values] if is_padded else values
    except csv.Error as error:
        raise BadText(f"line {reader.start} is not valid CSV ({error}); check its quotes") from None
    if len(first_lines) > 1:  # If all rows begin with #, they are values such as colours.
        raise BadText(f"line {first_lines[True]} could be a comment or a row; add a space after #, or quote the value")


def _check_first_row(header: Header, rows: Sequence[NumberedRow], is_sentence: bool) -> None:
    """Raise BadText if the first row seems to have units, or to be the real header below a title.

    `is_sentence` is whether the header, unlike the rows, has spaces after its separators.
    """
    (number, first), *others = rows
    if not others or has_number(first) or not any(first):
        return
    above_numbers = [cell for index, cell in enumerate(first) if all(NUMBER.fullmatch(row[index]) for _, row in others)]
    if any(above_numbers) and all(UNIT.fullmatch(cell.strip()) for cell in above_numbers):
        raise BadText(f"line {number} seems to be a row of units; remove it, or move it down if it needs a task")
    is_set_off = number - header.line > 1 and others[0][0] - number == 1
    has_words = any(" " in name for name in header.names)
    if is_sentence or (is_set_off and (has_words or any(above_numbers))):
        raise BadText(
            f"the header could be line {header.line} or line {number}; begin a title with '# ', or else remove the "
            "blank lines below the header and the spaces after its separators"
        )


def _check_last_row(rows: Sequence[NumberedRow]) -> None:
    """Raise BadText if the last row seems to have totals or a note. A value such as `sum` is not enough evidence."""
    *others, (number, last) = rows
    if len(last) == 1 or not others:
        return
    has_gaps = any(not cell and all(row[index] for _, row in others) for index, cell in enumerate(last))
    is_labelled = any(map(TOTAL.fullmatch, last))
    may_be_sum = is_labelled or last[0] == "All"  # pandas labels its margins so.
    has_sum = may_be_sum and any(_is_sum([row[index] for _, row in rows]) for index in range(len(last)))
    if has_sum or (is_labelled and has_gaps):
        raise BadText(f"line {number} seems to be a row of totals; remove it, or move it up if it needs a task")
    if has_gaps and " " in last[0].strip() and not any(last[1:]):
        raise BadText(f"line {number} seems to be a note; begin it with '# ', or move it up if it needs a task")


def _is_sum(column: Sequence[str]) -> bool:
    """Return whether the last value is the sum of at least two others."""
    try:
        *parts, total = [float(value.replace(",", ".")) for value in column if value]
    except ValueError:
        return False
    return len(parts) > 1 and total != 0 and isclose(sum(parts), total, rel_tol=1e-3)


def spelled_as_in(command: Iterable[str], columns: Sequence[str]) -> list[str]:
    """Return the columns, each in the letter case and punctuation that the command uses for it."""
    mentions = [placeholder or variable for placeholder, variable in MENTION.findall("\n".join(command))]
    spellings = {normalize_name(name): name for name in mentions}
    variables = set(map(variable_name, mentions))
    keys = list(map(normalize_name, columns))
    return [
        column if variable_name(column) in variables or keys.count(key) > 1 or not key else spellings.get(key, column)
        for column, key in zip(columns, keys, strict=True)
    ]


def spell_columns(fields: dict[str, Any], words: Iterable[str]) -> None:
    """Spell the columns in the `fields` of a body's `rows` as a command and the rows' own resources do."""
    fields["columns"] = spelled_as_in((*words, *fields.get("resources", {}).values()), fields["columns"])


def check_options(options: Mapping[str, Any], columns: Sequence[str], command: str) -> None:
    """Raise InvalidValue for options that conflict with a table, or whose placeholders nothing would fill in."""
    if options.get("each_line") and options.get("each_row"):
        raise InvalidValue("each-row", options["each_row"], "Use either --each-line or --each-row.")
    named = f"{{{columns[0]}}}"
    if len(columns) == 1 and options.get("each_row") and "{}" in command and named not in command:
        raise InvalidValue(
            "each-row",
            options["each_row"],
            f"Its first line, {columns[0]}, is the column's name and would get no task. If it is an entry, use "
            f"--each-line. Otherwise write {named} instead of {{}}.",
        )
    try:
        check_placeholders(options, columns)
    except InvalidArgument as error:
        raise InvalidValue(error.field.replace("_", "-"), error.value, error.expected) from None
