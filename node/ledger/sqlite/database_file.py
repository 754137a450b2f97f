"""Blocking operations on a ledger's SQLite file: checks before opening, the schema and the rows.

SQLite is too forgiving. It treats an empty file as a new database and deletes the log next to it. The files are
therefore first compared with the watermark (see `lock.py`), and nothing is modified if data is missing.

The file is locked exclusively (`locking_mode`), so that SQLite holds the log's index in memory. The index would
otherwise be a memory-mapped file, and writing to one crashes the process on a full copy-on-write file system (btrfs).
No other process can read the file meanwhile, so the agent makes the backups.
"""

import errno
import os
import sqlite3
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from enum import Enum
from itertools import groupby
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote
from zlib import crc32

from node.base import logs
from node.host.durable_file import sync_directory
from node.ledger.origin import LedgerOrigin
from node.ledger.protocol import Content, LedgerCorrupt, LedgerError, LedgerFull, LedgerLocked
from node.ledger.sqlite import earlier_formats
from node.ledger.sqlite.lock import Watermark
from node.ledger.sqlite.write_ahead_log import NO_SALTS, WalReader, is_intact
from scheduler.core.records import HOST_LOCAL_TABLES
from scheduler.model.actions import Change, Delete, Put
from scheduler.model.cluster_version import CURRENT

SCHEMA_VERSION = 1
"""The version of a file that every release can open. `require_version` replaces it with a cluster version."""
APPLICATION_ID = 0x464F464C  # "FOFL": identifies the file as a Fofoca ledger
WAL_BYTES_MAX = 16 * 2**20
BUSY_TIMEOUT_S = 5.0  # how long another reader may delay startup
PROBE_BYTES = 128 << 10
MAGIC = b"SQLite format 3\0"
HEADER_BYTES = 100
# An SQLite header stores the change counter twice.
_COUNTER = slice(24, 28)
_COUNTER_COPY = slice(92, 96)
_PRIMARY_CODE_MASK = 0xFF  # extracts the primary code from an extended SQLite error code
ROWS_NAMED_MAX = 5
ROWID_STRIDE = 1 << 24
"""The multiplier that embeds a checksum in each `rowid`, because SQLite has no row checksums.

A rowid is a counter times this value, plus the row's checksum. Nothing else uses the rowid, so agents that predate
checksums can read and write the same rows. Smaller rowids were assigned by SQLite and have no checksum. The counter
lasts 17 years at a thousand rows per second.
"""

RECOVERY_ADVICE = (
    "Run `fofoca node restore` to restore a backup, or `fofoca node repair` to see what can be recovered. "
    "Running containers are not affected."
)

_CREATE = """
CREATE TABLE record (name TEXT NOT NULL, key TEXT NOT NULL, value BLOB NOT NULL, UNIQUE (name, key))
"""
_PUT = "INSERT OR REPLACE INTO record (rowid, name, key, value) VALUES (?, ?, ?, ?)"
_DELETE = "DELETE FROM record WHERE name = ? AND key = ?"

log = logs.get("ledger")


def log_path(path: Path) -> Path:
    """Return the path of the file's write-ahead log."""
    return path.with_name(path.name + "-wal")


def read_change_counter(path: Path, *, durable: bool = False) -> int:
    """Return the change counter in the file's header, or 0 if there is none. `durable` syncs the file first.

    Do not call this while this process has the file open, because closing the descriptor would release SQLite's locks.
    """
    try:
        with path.open("rb") as file:
            if durable:
                os.fsync(file.fileno())
            header = file.read(HEADER_BYTES)
    except FileNotFoundError:
        return 0
    if header and not (header.startswith(MAGIC) and header[_COUNTER] == header[_COUNTER_COPY]):
        raise LedgerCorrupt(f"{path} is damaged: it has no valid SQLite header. {RECOVERY_ADVICE}")
    return int.from_bytes(header[_COUNTER])


