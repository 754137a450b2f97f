"""Store one node's hourly usage by user and site in an SQLite file. All calls block, and must not be concurrent."""

import os
import sqlite3
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

import msgspec

from node.host.set_aside import set_aside

KEEP_HOURS = 35 * 24
ROWS_MAX = 2_000_000
"""The oldest hours are deleted earlier if there are more rows. A row takes about 70 bytes."""
_DAMAGED = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR)
"""The error codes of a damaged file. The last one means that the schema is different."""


class Hour(msgspec.Struct, gc=False):
    """The usage in one hour. `memory_peak_bytes` is that of the largest single container."""

    memory_peak_bytes: int = 0
    cpu_ns: int = 0
    memory_kib_s: int = 0
    requests: int = 0
    received_bytes: int = 0
    sent_bytes: int = 0
    kills: int = 0

    def add(self, other: Hour) -> None:
        self.memory_peak_bytes = max(self.memory_peak_bytes, other.memory_peak_bytes)
        for name in _SUMMED:
            setattr(self, name, getattr(self, name) + getattr(other, name))


class HourKey(NamedTuple):
    """Identifies a row. `hour` counts from 1970-01-01. `site` is "" for the user's other tasks."""

    hour: int
    user: str
    site: str


_SUMMED = Hour.__struct_fields__[1:]
_SCHEMA = f"""
CREATE TABLE IF NOT EXISTS usage (
    hour, user, site, {", ".join(Hour.__struct_fields__)}, PRIMARY KEY (hour, user, site)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS counter (container PRIMARY KEY, cpu_ns) WITHOUT ROWID;
"""
_ADD = f"""
INSERT INTO usage VALUES (?, ?, ?{", ?" * len(Hour.__struct_fields__)}) ON CONFLICT (hour, user, site) DO UPDATE
SET memory_peak_bytes = max(memory_peak_bytes, excluded.memory_peak_bytes),
{", ".join(f"{name} = {name} + excluded.{name}" for name in _SUMMED)}
"""  # noqa: S608 (only field names)
_SELECT = f"""
SELECT max(memory_peak_bytes), {", ".join(f"sum({name})" for name in _SUMMED)} FROM usage
WHERE hour = ?1 AND user = ?2 AND ?3 IN ('', site) GROUP BY hour
"""  # noqa: S608 (only field names)
_TRIM = "DELETE FROM usage WHERE hour < (SELECT hour FROM usage ORDER BY hour DESC LIMIT 1 OFFSET ?)"


class HourlyFile:
    """The file of hourly usage. The user "" has the totals of all users. Methods raise OSError."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._pruned_hour = 0

    def add(self, hours: Mapping[HourKey, Hour], counters: Mapping[str, int], current_hour: int) -> None:
        """Add usage, and store up to which CPU counter it covers each running container, in one transaction."""
        totals: dict[HourKey, Hour] = {}
        for key, used in hours.items():
            totals.setdefault(HourKey(key.hour, user="", site=""), Hour()).add(used)
        rows = ((*key, *msgspec.structs.astuple(used)) for key, used in {**hours, **totals}.items())
        with self._connect() as database, database:  # The second context commits or rolls back.
            database.executemany(_ADD, rows)
            database.execute("DELETE FROM counter")
            database.executemany("INSERT INTO counter VALUES (?, ?)", counters.items())
            if current_hour != self._pruned_hour:
                database.execute("DELETE FROM usage WHERE hour <= ?", (current_hour - KEEP_HOURS,))
                database.execute(_TRIM, (ROWS_MAX,))
        self._pruned_hour = current_hour

    def counters(self) -> dict[str, int]:
        if not self._path.exists():
            return {}
        with self._connect() as database:
            return dict(database.execute("SELECT container, cpu_ns FROM counter"))

    def read(self, hours: Iterable[int], user: str, site: str) -> dict[int, Hour]:
        """Return the hours that have usage. An empty `site` selects all of the user's tasks."""
        if not self._path.exists():
            return {}
        with self._connect() as database:
            return {hour: Hour(*row) for hour in hours for row in database.execute(_SELECT, (hour, user, site))}

    @contextmanager
    def _connect(self) -> Iterator[sqlite3.Connection]:
        """Open the file. A damaged one is moved aside, so that the next call succeeds."""
        # Create the file before SQLite does, so that only its owner can read it.
        os.close(os.open(self._path, os.O_CREAT | os.O_WRONLY | os.O_CLOEXEC, 0o600))
        try:
            with closing(sqlite3.connect(self._path)) as database:
                database.executescript(_SCHEMA)
                yield database
        except sqlite3.Error as error:
            if getattr(error, "sqlite_errorcode", 0) & 0xFF in _DAMAGED:
                set_aside(self._path, str(error))
            raise OSError(str(error)) from error
