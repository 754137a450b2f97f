"""Decide whether this node's disk can take new work, and describe the reason if it cannot.

New work is rejected while free space is below a reserve or the disk refuses writes. The reserve is for writes that
cannot be refused: task output, results and the agent's records. The ledger has an additional reserve of its own (see
node/ledger/sqlite/space_reserve.py).
"""

import errno
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from node.base import logs
from node.base.errors import DiskFull, LedgerUnreachable, NodeError
from node.ledger.sqlite.space_reserve import SpaceReserve
from scheduler.model.report import LEDGER_UNREACHABLE

INODES_MIN = 4096
"""Minimum number of free inodes. Millions of empty files can fill a disk that still has free bytes."""

log = logs.get("disk")
DISK_FULL = "its disk is full"


@dataclass(eq=False)
class DiskSpace:
    """Checks the file system that contains one directory."""

    directory: Path
    reserve_bytes: int
    reserve: SpaceReserve
    statvfs: Callable[[Path], os.statvfs_result] = os.statvfs

    def __post_init__(self) -> None:
        self.fault = ""
        """The fault found by the last check, as a phrase to follow the node's name, or ""."""

    def check(self) -> bool:
        """Return whether the disk has enough space and is healthy enough for new work. A change is logged."""
        fault, detail = self._probe()
        if bool(fault) != bool(self.fault):
            if fault:
                log.warning(f"not accepting new work: {fault}", why=detail)
            else:
                log.info("the disk can take new work again")
        self.fault = fault
        return not fault

    def _probe(self) -> tuple[str, str]:
        try:
            shortage = self._shortage()
            self.reserve.test_write()
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                return f"its disk refuses writes ({error.strerror})", str(error)
            shortage = str(error)
        if shortage:
            return DISK_FULL, shortage
        if not self.reserve.refill():
            return DISK_FULL, "the ledger's reserved space is in use"
        return "", ""

    def require(self) -> None:
        """Raise DiskFull if the disk cannot take new work."""
        if self.fault and self.fault != DISK_FULL:
            raise DiskFull(f"This node is not accepting new work: {self.fault}. Use another node.")
        shortage = self._shortage()
        if not shortage and not self.reserve.is_intact():
            shortage = "the ledger's reserved space in ledger.spare is in use"
        if shortage:
            raise DiskFull(f"The disk of this node is full ({shortage}). Free some space, or use another node.")

    def _shortage(self) -> str:
        space = self.statvfs(self.directory)
        free_bytes = space.f_bavail * space.f_frsize
        if free_bytes < self.reserve_bytes:
            reserve_text = f"resources.reserve_disk_bytes reserves {self.reserve_bytes}"
            return f"{free_bytes} bytes free in {self.directory}, {reserve_text}"
        if space.f_files and space.f_favail < INODES_MIN:  # some file systems do not count inodes
            return f"{space.f_favail} inodes free in {self.directory}, {INODES_MIN} required"
        return ""


@dataclass(eq=False)
class NewWorkCheck:
    """Checks whether this node can take new work. Running tasks continue regardless.

    `ledger_error` returns the error that currently blocks ledger writes, or None.

    If `fault` is given, `check` always returns it. If `refusal` is given, `require` always raises its error.
    """

    disk: DiskSpace
    ledger_error: Callable[[], NodeError | None]
    fault: str = ""
    refusal: Callable[[], NodeError] | None = None

    def check(self) -> str:
        """Return the reason why the node cannot take new work, as a phrase to follow its name, or ""."""
        if self.fault:
            return self.fault
        if not self.disk.check():
            return self.disk.fault
        ledger_error = self.ledger_error()
        if isinstance(ledger_error, DiskFull):
            return DISK_FULL
        if isinstance(ledger_error, LedgerUnreachable):
            return LEDGER_UNREACHABLE
        return str(ledger_error or "")

    def require_disk(self) -> None:
        """Raise DiskFull if the disk cannot store users' files. A failover agent has no disk for them."""
        if self.fault:
            raise DiskFull(f"This node cannot store files: {self.fault}.")
        self.disk.require()

    def require(self) -> None:
        """Raise an error if the node cannot accept a new job or service."""
        if self.refusal is not None:
            raise self.refusal()
        self.require_storage()

    def require_storage(self) -> None:
        """Raise an error if the disk is full or the ledger is unreachable."""
        ledger_error = self.ledger_error()
        if ledger_error is not None:
            error_type = type(ledger_error)
            raise error_type(f"{ledger_error} Nothing was changed. Try again later, or use another node.")
        if not self.fault:  # A failover agent stores its jobs only in etcd, and has no reserved disk space.
            self.disk.require()
