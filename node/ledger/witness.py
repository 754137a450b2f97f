"""Detect that a ledger was replaced by an older one or a copy, using a small witness file next to it.

The file's name ends in the sequence number of the newest job. It is renamed after each commit that adds a job, without
a sync. That survives `kill -9`, and after a power loss the witness can only be behind the ledger. The number is in the
name because copying a backup over the directory replaces file contents but removes no names.

The file contains values that a copy does not preserve: its own inode, the ledger's inode and the machine ID. Together
these reveal an older `ledger.db`, a restored directory and a cloned machine. A ledger can be used without a witness,
and the caller decides how to react to a mismatch.
"""

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from node.base import logs
from node.host.durable_file import closing_fd, sync_directory
from node.ledger.protocol import Content, Ledger, LedgerReplaced
from scheduler.core.records import JOBS
from scheduler.model.actions import Change, Put
from scheduler.model.job_id import split_job_id

MACHINE_ID = Path("/etc/machine-id")

log = logs.get("ledger")


class LedgerWitness:
    """The witness file of the ledger at `ledger`. Its name is `path` followed by a sequence number."""

    def __init__(self, path: Path, ledger: Path) -> None:
        self._path = path
        self._ledger = ledger
        self.sequence = max(self._names(), default=0)
        """The sequence number of the newest job, according to the witness found at startup."""
        self._stored: dict[str, Any] = self._read()
        self._written: int | None = None
        self._number = self._ledger_inode = 0

    def _names(self) -> dict[int, Path]:
        """Return all witness files by their sequence numbers. A backup may have added an older one."""
        files = {path.suffix[1:]: path for path in self._path.parent.glob(f"{self._path.name}.*")}
        return {int(number): path for number, path in files.items() if number.isascii() and number.isdigit()}

    def _path_for(self, sequence: int) -> Path:
        return self._path.with_name(f"{self._path.name}.{sequence}")

    def _read(self) -> dict[str, Any]:
        with suppress(OSError, ValueError):
            stored = json.loads(self._path_for(self.sequence).read_bytes())
            return stored if isinstance(stored, dict) else {}
        return {}

    @property
    def missing(self) -> bool:
        """Whether no readable witness file was found."""
        return not self._stored

    @property
    def newest(self) -> int:
        """The sequence number of the newest job, or 0 before `renew` is called."""
        return self._written or 0

    @property
    def from_other_machine(self) -> bool:
        """Whether the ledger may have been written last by another machine."""
        return self._stored.get("machine") != _machine_id()

    def copy_evidence(self) -> str:
        """Return the evidence that the ledger or its directory is a copy, or "" if there is none."""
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
        """Trust the ledger from now on. `sequence` is its newest job under the home node's `number`.

        This may block for a sync, and raises OSError on failure.
        """
        new_path = self._path.with_name(f"{self._path.name}.new")  # a new inode per start, unlike any backup's
        new_path.unlink(missing_ok=True)
        with closing_fd(os.open(new_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)) as descriptor:
            facts = {"inode": os.fstat(descriptor).st_ino, "ledger": _inode(self._ledger), "machine": _machine_id()}
            os.write(descriptor, json.dumps(facts).encode())
            os.fsync(descriptor)
        new_path.replace(self._path_for(sequence))
        self._ledger_inode = _inode(self._ledger)
        self._written = sequence
        self._number = number
        for file_sequence, path in self._names().items():
            if file_sequence != sequence:
                path.unlink()
        sync_directory(self._path.parent)

    def on_commit(self, changes: Sequence[Change]) -> None:
        """Record the sequence number of the newest job in a commit.

        Raises LedgerReplaced if the witness file is gone, because the ledger that was just written may be gone too.
        """
        ids = (split_job_id(int(change.key)) for change in changes if change.table == JOBS and isinstance(change, Put))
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
                log.warning("cannot update the witness file, which detects a copied or restored ledger", why=str(error))

    def close(self) -> None:
        """Stop updating the witness file."""
        self._written = None


class WitnessedLedger:
    """A `Ledger` that updates a witness before each commit is acknowledged."""

    def __init__(self, ledger: Ledger, witness: LedgerWitness) -> None:
        self._ledger = ledger
        self._witness = witness

    async def load(self) -> Content:
        """Read all rows. See `Ledger.load`."""
        return await self._ledger.load()

    async def commit(self, changes: Sequence[Change]) -> None:
        """Make the changes durable. See `Ledger.commit`."""
        await self._ledger.commit(changes)
        self._witness.on_commit(changes)

    async def close(self) -> None:
        """Finish the pending commits. See `Ledger.close`."""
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
