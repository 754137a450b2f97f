"""The form of a ledger file that `fofoca node backup` downloads. All calls block.

Released command lines delete a download unless they can open it and decode every row. The file therefore has a low
version and reduced rows (`reduced_rows.py`). Two more tables hold the real version and the original rows, which are put
back when the file is opened as a ledger. A trigger stops earlier releases from restoring or running the reduced rows.
"""

import sqlite3
from collections.abc import Iterable

from scheduler.model.actions import Change
from scheduler.model.cluster_version import release_name

_SAVE = """
INSERT INTO original_record SELECT rowid, name, key, value FROM record WHERE name = ? AND key = ?
"""


def save_originals(connection: sqlite3.Connection, changes: Iterable[Change]) -> None:
    """Copy the rows that the changes will replace or delete, with their checksums."""
    connection.execute("BEGIN")
    connection.execute("CREATE TABLE original_record (number INTEGER PRIMARY KEY, name TEXT, key TEXT, value BLOB)")
    connection.executemany(_SAVE, ((change.table, change.key) for change in changes))
    connection.execute("COMMIT")


def lower_version(connection: sqlite3.Connection, version: int, lowered: int) -> None:
    """Let releases before `version` read the file, but not write to it."""
    message = f"This backup needs Fofoca {release_name(version)} or later. Install that version."
    connection.executescript(f"""
        BEGIN;
        CREATE TABLE original_version AS SELECT {version} AS version;
        CREATE TRIGGER read_only BEFORE INSERT ON record BEGIN SELECT RAISE(ABORT, '{message}'); END;
        PRAGMA user_version = {lowered};
        COMMIT;
    """)


def original_version(connection: sqlite3.Connection) -> int | None:
    """Return the real version of a file in this form, or None for an ordinary ledger."""
    if connection.execute("SELECT 1 FROM sqlite_schema WHERE name = 'original_version'").fetchone() is None:
        return None
    return int(connection.execute("SELECT coalesce(max(version), 0) FROM original_version").fetchone()[0])


def restore_originals(connection: sqlite3.Connection) -> None:
    """Turn a file in this form into an ordinary ledger, atomically. Any other file stays unchanged."""
    version = original_version(connection)
    if version is None:
        return
    connection.executescript(f"""
        BEGIN;
        DROP TRIGGER read_only;
        INSERT OR REPLACE INTO record (rowid, name, key, value) SELECT * FROM original_record;
        DROP TABLE original_record;
        DROP TABLE original_version;
        PRAGMA user_version = {version};
        COMMIT;
    """)  # noqa: S608 (the version is an integer, and a pragma takes no parameters)