class FileStatus(Enum):
    """How a ledger's files compare with the watermark."""

    AS_LEFT = "the files that this node last wrote"
    OLDER = "an intact but older copy that was restored by hand"
    OLDER_BESIDE_LOG = "an older copy next to the write-ahead log of the newer file"


def check_before_opening(path: Path, watermark: Watermark | None, used: bool) -> FileStatus:
    """Compare the files with the watermark. Raises LedgerCorrupt if SQLite would silently open them with data missing.

    `used` means that other evidence shows that a ledger existed here.
    """
    changes = read_change_counter(path)
    if not changes and (watermark is not None or used):
        fault = "is empty" if path.exists() else "is missing"
        raise LedgerCorrupt(f"The ledger {path} {fault}, so this node's jobs cannot be loaded. {RECOVERY_ADVICE}")
    if watermark is None:
        return FileStatus.AS_LEFT
    with closing(WalReader(log_path(path))) as reader:
        position = reader.position(watermark.log.frames)
    if changes < watermark.changes:
        if position.salts == watermark.log.salts != NO_SALTS:
            return FileStatus.OLDER_BESIDE_LOG
        return FileStatus.OLDER
    if (
        not watermark.log.frames
        or position == watermark.log
        or position.may_follow(watermark.log)
        or _is_checkpointed(path, watermark)
    ):
        return FileStatus.AS_LEFT
    if position.salts != watermark.log.salts or not is_intact(log_path(path)):
        fault = "damaged" if log_path(path).exists() else "missing"
        raise LedgerCorrupt(
            f"{log_path(path)} is {fault}: up to {watermark.log.commits} of the latest commits cannot be read. "
            f"{RECOVERY_ADVICE}"
        )
    return FileStatus.OLDER


def _is_checkpointed(path: Path, watermark: Watermark) -> bool:
    """Return whether a tool checkpointed the log after the agent was killed, as SQLite's tools do on opening a file."""
    if log_path(path).exists():
        return False
    with closing(connect_to_copy(path)) as connection:
        return last_row(connection) >= watermark.last_row > 0


def set_log_aside(path: Path) -> None:
    """Rename a write-ahead log that belongs to another file, so that SQLite does not apply it."""
    with suppress(FileNotFoundError):
        log_path(path).rename(path.with_name(path.name + "-wal.outdated"))


def connect_to_copy(path: Path) -> sqlite3.Connection:
    """Open an unchanging file read-only, without creating or modifying any file next to it."""
    return sqlite3.connect(f"file:{quote(str(path))}?mode=ro&immutable=1", uri=True)


def copy(connection: sqlite3.Connection, path: Path) -> None:
    """Copy the database to a new file. `mark_origin` makes the copy durable."""
    os.close(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, 0o600))
    with closing(sqlite3.connect(path, isolation_level=None)) as target:
        target.execute("PRAGMA synchronous = OFF")
        connection.backup(target)
        target.execute("PRAGMA journal_mode = DELETE")  # the copy needs no log


def mark_origin(connection: sqlite3.Connection, ledger_origin: LedgerOrigin) -> None:
    """Record the ledger's origin, and delete its host-local rows.

    The containers themselves show which ones exist now.
    """
    deletions = [Delete(row.table, row.key) for row in read_rows(connection) if row.table in HOST_LOCAL_TABLES]
    write_batch(connection, [*deletions, ledger_origin.row()], next_number(connection), synced=True)


def connect(path: Path, *, allow_newer: bool = False) -> sqlite3.Connection:
    """Open or create the file and verify its integrity. May raise LedgerCorrupt, sqlite3.Error or OSError.

    `allow_newer` accepts the file of a later release, whose rows the caller must not decode.
    """
    os.close(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600))
    # Use autocommit, because `write_batch` issues BEGIN and COMMIT itself. Only one thread uses the connection at a
    # time.
    connection = sqlite3.connect(path, isolation_level=None, check_same_thread=False, timeout=BUSY_TIMEOUT_S)
    try:
        _prepare(connection, path, allow_newer)
    except BaseException:
        connection.close()
        raise
    sync_directory(path.parent)
    return connection


