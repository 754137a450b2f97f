"""Reads the intact rows of a damaged ledger. Works on a copy, which it changes. Blocks.

The table and its index are read from both ends, each as far as that goes: a damaged page hides what lies behind it from
one side only. The index names rows that the table has lost.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

from node.ledger.protocol import Content
from node.ledger.sqlite import database_file

_PAGE_BYTES = 4096
_BY_TABLE = "SELECT rowid, name, key, value FROM record NOT INDEXED ORDER BY rowid"
_BY_INDEX = "SELECT rowid, name, key FROM record ORDER BY name"
_BY_NUMBER = "SELECT rowid, name, key, value FROM record NOT INDEXED WHERE rowid = ?"


class Salvaged(NamedTuple):
    """The rows that are as they were written, and the names of others that were there."""

    rows: Content
    lost: tuple[str, ...]


def salvage(path: Path) -> Salvaged:
    """Read what can be read of the file and its log; nothing is an answer, too."""
    path.touch(mode=0o600)
    try:
        if path.stat().st_size:  # of an empty file SQLite would remove the log, which may have all there was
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
        connection.execute("SELECT count(*) FROM sqlite_schema").fetchone()
        records: dict[int, tuple[Any, ...]] = {}
        for direction in ("", " DESC"):
            records |= {row[0]: row for row in _rows_until_error(connection, _BY_TABLE + direction)}
        named: dict[int, tuple[Any, ...]] = {}
        for direction in ("", " DESC"):
            named |= {row[0]: row for row in _rows_until_error(connection, _BY_INDEX + direction)}
        for number in named.keys() - records.keys():
            records |= {row[0]: row for row in _rows_until_error(connection, _BY_NUMBER, number)}
    rows: dict[str, dict[str, bytes]] = {}
    for number in sorted(records):  # of two rows of a name the newer one counts
        with suppress(UnicodeDecodeError, AttributeError, TypeError):
            _, table, key, value = records[number]
            row = database_file.verify_row(number, table.decode(), key.decode(), value)
            if row.whole:
                rows.setdefault(row.table, {})[row.key] = row.value
    names = {f"{_text(table)}/{_text(key)}" for _, table, key, *_ in (*named.values(), *records.values())}
    return Salvaged(rows, tuple(sorted(names - {f"{table}/{key}" for table, keys in rows.items() for key in keys})))


def _rows_until_error(connection: sqlite3.Connection, query: str, *values: int) -> Iterator[tuple[Any, ...]]:
    with suppress(sqlite3.Error):
        yield from connection.execute(query, values)


def _text(value: object) -> str:
    return value.decode(errors="backslashreplace") if isinstance(value, bytes) else repr(value)


def _replace_first_page(path: Path) -> None:
    """It has the schema, and where its two trees begin: the same in all ledgers."""
    fresh = path.with_name("fresh.db")
    database_file.connect(fresh).close()
    page = bytearray(fresh.read_bytes()[:_PAGE_BYTES])
    page[28:32] = max(1, path.stat().st_size // _PAGE_BYTES).to_bytes(4)
    with path.open("r+b") as file:
        file.write(page)
    fresh.unlink()
