"""The SQLite file in which a node stores its replica of the cluster objects. All calls block."""

import os
import sqlite3
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path

from cluster.store.replica import Record, decode_record, encode
from node.base import logs
from node.host.errors import HostError
from node.host.set_aside import set_aside

FORMAT = 1

log = logs.get("store")


def read_records(path: Path) -> list[Record]:
    """Return the stored records. Raises HostError if the file cannot be read.

    A damaged file is moved aside, because the other nodes have a copy. A damaged row is skipped.
    """
    if not path.exists():
        return []
    try:
        with _connect(path) as connection:
            rows = connection.execute("SELECT CAST(key AS BLOB), CAST(record AS BLOB) FROM objects").fetchall()
    except sqlite3.OperationalError as error:
        raise HostError(f"Cannot read {path}: {error}.") from None
    except sqlite3.DatabaseError as error:
        log.error("the file of cluster objects is damaged; fetching them from other nodes", why=str(error))
        set_aside(path, f"the file is damaged: {error}")
        return []
    records = []
    for key, row in rows:
        try:
            records.append(decode_record(row))
        except (ValueError, TypeError) as error:
            log.error("a stored cluster object is damaged; fetching it from other nodes", key=repr(key), why=str(error))
    return records


def write_records(path: Path, changes: Mapping[str, Record | None]) -> None:
    """Store or delete records in one durable transaction. Raises OSError, with nothing changed, on failure."""
    # Create the file before SQLite does, so that only its owner can read it.
    os.close(os.open(path, os.O_CREAT | os.O_WRONLY | os.O_CLOEXEC, 0o600))
    try:
        with _connect(path) as connection, connection:  # The second context commits or rolls back.
            rows = ((key, encode(record)) for key, record in changes.items() if record is not None)
            connection.executemany("INSERT OR REPLACE INTO objects VALUES (?, ?)", rows)
            deleted = ((key,) for key, record in changes.items() if record is None)
            connection.executemany("DELETE FROM objects WHERE key = ?", deleted)
    except sqlite3.Error as error:
        raise OSError(str(error)) from error


@contextmanager
def _connect(path: Path) -> Iterator[sqlite3.Connection]:
    """Open the file, and create its table if it is new.

    Writes are rare, so no connection stays open. A rollback journal, unlike a write-ahead log, needs no disk space for
    reading.
    """
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("PRAGMA synchronous = EXTRA")
        (version,) = connection.execute("PRAGMA user_version").fetchone()
        if version > FORMAT:
            raise HostError(f"Cannot read {path}: a newer release wrote it. Install that release again.")
        if not version:
            connection.executescript(
                "BEGIN; CREATE TABLE objects (key TEXT PRIMARY KEY, record BLOB NOT NULL);"
                f"PRAGMA user_version = {FORMAT}; COMMIT;"
            )
        yield connection
