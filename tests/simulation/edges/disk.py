"""A host's disk: real files in a temporary directory, and a record of the parts that a power cut can lose.

The model is that of ext4. A file's content is durable after an fsync or after the kernel's writeback. Renames become
durable in order, with the next sync of any file. SQLite syncs in C, so `Database` follows its statements instead.
"""

import errno
import os
import random
import re
import sqlite3
import stat
from contextlib import suppress
from pathlib import Path
from time import time as real_time
from typing import Any

from tests.simulation.edges import tripwire
from tests.simulation.edges.clock import Clock
from tests.simulation.edges.process import acting_as, current_process

SYNC_S = 0.004
WRITEBACK_S = 30.0
BLOCK_BYTES = 4096
BLOCKS = 1 << 26
COMMIT_BYTES = 16 << 10
"""The space that one statement is assumed to need on a full disk."""


class Disk:
    def __init__(self, root: Path, clock: Clock, rng: random.Random) -> None:
        self.root = root
        self.delay_s = 0.0
        """The additional duration of each sync."""
        self.is_full = False
        self.written_bytes: dict[str, int] = {}
        """The space that each container or other program uses, by name."""
        self.sync_count = 0
        self.databases: dict[Path, dict[Path, bytes]] = {}
        """The durable content of each database's files. It is empty if all commits were synced."""
        self._clock = clock
        self._rng = rng
        self._created_s = real_time() - 1
        self._freed_bytes = 0
        self._synced: dict[int, bytes] = {}
        self._renames: list[tuple[float, Path, Path, bytes | None]] = []
        self._unstamped: dict[Path, float] = {}
        self._directory_numbers: dict[int, int] = {}
        root.mkdir()

    def sync_duration_s(self) -> float:
        return self.delay_s + self._rng.random() * SYNC_S

    def statvfs(self) -> os.statvfs_result:
        free = 0 if self.is_full else BLOCKS // 2 - sum(self.written_bytes.values()) // BLOCK_BYTES
        return os.statvfs_result((BLOCK_BYTES, BLOCK_BYTES, BLOCKS, free, free, BLOCKS, BLOCKS, BLOCKS, 0, 255))

    def require_space(self) -> None:
        if self.is_full:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def take_commit_space(self) -> bool:
        """Return whether a database may write. On a full disk, it uses the space that a truncation has freed."""
        if not self.is_full:
            return True
        has_space = self._freed_bytes > 0
        self._freed_bytes = max(0, self._freed_bytes - COMMIT_BYTES)
        return has_space

    def fingerprint(self, path: Path) -> str:
        """Identify a directory by a number that, unlike its inode number, is the same in every run."""
        if not path.is_dir():
            return ""
        number = self._directory_numbers.setdefault(path.stat().st_ino, self._rng.getrandbits(32))
        return f"{number:08x}"

    # --- Operations that are about to happen

    def on_write(self, path: Path, flags: int) -> None:
        exists = path.is_file()
        if not exists or flags & os.O_TRUNC:
            self.require_space()
        if exists and not flags & os.O_TRUNC and self._is_written_back(path) and not path.name.endswith(".spare"):
            self._synced[path.stat().st_ino] = path.read_bytes()
        self.on_touch(path)

    def on_touch(self, path: Path) -> None:
        self._unstamped[path] = self._clock.unix_s()

    def on_truncate(self, path: Path, size_bytes: int) -> None:
        if self.is_full:
            self._freed_bytes += max(0, path.stat().st_size - size_bytes)

    def on_rename(self, source: Path, target: Path) -> None:
        self.on_touch(source)
        self.stamp_files()
        if source.is_file():
            replaced = target.read_bytes() if target.is_file() else None
            self._renames.append((self._clock.now_s, source, target, replaced))

    def stamp_files(self) -> None:
        """Replace the real modification times of recently written files with simulated ones."""
        while self._unstamped:
            path, unix_s = self._unstamped.popitem()
            with acting_as(None), suppress(FileNotFoundError, NotADirectoryError):
                if path not in self.databases and self._has_real_time(path):
                    os.utime(path, (unix_s, unix_s), follow_symlinks=False)

    def _has_real_time(self, path: Path) -> bool:
        return self._created_s <= path.lstat().st_mtime <= real_time()

    def _is_written_back(self, path: Path) -> bool:
        return not self._has_real_time(path) and path.stat().st_mtime < self._clock.unix_s() - WRITEBACK_S

    # --- Durability

    def commit_journal(self) -> None:
        self.sync_count += 1
        self._renames.clear()

    def fsync(self, descriptor: int) -> None:
        tripwire.before(tripwire.SYNC)
        self.commit_journal()
        status = os.fstat(descriptor)
        if stat.S_ISREG(status.st_mode):
            self._synced[status.st_ino] = Path(f"/proc/self/fd/{descriptor}").read_bytes()

    def sync_tree(self, directory: Path) -> None:
        self.commit_journal()
        for path in _regular_files(directory):
            self._synced[path.stat().st_ino] = path.read_bytes()

    def lose_unsynced_writes(self) -> None:
        """Apply a power cut. Most unsynced files lose their new content, and the others keep it."""
        self.stamp_files()
        for path in _regular_files(self.root):
            is_database = Path(str(path).removesuffix("-wal")) in self.databases
            if not is_database and not self._is_written_back(path) and self._rng.random() < 0.8:
                _overwrite(path, self._synced.get(path.stat().st_ino, b""))
        for at_s, source, target, replaced in reversed(self._renames):
            if at_s > self._clock.now_s - WRITEBACK_S and target.is_file() and source.parent.is_dir():
                target.rename(source)
                if replaced is not None:
                    target.write_bytes(replaced)
                    self.on_touch(target)
        for durable in self.databases.values():
            for path, content in durable.items():
                if path.exists():
                    path.write_bytes(content)
            durable.clear()
        self.sync_tree(self.root)


