"""Replace a ledger with a backup, or with the readable rows of a damaged ledger.

The agent must be stopped, and the ledger is locked during the operation. All work is done on copies. The previous files
remain next to the new one, which is marked with its origin (see `origin.py`). All calls block.
"""

import shutil
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from itertools import chain, count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from node.base.errors import InvalidValue
from node.host.durable_file import sync_directory
from node.ledger.origin import LedgerOrigin, origin, read_origin
from node.ledger.protocol import Content, LedgerCorrupt
from node.ledger.row_check import AGENT_TABLE, check_rows, find_bad_rows, node_number, number_key
from node.ledger.sqlite import database_file
from node.ledger.sqlite.lock import LedgerLock, Watermark
from node.ledger.sqlite.salvage import Salvaged, salvage
from scheduler.core.records import JOBS
from scheduler.model.actions import Put
from scheduler.model.job_id import home_number


class Backup(NamedTuple):
    """The verified contents of a backup."""

    rows: Content
    origin: LedgerOrigin | None


class Repair(NamedTuple):
    """The outcome of a repair: the damage ("" if there is none), the recoverable rows, and the names of lost rows."""

    why: str
    rows: Content
    lost: tuple[str, ...] = ()
    former: Path | None = None
    """The new path of the damaged file, or None if nothing was changed."""


def read_backup(path: Path) -> Backup:
    """Read a backup, or the ledger of a stopped agent. Raises InvalidValue unless it is intact."""
    with _temporary_copy(path, directory=None) as copy:
        return _read(path, copy)


def read_download(path: Path) -> Backup:
    """Like `read_backup`, but accept any release. It verifies the checksums, and the agent has validated the rows."""
    with _temporary_copy(path, directory=None) as copy:
        return _read(path, copy, allow_newer=True)


def restore(path: Path, backup: Path, node: str) -> tuple[Backup, Path | None]:
    """Replace this node's ledger with a backup. Return the backup and the new path of the previous file.

    Raises InvalidValue if the backup is damaged or belongs to another node, and LedgerError on other failures.
    """
    with closing(LedgerLock(path)) as lock, _temporary_copy(backup, path.parent) as copy:
        contents = _read(backup, copy)
        backup_origin = contents.origin or origin("backup")
        if backup_origin.node and backup_origin.node != node:
            raise InvalidValue(
                "FILE", str(backup), f"This is a backup of {backup_origin.node}. Use a backup of {node}."
            )
        with closing(database_file.connect(copy)) as connection:
            database_file.mark_origin(connection, backup_origin)
        return contents, _install(path, copy, lock)


def repair(path: Path, node: str, *, used: bool, accept_loss: bool) -> Repair:
    """Determine what can be recovered from a damaged ledger, and replace it with that if `accept_loss` is true.

    `used` means that a ledger is known to have existed here. May raise LedgerError.
    """
    with closing(LedgerLock(path)) as lock:
        reason = _damage(path, lock.watermark, used)
        if not reason:
            return Repair(why="", rows={})
        with _temporary_copy(path, path.parent) as copy:
            salvaged = _readable(salvage(copy))
            if not accept_loss:
                return Repair(reason, salvaged.rows, salvaged.lost)
            new = copy.with_name("new.db")
            _write_rows(new, salvaged.rows, origin("repair", node))
            return Repair(reason, salvaged.rows, salvaged.lost, _install(path, new, lock))


def create(path: Path, rows: Content, rows_origin: LedgerOrigin) -> None:
    """Replace this node's ledger with one that contains `rows`. May raise LedgerError."""
    with closing(LedgerLock(path)) as lock, _temporary_copy(path, path.parent) as copy:
        new = copy.with_name("new.db")
        _write_rows(new, rows, rows_origin)
        _install(path, new, lock)


def _write_rows(new: Path, content: Content, rows_origin: LedgerOrigin) -> None:
    with closing(database_file.connect(new)) as connection:
        puts = [Put(table, key, value) for table, rows in content.items() for key, value in rows.items()]
        database_file.write_batch(connection, puts, 1, synced=True)
        database_file.mark_origin(connection, rows_origin)


