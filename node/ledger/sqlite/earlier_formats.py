"""Read the ledger files that `fofoca node backup` downloaded from releases 0.8 to 0.10. All calls block.

Such a file has a low version and reduced rows. Two more tables hold the real version and the original rows, which are
put back when the file is opened as a ledger.
"""

import sqlite3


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