def _prepare(connection: sqlite3.Connection, path: Path, allow_newer: bool) -> None:
    connection.execute("PRAGMA locking_mode = EXCLUSIVE")  # before anything opens the log
    fresh = not connection.execute("SELECT count(*) FROM sqlite_schema").fetchone()[0]
    if not fresh:
        check_content(connection, path, allow_newer=allow_newer)
    connection.execute("PRAGMA journal_mode = WAL")
    connection.execute("PRAGMA synchronous = FULL")
    connection.execute(f"PRAGMA journal_size_limit = {WAL_BYTES_MAX}")
    earlier_formats.restore_originals(connection)
    if fresh:
        connection.executescript(
            f"BEGIN; {_CREATE}; PRAGMA application_id = {APPLICATION_ID};"
            f" PRAGMA user_version = {SCHEMA_VERSION}; COMMIT;"
        )


def check_content(connection: sqlite3.Connection, path: Path, *, allow_newer: bool = False) -> None:
    """Raise LedgerCorrupt unless the file is a ledger of this version and passes SQLite's integrity check."""
    if connection.execute("PRAGMA application_id").fetchone()[0] != APPLICATION_ID:
        raise LedgerCorrupt(f"{path} is an SQLite file, but not a Fofoca ledger. Use a different data directory.")
    version = earlier_formats.original_version(connection) or _version(connection)
    if version < SCHEMA_VERSION or (version > CURRENT and not allow_newer):
        raise LedgerCorrupt(
            f"{path} has ledger version {version}, but this agent supports versions up to {CURRENT}. "
            "Run the Fofoca version that wrote it, or a newer one."
        )
    verdict = connection.execute("PRAGMA integrity_check(1)").fetchone()[0]
    if verdict != "ok":
        raise LedgerCorrupt(f"{path} is damaged: {verdict.splitlines()[-1]}. {RECOVERY_ADVICE}")


def bump_change_counter(connection: sqlite3.Connection) -> None:
    """Increment the file's change counter, so that after a checkpoint it exceeds that of every earlier copy.

    SQLite increments the value in its cached first page, so the cache is dropped first.
    """
    connection.execute("PRAGMA shrink_memory")
    connection.execute(f"PRAGMA user_version = {_version(connection)}")


def require_version(connection: sqlite3.Connection, version: int) -> None:
    """Make agents that do not support a cluster version refuse to open the file."""
    if _version(connection) < version:
        connection.execute("PRAGMA synchronous = FULL")
        connection.execute(f"PRAGMA user_version = {version}")


def _version(connection: sqlite3.Connection) -> int:
    return int(connection.execute("PRAGMA user_version").fetchone()[0])


def close_cleanly(connection: sqlite3.Connection) -> None:
    """Close the connection, which checkpoints the write-ahead log."""
    try:
        bump_change_counter(connection)
    except sqlite3.Error as error:  # a full disk, or the error that failed the ledger
        log.warning("closing the ledger without a final write", why=str(error))
    connection.close()


class Row(NamedTuple):
    """A stored row. `whole` is true if its checksum matches or it has none."""

    table: str
    key: str
    value: bytes
    whole: bool


def read_rows(connection: sqlite3.Connection) -> Iterator[Row]:
    """Yield every row, ordered by table and key."""
    for number, table, key, value in connection.execute(
        "SELECT rowid, name, key, value FROM record ORDER BY name, key"
    ):
        yield verify_row(number, table, key, value)


def verify_row(number: int, table: str, key: str, value: bytes) -> Row:
    """Return a `Row` after verifying the checksum in its rowid `number`."""
    return Row(table, key, value, number < ROWID_STRIDE or number % ROWID_STRIDE == _checksum(table, key, value))