def _damage(path: Path, watermark: Watermark | None, used: bool) -> str:
    try:
        with _temporary_copy(path, path.parent) as copy:
            database_file.check_before_opening(copy, watermark, used)
            with closing(database_file.connect(copy)) as connection:
                if watermark is None:
                    database_file.update_checksums(connection)
                check_rows(database_file.read_all(connection, path), str(path))
    except LedgerCorrupt as error:
        return _without_advice(error)
    return ""


def _readable(salvaged: Salvaged) -> Salvaged:
    """Drop the rows that cannot be decoded. A lost node number is recovered from the job IDs."""
    bad = {(row.table, row.key) for row in find_bad_rows(salvaged.rows)}
    rows = {}
    for table, table_rows in salvaged.rows.items():
        rows[table] = {key: value for key, value in table_rows.items() if (table, key) not in bad}
    jobs = rows.get(JOBS)
    if jobs and not node_number(rows):
        number = home_number(int(next(iter(jobs))))
        rows[AGENT_TABLE] = {number_key(number): b"%d" % number}
    return Salvaged(rows, (*salvaged.lost, *(f"{table}/{key}" for table, key in sorted(bad))))


def _read(path: Path, copy: Path, *, allow_newer: bool = False) -> Backup:
    """Read and verify `copy`, a copy of the backup at `path`."""
    if not copy.exists() or not copy.stat().st_size:
        fault = "is empty" if copy.exists() else "does not exist"
        raise InvalidValue("FILE", str(path), f"The file {fault}. Use a ledger backup.")
    with copy.open("rb") as file:
        if file.read(len(database_file.MAGIC)) != database_file.MAGIC:
            advice = "Use a file written by `fofoca node backup`."
            raise InvalidValue("FILE", str(path), f"The file has no valid SQLite header. {advice}")
    try:
        database_file.read_change_counter(copy)
        with closing(database_file.connect(copy, allow_newer=allow_newer)) as connection:
            rows = database_file.read_all(connection, path)
        if not allow_newer:
            check_rows(rows, str(path))
    except (LedgerCorrupt, sqlite3.DatabaseError) as error:
        reason = _without_advice(error).replace(str(copy), "it").replace(str(path), "it")
        raise InvalidValue(
            "FILE", str(path), f"The file is not an intact ledger backup: {reason.removesuffix('.')}."
        ) from None
    return Backup(rows, read_origin(rows))


def _without_advice(error: Exception) -> str:
    return str(error).removesuffix(f". {database_file.RECOVERY_ADVICE}")


@contextmanager
def _temporary_copy(path: Path, directory: Path | None) -> Iterator[Path]:
    """Yield a temporary copy of a ledger file and its write-ahead log.

    The copy is created under `directory`, or in the default temporary directory if that is None. May raise LedgerError.
    """
    with TemporaryDirectory(prefix="ledger-", dir=directory) as temporary:
        copy = Path(temporary) / path.name
        try:
            for source, target in ((path, copy), (database_file.log_path(path), database_file.log_path(copy))):
                with suppress(FileNotFoundError):
                    shutil.copyfile(source, target)
                    target.chmod(0o600)
            yield copy
        except (sqlite3.Error, OSError) as error:
            raise database_file.to_ledger_error(path, error) from error
        except LedgerCorrupt as error:
            raise LedgerCorrupt(str(error).replace(str(copy), str(path))) from error


def _install(path: Path, new: Path, lock: LedgerLock) -> Path | None:
    """Install `new` as the ledger. Return the new path of the previous file, or None if there was none."""
    stamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    suffixes = chain([""], (f"-{number}" for number in count(2)))
    names = (path.with_name(f"{path.name}.{stamp}{suffix}") for suffix in suffixes)
    former = next(name for name in names if not name.exists() and not database_file.log_path(name).exists())
    for source, target in ((path, former), (database_file.log_path(path), database_file.log_path(former))):
        with suppress(FileNotFoundError):
            source.rename(target)
    lock.sync_watermark(Watermark(database_file.read_change_counter(new, durable=True)))
    new.rename(path)
    sync_directory(path.parent)
    return former if former.exists() else None
