"""The ledger of a simulated host, which can be intact, erased, damaged or replaced by an older copy.

At each start, the host decides whether to begin a new job ID timeline, using the same logic as a real agent
(node/agent/home_identity.py) on simulated evidence. This module also holds the state that is stored outside the ledger:
the newest job's sequence number, and whether the host has ever started.
"""

import random
from collections.abc import Mapping
from typing import Any, Protocol

import msgspec

from scheduler.core.records import (
    ALLOCATIONS,
    HOST_LOCAL_TABLES,
    JOBS,
    MAY_LACK_COMMITS,
    META,
    TIMELINES,
    AllocationRecord,
)
from scheduler.home.job_ids import last_sequence
from scheduler.model.actions import Change, Put
from scheduler.model.encoding import UNCONVERTED
from scheduler.model.events import BeginTimeline
from scheduler.model.job_id import split_job_id
from scheduler.model.task import Allocation, AllocationId
from scheduler.model.timeline import StartEvidence, first_sequence
from sim.faults.disk import CommitLog
from sim.faults.interfaces import WorldView

Disk = dict[str, dict[str, bytes]]
LedgerCopy = tuple[int, Disk]
"""A backup: the newest job sequence number that was stored beside the ledger, and the ledger's rows."""


def _has_ended(row: bytes) -> bool:
    """Return whether an allocation row has a result.

    Agents ignore running allocations in a copied ledger, because they describe another time or another host.
    """
    return msgspec.msgpack.decode(row, type=AllocationRecord).result is not None


class _Container(Protocol):
    @property
    def allocation(self) -> Allocation: ...


class LedgerHost(Protocol):
    """The part of `Host` that its ledger uses."""

    name: str
    number: int
    boot_epoch: int
    disk: dict[str, dict[str, bytes]]
    commits: CommitLog

    @property
    def world(self) -> WorldView[Any]: ...
    @property
    def containers(self) -> Mapping[AllocationId, _Container]: ...
    def unix(self) -> float: ...


class HostLedger:
    """The ledger metadata of one host. The rows are in `host.disk`."""

    def __init__(self, host: LedgerHost) -> None:
        self._host = host
        self._newest = 0
        self._number = 0
        self._copied = False

    def next_timeline(self) -> BeginTimeline | None:
        """Return the event that starts a new span of job IDs (a timeline) as the agent starts, or None."""
        host = self._host
        meta = host.disk[META]
        empty = not self._number
        evidence = StartEvidence(
            empty=empty,
            never_started=host.boot_epoch == 1,
            renumbered=self._number not in (0, host.number),
            behind=self._newest > last_sequence(host.disk, self._number),
            lacks_commits="it was repaired" if MAY_LACK_COMMITS in meta else "",
            copied="the directory is a copy" if self._copied else "",
            peers_unavailable=True,
        )
        if self._number != host.number:
            self._newest = 0
            self._number = host.number
        self._copied = False
        name = f"{host.name}-{host.boot_epoch}"
        if evidence.new_timeline_reason():
            host.world.note(host.name, f"begins a timeline: {evidence.new_timeline_reason()}")
            chance = host.world.kernel.random("timeline", name).random()
            previous_sequence = last_sequence(host.disk, host.number)
            return BeginTimeline(name, first_sequence(host.unix(), host.number, previous_sequence, chance))
        return None if TIMELINES in meta else BeginTimeline(name)

    def committing(self, change: Change) -> None:
        """Track the highest job sequence number that was written, as a real agent does in a separate file."""
        if isinstance(change, Put) and change.table == JOBS:
            sequence, number = split_job_id(int(change.key))
            self._newest = max(self._newest, sequence if number == self._number else 0)

    def lose(self) -> None:
        """Erase the simulated ledger and the state that an agent stores in files next to it."""
        self._newest = self._number = 0
        self._replace_rows({table: {} for table in self._host.disk})

    def take_over(self, other: HostLedger) -> None:
        """Adopt a home's records from another host, except for the host-local tables."""
        self._newest = other._newest
        self._number = other._number
        for table, rows in other._host.disk.items():
            if table not in HOST_LOCAL_TABLES:
                self._host.disk[table] = dict(rows)

    def copy(self) -> LedgerCopy:
        """Return a backup of the current state."""
        return self._newest, {table: dict(rows) for table, rows in self._host.disk.items()}

    def restore(self, backup: LedgerCopy, *, whole: bool) -> None:
        """Replace the ledger with an older backup. The agent must be stopped.

        With `whole`, the entire data directory is restored, including the highest job sequence number, which is stored
        outside the ledger.
        """
        newest, rows = backup
        if whole:
            self._newest = newest
            self._copied = True
            rows = {**rows, ALLOCATIONS: {key: row for key, row in rows[ALLOCATIONS].items() if _has_ended(row)}}
        else:  # The change counter reveals that the ledger is stale.
            rows = {**rows, META: {**rows[META], MAY_LACK_COMMITS: b"{}"}}
        self._replace_rows(rows)

    def damage(self, rng: random.Random) -> None:
        """Drop random rows, as if they were corrupt and an operator had accepted the loss.

        The agent must be stopped.
        """
        share = rng.choice((0.02, 0.3, 0.9))
        self._host.world.note(self._host.name, f"ledger is damaged: about {share:.0%} of its rows are lost")
        surviving: Disk = {}
        for table, rows in self._host.disk.items():
            surviving[table] = {key: row for key, row in rows.items() if rng.random() >= share}
        surviving[META][MAY_LACK_COMMITS] = b"{}"
        self._replace_rows(surviving)

    def _replace_rows(self, rows: Disk) -> None:
        """Replace all rows. Allocations of existing containers are recovered, as a real agent does from their
        directories.
        """
        host = self._host
        for table, entries in rows.items():
            host.disk[table] = dict(entries)
        host.commits.clear()
        for id_, container in host.containers.items():
            if str(id_) not in host.disk[ALLOCATIONS]:
                row = UNCONVERTED.encode(AllocationRecord(container.allocation))
                host.disk[ALLOCATIONS][str(id_)] = row
        host.world.ledger_replaced(host)
