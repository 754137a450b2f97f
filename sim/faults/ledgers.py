"""The ledger of a fault world's host as its agent finds it: whole, emptied, or replaced by an older copy.

Does what an agent's shell does about job ids at a start (node/agent/home_identity.py), with the same decision: only
what is seen is virtual. Owns what lies outside the ledger: the newest job's number beside it, and whether this host
ever started.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

import msgspec

from scheduler.core.records import (
    ALLOCATIONS,
    HOST_LOCAL_TABLES,
    JOBS,
    MAY_LACK_COMMITS,
    META,
    TIMELINES,
    AllocationRecord,
    encode_allocation,
)
from scheduler.home.job_ids import last_sequence
from scheduler.model.actions import Change, Put
from scheduler.model.events import BeginTimeline
from scheduler.model.job_id import split_job_id
from scheduler.model.timeline import StartEvidence, first_sequence

if TYPE_CHECKING:
    from sim.faults.host import Host

Disk = dict[str, dict[str, bytes]]
LedgerCopy = tuple[int, Disk]
"""The newest job's number that lay beside it, and the rows."""


def _has_ended(row: bytes) -> bool:
    """What a copy says of containers that ran is about another time, or another host: an agent passes over it."""
    return msgspec.msgpack.decode(row, type=AllocationRecord).result is not None


class HostLedger:
    """Of one host; the rows themselves are `host.disk`."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._newest = 0
        self._number = 0
        self._copied = False

    def next_timeline(self) -> BeginTimeline | None:
        """Return the timeline that this start begins, if there is reason to."""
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
            self._newest, self._number = 0, host.number
        self._copied = False
        name = f"{host.name}-{host.boot_epoch}"
        if evidence.new_timeline_reason():
            host.world.note(host.name, f"begins a timeline: {evidence.new_timeline_reason()}")
            chance = host.world.kernel.random("timeline", name).random()
            return BeginTimeline(
                name, first_sequence(host.unix(), host.number, last_sequence(host.disk, host.number), chance)
            )
        return None if TIMELINES in meta else BeginTimeline(name)

    def committing(self, change: Change) -> None:
        """A job's row is written: the file beside the ledger follows."""
        if isinstance(change, Put) and change.table == JOBS:
            sequence, number = split_job_id(int(change.key))
            self._newest = max(self._newest, sequence if number == self._number else 0)

    def lose(self) -> None:
        """The ledger is gone, with all that lay beside it."""
        self._newest = self._number = 0
        self._replace_rows({table: {} for table in self._host.disk})

    def take_over(self, other: HostLedger) -> None:
        """Go on with the record of a home that another host had; what was that host's alone is not in it."""
        self._newest, self._number = other._newest, other._number
        for table, rows in other._host.disk.items():
            if table not in HOST_LOCAL_TABLES:
                self._host.disk[table] = dict(rows)

    def copy(self) -> LedgerCopy:
        """Return what is there now, as a backup has it."""
        return self._newest, {table: dict(rows) for table, rows in self._host.disk.items()}

    def restore(self, backup: LedgerCopy, *, whole: bool) -> None:
        """Replace the ledger by an older copy; `whole`: with the files beside it. No agent runs."""
        newest, rows = backup
        if whole:
            self._newest, self._copied = newest, True
            rows = {**rows, ALLOCATIONS: {key: row for key, row in rows[ALLOCATIONS].items() if _has_ended(row)}}
        else:  # its own count of changes tells that it is older than what was last written here
            rows = {**rows, META: {**rows[META], MAY_LACK_COMMITS: b"{}"}}
        self._replace_rows(rows)

    def damage(self, rng: random.Random) -> None:
        """Some rows can't be read any more, and an operator accepts the loss. No agent runs."""
        share = rng.choice((0.02, 0.3, 0.9))
        self._host.world.note(self._host.name, f"ledger is damaged: about {share:.0%} of its rows are lost")
        tables = self._host.disk.items()
        surviving = {table: {key: row for key, row in rows.items() if rng.random() >= share} for table, rows in tables}
        surviving[META][MAY_LACK_COMMITS] = b"{}"
        self._replace_rows(surviving)

    def _replace_rows(self, rows: Disk) -> None:
        """Containers that run on are found by what lies in their own directories."""
        host = self._host
        for table, entries in rows.items():
            host.disk[table] = dict(entries)
        host.commits.clear()
        for id_, container in host.containers.items():
            if str(id_) not in host.disk[ALLOCATIONS]:
                row = encode_allocation(AllocationRecord(container.allocation))
                host.disk[ALLOCATIONS][str(id_)] = row
        host.world.ledger_replaced(host)