def _regular_files(directory: Path) -> list[Path]:
    return sorted(path for path in directory.rglob("*") if stat.S_ISREG(path.lstat().st_mode))


def _overwrite(path: Path, content: bytes) -> None:
    if path.read_bytes() != content:
        status = path.stat()
        path.chmod(0o600)
        path.write_bytes(content)
        path.chmod(status.st_mode)
        os.utime(path, (status.st_atime, status.st_mtime))


class Database(sqlite3.Connection):
    """A real SQLite connection that reports its syncs to the simulated disk, and fails when that is full."""

    _SYNCHRONOUS = re.compile(r"PRAGMA synchronous = (\w+)")
    _WRITES = ("INSERT", "REPLACE", "UPDATE", "DELETE", "PRAGMA user_version =")

    def __init__(self, path: Any, *arguments: Any, **options: Any) -> None:
        self._process = current_process()
        super().__init__(path, *arguments, **options)
        self._disk = self._process.host.disk
        self._paths = (Path(path), Path(f"{path}-wal"))
        self._is_file = self._paths[0].is_absolute()
        self._durable = self._disk.databases.setdefault(self._paths[0], {})
        self._syncs = True
        self._process.resources[self] = self._abandon

    def execute(self, statement: str, *parameters: Any) -> sqlite3.Cursor:
        self._before(statement)
        return super().execute(statement, *parameters)

    def executemany(self, statement: str, *parameters: Any) -> sqlite3.Cursor:
        self._before(statement)
        return super().executemany(statement, *parameters)

    def executescript(self, script: str) -> sqlite3.Cursor:
        self._before(script)
        return super().executescript(script)

    def _before(self, statement: str) -> None:
        current_process()
        if setting := self._SYNCHRONOUS.search(statement):
            self._syncs = setting[1] in ("FULL", "EXTRA")
        if not self._is_file or not statement.lstrip().startswith(self._WRITES):
            return
        tripwire.before(tripwire.COMMIT)
        if not self._disk.take_commit_space():
            error = sqlite3.OperationalError("database or disk is full")
            error.sqlite_errorcode = sqlite3.SQLITE_FULL
            raise error
        if self._syncs:
            self._durable.clear()
            self._disk.commit_journal()
        elif not self._durable:
            self._durable.update(self._read_files())

    def _read_files(self) -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in self._paths if path.exists()}

    def close(self) -> None:
        if self._process.resources.pop(self, None) is not None:
            self._durable.clear()  # The final checkpoint is synced.
        super().close()

    def _abandon(self) -> None:
        """Close the connection, and undo the checkpoint that a killed process would not have made."""
        files = self._read_files()
        super().close()
        for path, content in files.items():
            path.write_bytes(content)