def read_all(connection: sqlite3.Connection, path: Path) -> Content:
    """Return all rows as table -> key -> value. Raises LedgerCorrupt if a checksum does not match."""
    tables: dict[str, dict[str, bytes]] = {}
    damaged: list[str] = []
    for table, key, value, intact in read_rows(connection):
        tables.setdefault(table, {})[key] = value
        if not intact:
            damaged.append(f"{table}/{key}")
    if damaged:
        named = ", ".join(damaged[:ROWS_NAMED_MAX])
        if len(damaged) > ROWS_NAMED_MAX:
            named += ", ..."
        raise LedgerCorrupt(
            f"{path} is damaged: {len(damaged)} of its rows failed their checksum: {named}. {RECOVERY_ADVICE}"
        )
    return tables


def last_row(connection: sqlite3.Connection) -> int:
    """Return the highest rowid, or 0 if there are no rows."""
    return int(connection.execute("SELECT coalesce(max(rowid), 0) FROM record").fetchone()[0])


def next_number(connection: sqlite3.Connection) -> int:
    """Return the counter value for the next row."""
    return last_row(connection) // ROWID_STRIDE + 1


def write_batch(connection: sqlite3.Connection, changes: Sequence[Change], first: int, synced: bool) -> None:
    """Commit the changes atomically, numbering the rows from `first`."""
    connection.execute(f"PRAGMA synchronous = {'FULL' if synced else 'NORMAL'}")
    connection.execute("BEGIN IMMEDIATE")
    try:
        for is_put, group in groupby(enumerate(changes, first), lambda change: isinstance(change[1], Put)):
            statement = _PUT if is_put else _DELETE
            connection.executemany(statement, (_row(number, change) for number, change in group))
        connection.execute("COMMIT")
    except BaseException:
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        raise


def _row(number: int, change: Change) -> tuple[str, str] | tuple[int, str, str, bytes]:
    if isinstance(change, Delete):
        return change.table, change.key
    checksum = _checksum(change.table, change.key, change.value)
    return number * ROWID_STRIDE + checksum, change.table, change.key, change.value


def _checksum(table: str, key: str, value: bytes) -> int:
    return crc32(value, crc32(f"{table}/{key}".encode())) % ROWID_STRIDE


def update_checksums(connection: sqlite3.Connection) -> None:
    """Recompute the checksums of rows that were overwritten by an agent that predates checksums."""
    changed = [Put(row.table, row.key, row.value) for row in read_rows(connection) if not row.whole]
    if changed:
        write_batch(connection, changed, next_number(connection), synced=True)


def to_ledger_error(path: Path, error: sqlite3.Error | OSError) -> LedgerError:
    """Convert an SQLite or OS error to a ledger error."""
    primary = getattr(error, "sqlite_errorcode", 0) & _PRIMARY_CODE_MASK
    if is_full(path, error):
        return LedgerFull(f"No space is left for the ledger {path}. Free some disk space and restart the agent.")
    if primary in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB) or "decode to UTF-8" in str(error):
        return LedgerCorrupt(f"{path} is damaged: {error}. {RECOVERY_ADVICE}")
    if primary in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
        return LedgerLocked(f"Another process has locked the ledger {path}: {error}.")
    return LedgerError(f"{path}: {error}")


def is_full(path: Path, error: sqlite3.Error | OSError) -> bool:
    """Return whether an error was caused by a full disk or an exceeded quota.

    Such an error occurs before anything is synced, so the commit was rolled back completely.
    """
    if isinstance(error, OSError):
        return error.errno in (errno.ENOSPC, errno.EDQUOT)
    code = getattr(error, "sqlite_errorcode", 0)
    if code & _PRIMARY_CODE_MASK == sqlite3.SQLITE_FULL:
        return True
    # SQLite reports an exceeded quota as a generic I/O error.
    return code == sqlite3.SQLITE_IOERR_WRITE and not _has_space(path.parent)


def _has_space(directory: Path) -> bool:
    try:
        with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
            return file.write(bytes(PROBE_BYTES)) == PROBE_BYTES
    except OSError as error:
        return error.errno not in (errno.ENOSPC, errno.EDQUOT)
