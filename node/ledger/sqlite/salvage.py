"""Recover the intact rows of a damaged ledger. Pass a copy, because the file is modified. All calls block.

The table and its index are each scanned from both ends until an error occurs, because a damaged page hides the rows
behind it from one side only. The index identifies rows that the table scan missed.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

from node.ledger.protocol import Content
from node.ledger.sqlite import database_file

_PAGE_BYTES = 4096
_PAGE_COUNT = slice(28, 32)  # in the file's header
# Positions in the rows that the queries below return.
_ROWID = 0
_TABLE_AND_KEY = slice(1, 3)
_BY_TABLE = "SELECT rowid, name, key, value FROM record NOT INDEXED ORDER BY rowid"
_BY_INDEX = "SELECT rowid, name, key FROM record ORDER BY name"
_BY_NUMBER = "SELECT rowid, name, key, value FROM record NOT INDEXED WHERE rowid = ?"
_ORIGINALS = "SELECT * FROM original_record"
"""Only a backup of an earlier release has this table. See `earlier_formats.py`."""


class Salvaged(NamedTuple):
    """The intact rows, and the names of the rows that existed but are lost."""

    rows: Content
    lost: tuple[str, ...]


def salvage(path: Path) -> Salvaged:
    """Recover as many rows as possible from a file and its write-ahead log. The result may be empty."""
    path.touch(mode=0o600)
    try:
        if path.stat().st_size:  # SQLite deletes an empty file's log, which may hold all rows
            return _salvage(path)
    except sqlite3.Error:
        pass
    _replace_first_page(path)
    try:
        return _salvage(path)
    except sqlite3.Error:
        return Salvaged({}, ())


def _salvage(path: Path) -> Salvaged:
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.text_factory = bytes
        connection.execute("SELECT count(*) FROM sqlite_schema").fetchone()  # Raises if the schema is unreadable.
        records: dict[int, tuple[Any, ...]] = {}
        for direction in ("", " DESC"):
            records |= {row[_ROWID]: row for row in _rows_until_error(connection, _BY_TABLE + direction)}
        index_entries: dict[int, tuple[Any, ...]] = {}
        for direction in ("", " DESC"):
            index_entries |= {row[_ROWID]: row for row in _rows_until_error(connection, _BY_INDEX + direction)}
        for number in index_entries.keys() - records.keys():
            records |= {row[_ROWID]: row for row in _rows_until_error(connection, _BY_NUMBER, number)}
        originals = list(_rows_until_error(connection, _ORIGINALS))
    reduced_keys = {row[_TABLE_AND_KEY] for row in originals}
    records = {number: row for number, row in records.items() if row[_TABLE_AND_KEY] not in reduced_keys}
    records |= {row[_ROWID]: row for row in originals}
    rows: dict[str, dict[str, bytes]] = {}
    for number in sorted(records):  # the newer of two rows with the same key wins
        with suppress(UnicodeDecodeError, AttributeError, TypeError):
            _, table, key, value = records[number]
            row = database_file.verify_row(number, table.decode(), key.decode(), value)
            if row.whole:
                rows.setdefault(row.table, {})[row.key] = row.value
    all_names = {f"{_text(table)}/{_text(key)}" for _, table, key, *_ in (*index_entries.values(), *records.values())}
    recovered_names = {f"{table}/{key}" for table, keys in rows.items() for key in keys}
    return Salvaged(rows, lost=tuple(sorted(all_names - recovered_names)))


def _rows_until_error(connection: sqlite3.Connection, query: str, *values: int) -> Iterator[tuple[Any, ...]]:
    with suppress(sqlite3.Error):
        yield from connection.execute(query, values)


def _text(value: object) -> str:
    if not isinstance(value, bytes):
        return repr(value)
    return value.decode(errors="backslashreplace")


def _replace_first_page(path: Path) -> None:
    """Overwrite the first page with a fresh one.

    It holds the schema and the two root pages, which all ledgers share.
    """
    fresh = path.with_name("fresh.db")
    database_file.connect(fresh).close()
    page = bytearray(fresh.read_bytes()[:_PAGE_BYTES])
    page[_PAGE_COUNT] = max(1, path.stat().st_size // _PAGE_BYTES).to_bytes(4)
    with path.open("r+b") as file:
        file.write(page)
    fresh.unlink()
