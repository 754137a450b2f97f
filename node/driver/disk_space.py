"""Decides whether this node's disk has room for new work: not below a reserve, nor while it refuses writes.

Owns the words for it. May not know: what fills the disk. The reserve is for what cannot be refused: output, ends,
what the agent records; the ledger has some room of its own beyond it (node/ledger/sqlite/space_reserve.py).
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from pathlib import Path

from node.base import logs
from node.base.errors import DiskFull, LedgerUnreachable, NodeError
from node.ledger.sqlite.space_reserve import SpaceReserve

INODES_MIN = 4096
"""So many more files must be possible: millions of empty ones fill a disk as well, with room left in bytes."""

log = logs.get("disk")


class DiskSpace:
    """Checks the file system of one folder."""

    def __init__(
        self,
        directory: Path,
        reserve_bytes: int,
        reserve: SpaceReserve,
        statvfs: Callable[[Path], os.statvfs_result] = os.statvfs,
    ) -> None:
        self._directory = directory
        self._statvfs = statvfs
        self._reserve_bytes = reserve_bytes
        self._reserve = reserve
        self.fault = ""
        """Why it could take nothing when it was looked at last, in words that go with the node's name."""

    def check(self) -> bool:
        """Whether it can take new work now; a change is logged."""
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
            self._reserve.test_write()
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                return f"its disk refuses writes ({error.strerror})", str(error)
            shortage = str(error)
        shortage = shortage or ("" if self._reserve.refill() else "the ledger's reserved space is in use")
        return "its disk is full" if shortage else "", shortage

    def require(self) -> None:
        """Raises DiskFull."""
        if self.fault and not self.fault.endswith("full"):
            raise DiskFull(f"This node is not accepting new work: {self.fault}. Use another node.")
        shortage = self._shortage() or (
            "" if self._reserve.is_intact() else "the ledger's reserved space in ledger.spare is in use"
        )
        if shortage:
            raise DiskFull(f"The disk of this node is full ({shortage}). Free some space, or use another node.")

    def _shortage(self) -> str:
        space = self._statvfs(self._directory)
        free = space.f_bavail * space.f_frsize
        if free < self._reserve_bytes:
            reserve_text = f"resources.reserve_disk_bytes reserves {self._reserve_bytes}"
            return f"{free} bytes free in {self._directory}, {reserve_text}"
        if space.f_files and space.f_favail < INODES_MIN:  # some file systems don't count them
            return f"{space.f_favail} inodes free in {self._directory}, {INODES_MIN} required"
        return ""


class NewWorkCheck:
    """Whether this node can take new work. Running tasks go on in any case."""

    def __init__(self, disk: DiskSpace, ledger_error: Callable[[], NodeError | None]) -> None:
        """`trouble`: why the ledger takes nothing just now."""
        self._disk = disk
        self._ledger_error = ledger_error

    def check(self) -> str:
        """Return why it can't now, in words that go with the node's name; "" if it can."""
        if not self._disk.check():
            return self._disk.fault
        ledger_error = self._ledger_error()
        if isinstance(ledger_error, DiskFull):
            return "its disk is full"
        if isinstance(ledger_error, LedgerUnreachable):
            return "its ledger is unreachable"
        return str(ledger_error or "")

    def require(self) -> None:
        """Raises DiskFull or LedgerAway."""
        if (ledger_error := self._ledger_error()) is not None:
            raise ledger_error
        self._disk.require()
