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
from node.base.errors import DiskFull, LedgerAway, NodeError
from node.ledger.sqlite.space_reserve import SpaceReserve

FILES_MIN = 4096
"""So many more files must be possible: millions of empty ones fill a disk as well, with room left in bytes."""

log = logs.get("disk")


class DiskSpace:
    """Checks the file system of one folder."""

    def __init__(
        self,
        folder: Path,
        reserve_bytes: int,
        reserve: SpaceReserve,
        statvfs: Callable[[Path], os.statvfs_result] = os.statvfs,
    ) -> None:
        self._folder = folder
        self._statvfs = statvfs
        self._reserve_bytes = reserve_bytes
        self._reserve = reserve
        self.trouble = ""
        """Why it could take nothing when it was looked at last, in words that go with the node's name."""

    def check(self) -> bool:
        """Whether it can take new work now; a change is logged."""
        trouble, why = self._look()
        if bool(trouble) != bool(self.trouble):
            if trouble:
                log.warning(f"not accepting new work: {trouble}", why=why)
            else:
                log.info("the disk can take new work again")
        self.trouble = trouble
        return not trouble

    def _look(self) -> tuple[str, str]:
        try:
            lack = self._lack()
            self._reserve.rewrite()
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                return f"its disk refuses writes ({error.strerror})", str(error)
            lack = str(error)
        lack = lack or ("" if self._reserve.refill() else "the ledger's reserved space is in use")
        return "its disk is full" if lack else "", lack

    def require(self) -> None:
        """Raises DiskFull."""
        if self.trouble and not self.trouble.endswith("full"):
            raise DiskFull(f"This node is not accepting new work: {self.trouble}. Use another node.")
        lack = self._lack() or (
            "" if self._reserve.is_whole() else "the ledger's reserved space in ledger.spare is in use"
        )
        if lack:
            raise DiskFull(f"The disk of this node is full ({lack}). Free some space, or use another node.")

    def _lack(self) -> str:
        space = self._statvfs(self._folder)
        free = space.f_bavail * space.f_frsize
        if free < self._reserve_bytes:
            kept = f"resources.reserve_disk_bytes reserves {self._reserve_bytes}"
            return f"{free} bytes free in {self._folder}, {kept}"
        if space.f_files and space.f_favail < FILES_MIN:  # some file systems don't count them
            return f"{space.f_favail} inodes free in {self._folder}, {FILES_MIN} required"
        return ""


class NewWorkCheck:
    """Whether this node can take new work. Running tasks go on in any case."""

    def __init__(self, disk: DiskSpace, trouble: Callable[[], NodeError | None]) -> None:
        """`trouble`: why the ledger takes nothing just now."""
        self._disk = disk
        self._trouble = trouble

    def check(self) -> str:
        """Return why it can't now, in words that go with the node's name; "" if it can."""
        if not self._disk.check():
            return self._disk.trouble
        trouble = self._trouble()
        if isinstance(trouble, DiskFull):
            return "its disk is full"
        if isinstance(trouble, LedgerAway):
            return "its ledger is unreachable"
        return str(trouble or "")

    def require(self) -> None:
        """Raises DiskFull or LedgerAway."""
        if (trouble := self._trouble()) is not None:
            raise trouble
        self._disk.require()
