"""Detects that a ledger was replaced by an older or a copied one, by a small file beside it.

Its name ends in the sequence of the newest job. It is renamed after each commit that brings one, but not synced: that
survives `kill -9`, and after a power loss it is behind the ledger at most. A name, since a backup that is copied over
the directory as it is replaces what files hold, and takes no name away. And the file has what a copy has not: its own
inode and the ledger's, and the machine's id. So an older `ledger.db` put back, a restored directory and a cloned
machine are noticed. A ledger may go on without it. Does not know what anybody makes of it.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from node.base import logs
from node.base.host.durable_file import sync_directory
from node.ledger.protocol import Content, Ledger, LedgerReplaced
from scheduler.core.records import JOBS
from scheduler.model.actions import Change, Put
from scheduler.model.job_id import split_job_id

MACHINE_ID = Path("/etc/machine-id")

log = logs.get("ledger")


class LedgerWitness:
    """The file, whose name begins with `path`; `ledger` is the path of the ledger's."""

    def __init__(self, path: Path, ledger: Path) -> None:
        self._path = path
        self._ledger = ledger
        self.sequence = max(self._names(), default=0)
        """The newest job's that it knows of, as found."""
        self._stored: dict[str, Any] = self._read()
        self._written: int | None = None
        self._number = self._ledger_inode = 0

    def _names(self) -> dict[int, Path]:
        """Return all witness files by the number in their names. A backup may have brought an older one."""
        files = {each.suffix[1:]: each for each in self._path.parent.glob(f"{self._path.name}.*")}
        return {int(number): each for number, each in files.items() if number.isascii() and number.isdigit()}

    def _path_for(self, sequence: int) -> Path:
        return self._path.with_name(f"{self._path.name}.{sequence}")

    def _read(self) -> dict[str, Any]:
        with suppress(OSError, ValueError):
            stored = json.loads(self._path_for(self.sequence).read_bytes())
            return stored if isinstance(stored, dict) else {}
        return {}

    @property
    def missing(self) -> bool:
        """Whether there was none that can be read."""
        return not self._stored

    @property
    def newest(self) -> int:
        """The sequence of the newest job, since the ledger is trusted; 0 before."""
        return self._written or 0

    @property
    def from_other_machine(self) -> bool:
        """Whether another machine may have written the ledger last."""
        return self._stored.get("machine") != _machine_id()

    def copy_evidence(self) -> str:
        """Return what shows that the files beside it are copies; empty when nothing does."""
        if self.missing:
            return ""
        if self._stored.get("ledger") != _inode(self._ledger):
            return "the ledger file is not the one that was last written here"
        if self._stored.get("inode") != _inode(self._path_for(self.sequence)):
            return "the data directory is a copy"
        if self.from_other_machine:
            return "the data directory comes from another machine"
        return ""

    def renew(self, sequence: int, number: int) -> None:
        """Trust the ledger, whose newest job under its home's number has this sequence, from now on. May block for a
        sync. Raises OSError."""
        fresh = self._path.with_name(f"{self._path.name}.new")  # at each start another file: a backup has its number
        fresh.unlink(missing_ok=True)
        descriptor = os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            facts = {"inode": os.fstat(descriptor).st_ino, "ledger": _inode(self._ledger), "machine": _machine_id()}
            os.write(descriptor, json.dumps(facts).encode())
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
        fresh.replace(self._path_for(sequence))
        self._written, self._number, self._ledger_inode = sequence, number, _inode(self._ledger)
        for name, other in self._names().items():
            if name != sequence:
                other.unlink()
        sync_directory(self._path.parent)

    def on_commit(self, changes: Sequence[Change]) -> None:
        """Jobs were committed: the newest one's sequence is written down.

        LedgerReplaced if the file is gone: then the ledger that was written to may be gone as well.
        """
        ids = (split_job_id(int(each.key)) for each in changes if each.table == JOBS and isinstance(each, Put))
        sequence = max((sequence for sequence, number in ids if number == self._number), default=0)
        if self._written is not None and sequence > self._written:
            try:
                os.rename(f"{self._path}.{self._written}", f"{self._path}.{sequence}")
                self._written = sequence
            except FileNotFoundError:
                if self._ledger_inode:
                    raise LedgerReplaced(
                        f"{self._path.parent} was emptied, replaced or rolled back while the agent was running. "
                        "Restart the agent to use its current contents."
                    ) from None
            except OSError as error:
                log.warning("cannot update the ledger's witness file", why=str(error))

    def close(self) -> None:
        """Write nothing more."""
        self._written = None


class WitnessedLedger:
    """A Ledger whose jobs the witness hears of before their clients do."""

    def __init__(self, ledger: Ledger, witness: LedgerWitness) -> None:
        self._ledger = ledger
        self._witness = witness

    async def load(self) -> Content:
        """Read everything; see Ledger.load."""
        return await self._ledger.load()

    async def commit(self, changes: Sequence[Change]) -> None:
        """Make the changes durable; see Ledger.commit."""
        await self._ledger.commit(changes)
        self._witness.on_commit(changes)

    async def close(self) -> None:
        """Finish what waits; see Ledger.close."""
        await self._ledger.close()
        self._witness.close()


def _inode(path: Path) -> int:
    with suppress(OSError):
        return path.stat().st_ino
    return 0


def _machine_id() -> str:
    with suppress(OSError):
        return MACHINE_ID.read_text().strip()
    return ""
