"""Read the files of --each-line and --each-row. Every value stays the text that the file has."""

import csv
import io
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from fofoca_cli.support.exit_codes import CommandError
from node.base.errors import InvalidValue
from scheduler.model.row_limits import ROW_BYTES_MAX, ROWS_MAX, TABLE_BYTES_MAX, row_bytes, variable_name
from scheduler.text_encoding import BadText, decode_text

FILE_BYTES_MAX = 4 * TABLE_BYTES_MAX
"""Quotes and UTF-16 make a file larger than its table."""
TOO_LARGE = f"has more than {ROWS_MAX:,} rows or {TABLE_BYTES_MAX >> 20} MiB, which is the limit; split it"
DELIMITERS = ",;\t|"
NUMBER = re.compile(r"[-+]?[0-9][0-9.,]*(e[-+]?[0-9]+)?", re.IGNORECASE)
DECIMAL_COMMA = re.compile(r"[-+]?[0-9][0-9.]*,[0-9]+(e[-+]?[0-9]+)?", re.IGNORECASE)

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
        return _parse_csv(text)
    except OSError as error:
        raise CommandError(f"--{option}: Cannot read {path}: {error.strerror}.") from None
    except BadText as error:
        raise CommandError(f"--{option}: {path}: {error}.") from None


def _read_text(path: str) -> str:
    if path == "-":
        content = sys.stdin.buffer.read(FILE_BYTES_MAX + 1)
    else:
        with Path(path).open("rb") as file:
            content = file.read(FILE_BYTES_MAX + 1)
    if len(content) > FILE_BYTES_MAX:
        raise BadText(TOO_LARGE)
    text = decode_text(content).removesuffix("\x1a")  # DOS programs end a file with Ctrl-Z.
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


def _parse_csv(text: str) -> dict[str, Any]:
    records = _records(text)
    header_line, header = next(records, (1, ["empty"]))
    names = [" ".join(name.split()) for name in header]
    if all(NUMBER.fullmatch(name) for name in names if name):
        raise BadText(f"line {header_line} has only numbers; add a first line that names the columns")
    if not names[0] and all(names[1:]):  # pandas and R save their row labels in this way.
        names[0] = "index"
    columns = [name for name in names if name]
    if len(set(columns)) < len(columns):
        raise BadText(f"line {header_line} has the same column name twice; rename one")
    # A file whose header is padded with spaces has padded values too.
    is_padded = any(name != name.strip() for name in header)

    def rows() -> Iterator[NumberedRow]:
        for number, record in records:
            # A spreadsheet whose delimiter is the semicolon does not quote a decimal comma.
            if len(names) == 1 and len(record) == 2 and DECIMAL_COMMA.fullmatch(",".join(record)):
                record[:] = [",".join(record)]
            named = [value for name, value in zip(names, record, strict=False) if name]
            filled = sum(bool(value.strip()) for value in record)
            if len(named) < len(columns) or filled > sum(bool(value.strip()) for value in named):
                raise BadText(
                    f"the values in line {number} do not match the columns in line {header_line} "
                    f"({', '.join(columns)[:200]}); remove titles and notes, and quote values with separators"
                )
            values = [value.strip() for value in named] if is_padded else named
            if [value.strip().removeprefix("\ufeff") for value in values] == columns:
                raise BadText(f"line {number} repeats the header; remove it")
            yield number, values

    return {"columns": columns, "values": _collect(rows())}


def _records(text: str) -> Iterator[NumberedRow]:
    """Yield the records that are not blank. The header, or Excel's line `sep=;`, determines the delimiter."""
    text = re.sub(r"\A#TYPE [\w.]+(?=\n)", "", text)  # PowerShell 5's Export-Csv writes this line.
    if declared := re.match(r"sep=(.)(?=\n)", text):
        delimiter = declared[1]
        text = text[declared.end() :]
    else:
        header = re.sub(r'"[^"]*"', "", text.lstrip()[:ROW_BYTES_MAX]).partition("\n")[0]
        delimiter = max(DELIMITERS, key=header.count)
    is_spaced = f"{delimiter} " in text.lstrip().partition("\n")[0]
    reader = csv.reader(io.StringIO(text), delimiter=delimiter, skipinitialspace=is_spaced, strict=True)
    number = 1
    try:
        for record in reader:
            if "".join(record).strip():
                yield number, record
            number = reader.line_num + 1
    except csv.Error as error:
        raise BadText(f"line {number} is not valid CSV ({error}); check its quotes") from None


def check_options(options: Mapping[str, Any], columns: Iterable[str], command: str) -> None:
    """Raise InvalidValue for options that conflict with a table, or whose placeholders nothing would fill in."""
    if options.get("each_line") and options.get("each_row"):
        raise InvalidValue("each-row", options["each_row"], "Use either --each-line or --each-row.")
    variables = {f"{{{column}}}": variable_name(column) for column in columns}
    if len(variables) == 1:
        (named,) = variables
        variables["{}"] = variables[named]
        if options.get("each_row") and "{}" in command and named not in command:
            raise InvalidValue(
                "each-row",
                options["each_row"],
                f"Its first line, {named[1:-1]}, is the column's name and would get no task. If it is an entry, use "
                f"--each-line. Otherwise write {named} instead of {{}}.",
            )
    for name, given in options.items():
        for value in given if isinstance(given, tuple) and name != "command" else (given,):
            for placeholder, variable in variables.items():
                if isinstance(value, str) and placeholder in value:
                    expected = f"Placeholders work only in the command. A task also has the value in ${variable}."
                    raise InvalidValue(name.replace("_", "-"), value, expected)
